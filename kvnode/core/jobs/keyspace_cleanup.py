"""Removes the local data that a keyspace change has made obsolete, in the background.

That is the data of dropped or flushed keyspaces, and of keys that this node no longer replicates
because n was lowered or its position changed. Such data cannot be read or written, but it takes
space and makes replicas appear to differ. The cleanup scans the records, then the tombstone index,
then the conflict log. It is throttled while the node serves clients (kvnode.core.base.pacing).

Its progress is stored in Family.META under "cleaned":

    u64 cleaned epoch | u64 target epoch | u8 family (+ 128 if data was skipped) | position

Invariants:
- Data is kept while this node owns it or its owners may lack it: before a new n has taken effect
  and while the partition is moving. Skipped data is examined again later. Whole partitions that
  this node has given up are handled by kvnode.core.jobs.antientropy.former_replica.
- A record is removed in the same batch as its index entries.
- The scan resumes after a restart. It starts over if the store may have lost data, because that may
  have brought removed records back.
- Nothing is scanned unless a change can have left something to remove.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import NamedTuple

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import Page
from kvnode.core.jobs.antientropy.former_replica import displaced
from kvnode.core.keys import Partition, StorageKey, is_storage_key
from kvnode.core.replica.conflict_log import key_of
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import key_in
from kvnode.core.ring.topology import Topology
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Steps, Until

CLEANED = b"cleaned"
_KEY_IN: dict[Family, Callable[[bytes], StorageKey]] = {
    Family.RECORDS: StorageKey,
    Family.TOMBSTONES: key_in,
    Family.CONFLICT_LOG: key_of,
}
"""The families to scan, in order, each with the function that extracts an entry's storage key."""
_FAMILIES = tuple(_KEY_IN)
_SLICE, _SLICE_BUSY = 512, 128
"""The number of entries that one cleanup scan reads: normally, and while the node serves
clients.
"""
_ROW = struct.Struct("<QQB")
_LEFT = 0x80


class CleanupProgress(NamedTuple):
    """How far the removal of obsolete data has got. It is stored so that a restart can resume."""

    cleaned: int = 0
    """The latest topology epoch up to which all obsolete data has been removed."""
    aim: int = 0
    """The topology epoch up to which the current pass removes obsolete data, or 0 between
    passes.
    """
    family: int = 0
    """The index in `_FAMILIES` of the column family that is being scanned."""
    place: bytes = b""
    has_left: bool = False
    """Whether some data was skipped because its partition was moving."""

    def encode(self) -> bytes:
        """Return the progress as the bytes that are stored under `CLEANED`."""
        cleaned, aim, family, place, has_left = self
        return _ROW.pack(cleaned, aim, family | _LEFT * has_left) + place

    @classmethod
    def decode(cls, data: bytes) -> CleanupProgress:
        """Return the progress that `encode` has turned into these bytes."""
        cleaned, aim, family = _ROW.unpack_from(data)
        return cls(cleaned, aim, family & ~_LEFT, data[_ROW.size :], family >= _LEFT)


def _latest(replica: Replica) -> int:
    """Return the latest topology epoch that may have left obsolete data on this node, or 0."""
    # A keyspace whose n is below the cluster's largest n can leave obsolete data, because only some
    # owners of a partition replicate that keyspace. When the largest n grows, a node can regain a
    # partition in which it still holds old data of such a keyspace.
    topology, settled = replica.topology, 0
    if any(each.n < topology.replicas for each in topology.keyspaces):
        settled = max((each.since for each in topology.keyspaces if each.other is None), default=0)
        if not (topology.transfers or topology.goals) and _may_be_displaced(replica):
            settled = topology.epoch
    return max(settled, topology.discarded_at)


def _may_be_displaced(replica: Replica) -> bool:
    """Return whether this node may hold records of a keyspace that does not reach its position."""
    topology, number = replica.topology, replica.number
    return bool([*displaced(topology, replica.trees, number, topology.partitions_of(number))])


