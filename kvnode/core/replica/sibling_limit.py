"""Siblings that are too many: the oldest go to the conflict log as a new one comes.

Who puts back what it read replaces what it was shown, and leaves what had lost. So in a key that
many read, change and put back there is always one sibling more, and never a moment at which all
owners hold the same, as settling wants it (kvnode.core.conflicts.settler). Each owner therefore
keeps a few beside a write that it takes, and logs the others in the same batch: those that it held,
and those that it was sent with the write. It also logs what it drops since another owner has let it
go.

Laws: the newest of all is never let go, nor the write itself, so that of owners which see writes in
different orders none drops what the others rely on; where the log is full all stay; of siblings
that clients merge none goes, nor of a counter's versions. Tests:
tests/unit/core/replica/test_sibling_limit.py; as whole clusters:
tests/sim/test_read_modify_write.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from kvnode.core.batch import WriteBatch
from kvnode.core.constants import SIBLINGS_KEPT, SIBLINGS_KEPT_BYTES
from kvnode.core.keys import StorageKey, keyspace_of
from kvnode.core.replica.conflict_log import ConflictLog, entry_of
from kvnode.core.ring.topology import Resolve, Topology
from kvnode.core.versions.counter_state import TYPE as COUNTER
from kvnode.core.versions.duplicates import has_replaced, named
from kvnode.core.versions.dvvset import Dot, Record, Version, find, find_write, prune
from kvnode.core.versions.hlc import wall_ms
from kvnode.core.versions.record_size import fits

CROWDED_OUT = "newer, of more concurrent versions than are kept"


class Owner(Protocol):
    """Who keeps the record."""

    topology: Topology
    conflicts: ConflictLog
    batch: WriteBatch


def make_room(owner: Owner, key: StorageKey, record: Record, written: Version) -> Record:
    """Return what an owner keeps of a record that it is about to store for a write, and have it log
    the rest. The very same object if it keeps all."""
    if len(record.versions) < 2 or not (gone := crowded_out(record, written.dot)):
        return record
    if find(record, written.dot) is None:
        return record  # it was superseded before it came, and makes nothing more
    if not _decides(owner, key) or not fits(record):
        return record
    is_logged = _log(owner, key, record, gone, written)
    return prune(record, gone) if is_logged else record


def log_given_up(owner: Owner, key: StorageKey, mine: Record, theirs: Record, left: Record) -> None:
    """Have an owner log what another one has let go, and it drops as it hears of that. What was
    replaced is told by who replaced it, as far as that is remembered: else it is logged, too."""
    if len(theirs.versions) < SIBLINGS_KEPT or not _decides(owner, key):
        return
    newest_plain = max((one.timestamp for one in theirs.versions if not one.is_explicit), default=0)
    gone = [
        one.dot
        for one in mine.versions
        if one.timestamp >= newest_plain
        and one.type_tag != COUNTER
        and find(left, one.dot) is None
        and find_write(left, one.write_id) is None
        and not has_replaced(theirs, named(one))
    ]
    if gone:
        winner = max(left.versions, key=_age)
        _log(owner, key, mine._replace(versions=(*mine.versions, winner)), gone, winner)


def crowded_out(record: Record, written: Dot) -> tuple[Dot, ...]:
    """Return the siblings that are not kept beside a write, the oldest first."""
    count, size = len(record.versions), sum(len(version.value) for version in record.versions)
    gone = []
    for version in sorted(record.versions, key=_age)[:-1]:
        if count <= SIBLINGS_KEPT and size <= SIBLINGS_KEPT_BYTES:
            break
        if version.dot != written and version.type_tag != COUNTER:
            gone.append(version.dot)
            count, size = count - 1, size - len(version.value)
    return tuple(gone)


def _log(
    owner: Owner, key: StorageKey, record: Record, gone: Sequence[Dot], winner: Version
) -> bool:
    """Put versions of a record into the log; returns whether there was room for all."""
    time_ms = wall_ms(winner.timestamp)  # the same at all owners
    entries = [
        entry_of(record, key, time_ms=time_ms, winner=winner.dot, loser=dot, rule=CROWDED_OUT)
        for dot in gone
    ]
    return owner.conflicts.add(owner.batch, entries)


def _decides(owner: Owner, key: StorageKey) -> bool:
    """Say whether the store decides between siblings of a key, not its clients."""
    keyspace = owner.topology.stored(keyspace_of(key))
    return keyspace is not None and keyspace.resolve is not Resolve.SIBLINGS


def _age(version: Version) -> tuple[int, Dot]:
    return version.timestamp, version.dot
