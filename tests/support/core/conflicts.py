"""Functions that put conflicts and conflict log entries on in-memory nodes."""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from kvnode.core.replica.conflict_log import ConflictLogEntry, alone
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import encode
from tests.support.core.host import Host
from tests.unit.core.builders import (
    KEY,
    NOW,
    WALL_MS,
    dot,
    replica_write,
    stamp,
    version,
)


def entry(key: StorageKey, ms: int = 0) -> ConflictLogEntry:
    """Return the log entry of a conflict in which a1 has beaten b1."""
    loser = alone(version("b1", key=key))
    return ConflictLogEntry(WALL_MS + ms, key, dot("a1"), stamp(1), "most votes: 2 to 1", loser)


def merge_into(host: Host, state: Record, key: StorageKey = KEY) -> None:
    """Merge a record into a replica as a repair does, so that its conflict is indexed."""
    with host.editing(key) as replica:
        replica.on_write(replica_write(state, key=key, record=encode(key, state)), NOW)