class KeyspaceCleanup(Service):
    """Scans one node's store for obsolete data and removes it."""

    job = JobName.CLEANUP

    def __init__(self, runner: Runner, replica: Replica) -> None:
        super().__init__(runner)
        self._replica = replica
        self._progress = CleanupProgress()
        self._topology: Topology | None = None
        self._latest = 0
        """The latest epoch that may have left obsolete data here, cached for `_topology`."""
        self.cleaned = 0
        """The number of records removed since the process started."""
        self.given_up = 0
        """The number of whole partitions dropped since the process started."""

    def run(self) -> Steps[None]:
        """Examine the store, a slice at a time, whenever a change may have left obsolete data."""
        yield Until(lambda: self._is_due)
        saved = self.store.scan(Family.META, CLEANED, CLEANED + b"\x00", 1).pairs
        # Trust the saved progress only if the store has lost no data. A lost file may have held the
        # cleanup's deletions.
        if saved and self._replica.is_proven:
            self._progress = CleanupProgress.decode(saved[0][1])
        while True:
            yield Until(lambda: self._is_due)
            progress = self._progress
            if not progress.aim:
                progress = CleanupProgress(progress.cleaned, self._latest)
            limit = _SLICE_BUSY if self.tick.is_busy else _SLICE
            page = self.store.scan(_FAMILIES[progress.family], progress.place, None, limit)
            self._take(progress, page)
            yield from self.rest(self.now)

    def give_up(self, partition: Partition) -> None:
        """Drop a partition that this node no longer owns and has handed over completely."""
        self._replica.clear(partition)
        self.given_up += 1

    @property
    def _is_due(self) -> bool:
        topology = self._replica.topology
        # Cache `_latest` per topology: this runs with every timer, and the topology rarely changes.
        if topology is not self._topology:
            self._topology = topology
            self._latest = _latest(self._replica)
        latest, progress = self._latest, self._progress
        if not latest:
            return False
        is_again = bool(progress.has_left or progress.aim) and not topology.transfers
        return progress.cleaned < latest or is_again

    def _take(self, progress: CleanupProgress, page: Page) -> None:
        family = _FAMILIES[progress.family]
        for name, data in page.pairs:
            key = _KEY_IN[family](name)
            if not is_storage_key(key) or not self._is_left(family, key):
                continue
            if self._may_go(key):
                self._remove(family, name, key, data)
            else:
                progress = progress._replace(has_left=True)
        if page.next is not None:
            progress = progress._replace(place=page.next)
        elif progress.family + 1 < len(_FAMILIES):
            progress = progress._replace(family=progress.family + 1, place=b"")
        else:
            progress = CleanupProgress(cleaned=progress.aim, has_left=progress.has_left)
        self._progress = progress
        self._replica.batch.put(Family.META, CLEANED, progress.encode())

    def _is_left(self, family: Family, key: StorageKey) -> bool:
        """Return whether an entry is obsolete, because its keyspace was dropped or this node no
        longer replicates its key. Conflict log entries become obsolete only in the first way.
        """
        replica = self._replica
        if replica.is_dropped(key) or family is Family.CONFLICT_LOG:
            return replica.is_dropped(key)
        return replica.is_misrouted(key)

    def _may_go(self, key: StorageKey) -> bool:
        """Return whether an obsolete key may be removed now.

        Removal is safe if the key's keyspace was dropped, or if its partition is not moving.
        """
        replica = self._replica
        partition = replica.trees.partition_of(key)
        return replica.is_dropped(key) or replica.topology.transfer(partition) is None

    def _remove(self, family: Family, name: bytes, key: StorageKey, data: bytes) -> None:
        replica = self._replica
        if family is Family.RECORDS:
            replica.clean(key, data)
            self.cleaned += 1
        elif family is Family.CONFLICT_LOG:
            replica.conflicts.remove(replica.batch, name, data)
        else:
            replica.batch.delete(family, name, len(data))
