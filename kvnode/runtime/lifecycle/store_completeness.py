"""Whether a store that is opened is known to hold all that it ever acknowledged.

After a clean stop it does. After a crash it does if every acknowledgement waited for the log, or if
the machine has not gone down since, for then the page cache kept the rest. A doubt is durable: no
later clean stop takes it away, only exchanges with the other owners do
(kvnode.core.replica.proofs). Damage becomes a doubt, and its floors go, in one batch; then it is
told no more. What was acknowledged must also be at one of the owners that a read asks. That it may
not be since cluster.toml was changed (fewer are asked, or only newer writes went to more) is a
doubt, too: the owners bring each other up before any of them counts. Tests:
tests/unit/runtime/lifecycle/test_store_completeness.py. Source: docs/disk-failures.md.
"""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.replica.proofs import UNPROVEN, note_doubt
from kvnode.core.ring.topology import Durability, Keyspace, Topology
from kvnode.storage.damage import add_damage
from kvnode.storage.port import Engine, ReadFailure, scan_all

log = logging.getLogger(__name__)

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_BOOT = b"boot"
_PROMISE = b"promise"
"""What a life says in its acknowledgements, for the next one to judge by."""
_SYNCED, _PERIODIC = b"synced", b"periodic"
_QUORUMS = b"quorums"
"""By keyspace, as JSON: how many a read asked in the last life, and at how many owners at least is
whatever was acknowledged since the store was last in doubt for that."""
_ALL = b""


class Marker(Protocol):
    """Where a store says that its last stop was clean (kvnode.storage.data_directory)."""

    def take_clean_stop(self) -> bool:
        """Return whether it was, and forget it, durably."""
        ...


def this_boot(boot_id: Path = BOOT_ID) -> bytes:
    """Return what names the time since this machine was started; empty if nothing does."""
    return boot_id.read_bytes() if boot_id.exists() else b""


def judge(engine: Engine, marker: Marker, topology: Topology, *, boot: bytes) -> bytes | None:
    """Judge a store that has just been opened, durably. Takes the marker of its clean stop.

    Args:
        engine: the store.
        marker: of the same store.
        topology: in force, for what its keyspaces promise.
        boot: `this_boot`.

    Returns:
        What `Proving.load` takes: none if nothing is in doubt, b"" if all partitions are.
    """
    was_clean = marker.take_clean_stop()
    names = [_BOOT, UNPROVEN, _PROMISE, _QUORUMS]
    before, doubt, promised, quorums = engine.multi_get(Family.META, names)
    promises = _SYNCED if is_synced(topology) else _PERIODIC
    # By what was in force then: its keyspaces may have been changed since.
    was_synced = (promises if promised is None else promised) == _SYNCED
    # Nothing noted before: a first start.
    is_whole = was_clean or before is None or was_synced or (boot != b"" and before == boot)
    are_shown, quorums = _judge_quorums(quorums, topology)
    batch = WriteBatch()
    batch.put(Family.META, _QUORUMS, quorums)
    batch.put(Family.META, _BOOT, boot)
    batch.put(Family.META, _PROMISE, promises)
    mark = doubt if isinstance(doubt, bytes) else None
    if not (is_whole and are_shown) or engine.damage or isinstance(doubt, ReadFailure):
        mark = _ALL
        note_doubt(batch)
    if engine.damage:
        for place, _ in scan_all(engine, Family.FLOORS):
            batch.delete(Family.FLOORS, place)
    engine.write(batch)
    engine.flush()
    if engine.damage:
        log.error("store_damaged what=%s", "; ".join(engine.damage))
        engine.forget_damage()
    return mark


def _judge_quorums(noted: bytes | ReadFailure | None, topology: Topology) -> tuple[bool, bytes]:
    """Return whether reads see what was acknowledged as well as before, and what to note now."""
    known = json.loads(noted) if isinstance(noted, bytes) else {}
    # What members agreed on counts once all owners have what it promises.
    before = {
        each.name: (each.r, each.w) if each.since else known.get(each.name, (each.r, each.w))
        for each in topology.keyspaces
    }
    less_seen = [
        each.name
        for each in topology.keyspaces
        if _may_miss(each, *before[each.name], owners=min(each.n, len(topology.members)))
    ]
    if less_seen:
        log.warning("reads_would_miss_writes keyspaces=%s", ",".join(less_seen))
    are_shown = not less_seen and not isinstance(noted, ReadFailure)
    now = {
        each.name: (each.r, min(before[each.name][1], each.w) if are_shown else each.w)
        for each in topology.keyspaces
    }
    return are_shown, json.dumps(now).encode()


def _may_miss(keyspace: Keyspace, asked: int, held: int, *, owners: int) -> bool:
    """Say whether what is at `held` owners may be missed now: by reads that ask fewer than before,
    or since more are taken to have it, as when an owner in doubt counts whom it must hear.

    Settings that never had reads see every write are no doubt at each start.
    """
    return keyspace.w > held or (held + keyspace.r <= owners and keyspace.r < asked)


def is_synced(topology: Topology) -> bool:
    """Say whether whatever is acknowledged is synced first, in all keyspaces."""
    return all(keyspace.durability is Durability.FSYNC for keyspace in topology.keyspaces)


def note_failed_sync(store: Path, topology: Topology, why: str) -> None:
    """A sync has failed, and the process ends. What was acknowledged before its sync may have left
    the page cache without ever being on the disk: the next life must not go by the log's end."""
    if not is_synced(topology):
        with suppress(OSError):  # the disk is not what it was
            add_damage(store, f"a sync failed: {why}")
