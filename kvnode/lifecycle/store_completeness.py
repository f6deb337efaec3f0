"""Decides at startup whether a store is known to hold every write that it acknowledged.

After a clean stop it does. After a crash it does if every acknowledgement waited for a sync, or if
the machine has not rebooted since, because the page cache then kept the rest. Otherwise the store's
partitions become *unproven*. That mark is durable: a later clean stop does not clear it, only
anti-entropy with the other replicas does (kvnode.core.replica.proofs). If the store was damaged,
one batch sets the mark, deletes the node clock and requests the check for rolled-back records
(kvnode.core.jobs.integrity.rollback). The damage is then no longer reported.

An acknowledged write must also be on one of the replicas that a read asks. An edit to cluster.toml
can break that, if it lowers r, or raises w so that only newer writes reached more replicas. This
also makes the partitions unproven, so that the replicas synchronize before their reads count.

See docs/operate/disk-failures.md.
"""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.spans import EVERYTHING
from kvnode.core.jobs.integrity.rollback import UNCHECKED
from kvnode.core.replica.lost_ranges import UNREADABLE, encode_spans
from kvnode.core.replica.proofs import UNPROVEN, mark_all_unproven
from kvnode.core.ring.topology import Durability, Keyspace, Topology
from kvnode.storage.damage import add_damage, described, has_loss
from kvnode.storage.port import Engine, ReadFailure, scan_all

log = logging.getLogger(__name__)

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_BOOT = b"boot"
_PROMISE = b"promise"
"""The metadata key that records, for the next start, whether this run synced before
acknowledging.
"""
_SYNCED, _PERIODIC = b"synced", b"periodic"
_QUORUMS = b"quorums"
"""The metadata key of a JSON object with the quorum sizes (r, w) of each keyspace.

r is that of the last run. w is the lowest one used since a quorum change last forced the store to
catch up with the other replicas.
"""
_ALL = b""


class Marker(Protocol):
    """Records that a store's last stop was clean (kvnode.storage.data_directory)."""

    def take_clean_stop(self) -> bool:
        """Return whether the last stop was clean, and durably clear the marker."""
        ...


class Completeness(NamedTuple):
    """What a store that was just opened may be missing."""

    unproven: bytes | None
    """The bitmap of unproven partitions. It is b"" if the store vouches for none of its ranges."""
    may_lack_writes: bool
    """Whether all partitions become unproven, even if the store is intact."""


def this_boot(boot_id: Path = BOOT_ID) -> bytes:
    """Return the id of the machine's current boot, or b"" if the system has none."""
    return boot_id.read_bytes() if boot_id.exists() else b""


def judge(engine: Engine, marker: Marker, topology: Topology, *, boot: bytes) -> Completeness:
    """Decide and durably record whether a store that was just opened has all acknowledged writes.

    Args:
        engine: The store.
        marker: The store's clean-stop marker, which this call clears.
        topology: The current topology, for the durability and quorums of its keyspaces.
        boot: The result of `this_boot`.
    """
    was_clean = marker.take_clean_stop()
    names = [_BOOT, UNPROVEN, _PROMISE, _QUORUMS]
    before, unproven, promised, quorums = engine.multi_get(Family.META, names)
    promises = _SYNCED if is_synced(topology) else _PERIODIC
    # Use the durability of the last run, because the keyspaces may have changed since.
    was_synced = (promises if promised is None else promised) == _SYNCED
    # If no boot was recorded, this is the first start.
    is_whole = was_clean or before is None or was_synced or (boot != b"" and before == boot)
    are_shown, quorums = _judge_quorums(quorums, topology)
    batch = WriteBatch()
    batch.put(Family.META, _QUORUMS, quorums)
    batch.put(Family.META, _BOOT, boot)
    batch.put(Family.META, _PROMISE, promises)
    mark = _ALL if engine.damage or isinstance(unproven, ReadFailure) else unproven
    may_lack_writes = mark == _ALL or not (is_whole and are_shown)
    if may_lack_writes:
        mark_all_unproven(batch)  # The caller replaces this with the exact state.
    if engine.damage:
        batch.put(Family.META, UNCHECKED, b"")
        if has_loss(engine.damage):
            batch.put(Family.META, UNREADABLE, encode_spans(EVERYTHING))
        for place, _ in scan_all(engine, Family.FLOORS):
            batch.delete(Family.FLOORS, place)
    engine.write(batch)
    engine.flush()
    if engine.damage:
        log.error("store_damaged what=%s", described(engine.damage))
        engine.forget_damage()
    return Completeness(mark, may_lack_writes)


def _judge_quorums(noted: bytes | ReadFailure | None, topology: Topology) -> tuple[bool, bytes]:
    """Return whether reads still see all acknowledged writes, and the quorums to record now."""
    known = json.loads(noted) if isinstance(noted, bytes) else {}
    # Only edits to cluster.toml are checked. An online change of r or w is safe, because it takes
    # effect only once the replicas satisfy it.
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


def _may_miss(keyspace: Keyspace, previous_r: int, held: int, *, owners: int) -> bool:
    """Return whether reads may now miss an old write that was stored on only `held` replicas.

    That happens if r is now below `previous_r` and a read quorum no longer overlaps the
    write. It also happens if w was raised, because a replica that has lost writes uses w to decide
    how many others it must catch up with. Unchanged settings whose quorums never overlapped do not
    count.
    """
    return keyspace.w > held or (held + keyspace.r <= owners and keyspace.r < previous_r)


def is_synced(topology: Topology) -> bool:
    """Return whether every keyspace syncs writes before acknowledging them."""
    return all(keyspace.durability is Durability.FSYNC for keyspace in topology.keyspaces)


def note_failed_sync(store: Path, topology: Topology, why: str) -> None:
    """Record a failed sync as damage if any keyspace acknowledges writes before syncing them.

    Such writes may have left the page cache without reaching the disk, so the next start must not
    trust the log.
    """
    if not is_synced(topology):
        with suppress(OSError):  # the disk is failing
            add_damage(store, f"a sync failed: {why}")
