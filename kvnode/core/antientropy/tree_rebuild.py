"""Rebuilds hash trees and chunk digests from the stored records while the node serves requests.

The rebuild handles one partition or collection at a time, hash trees first. It processes one batch
of records (a slice) in each iteration of the node's main loop. While the node serves clients, the
rebuild pauses after each batch in proportion to the time that the batch took (kvnode.core.pacing).

Records can change between the request for a batch and its arrival. Writes to keys that the rebuild
has not reached yet are therefore remembered, and take precedence over the batch. The result equals
what a scan at the end of the rebuild would give. A range that cannot be read is retried later.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence

from kvnode.core.batch import Family, WriteBatch, is_end
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Registry, Service, Tick
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import Instant, Scan, Scanned
from kvnode.core.pacing import rests_until
from kvnode.core.replica.chunk_digests import CollectionDigests
from kvnode.core.replica.hash_trees import LEAVES, HashTrees, fingerprint_of_any
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import note_tombstone

SLICE = 512
"""The number of records read in one step (slice) of a rebuild. Processing them takes about 2 ms."""
_GAP_US = 1_000
_RETRY_US = 60_000_000
"""Microseconds to wait before the rebuild retries a key range that could not be read."""
_AFTER_ALL = b"\xff" * 9
"""Sorts after every storage key: the 8-byte token is followed by a keyspace name, which is text."""


class TreeRebuild:
    """Rebuilds one partition's hash trees from its stored records.

    The rebuild registers itself as `HashTrees.observer`, so that it is notified of concurrent
    writes.
    """

    __slots__ = (
        "_changed", "_cursor", "_end", "_is_void", "_leaves", "_start", "_trees", "is_waiting",
        "partition",
    )  # fmt: skip

    def __init__(self, trees: HashTrees, partition: Partition) -> None:
        assert not trees.is_known(partition)
        self.partition = partition
        self._trees = trees
        self._start, self._end = trees.leaf_bounds(partition, 0, LEAVES - 1)
        self._cursor = self._start
        self._is_void = False
        self._leaves: dict[int, array[int]] = {}
        self._changed: dict[StorageKey, int] = {}
        """The new record hashes of keys that the rebuild has not reached yet and that were written
        after the latest batch of records was requested.
        """
        self.is_waiting = False
        """Whether a batch of records has been requested from the store and has not arrived yet."""
        trees.observer = self

    def next_range(self) -> tuple[bytes, bytes | None]:
        """Return the key range [start, end) from which the next batch of records must be read."""
        self._changed = {}
        self._is_void = False
        self.is_waiting = True
        return self._cursor, self._end

    def on_unproven(self, partition: Partition) -> None:
        """Restart the rebuild if it is for this partition, because the records hashed so far may be
        wrong.
        """
        if partition == self.partition:
            self._is_void = True
            self._cursor = self._start
            self._leaves = {}

    def on_change(self, key: StorageKey, before: int, after: int) -> None:
        """Update the rebuild after a write has changed a record's hash from `before` to `after`."""
        if self._trees.partition_of(key) != self.partition:
            return
        if key < self._cursor:
            self._add(key, before ^ after)
        else:
            self._changed[key] = after

    def on_slice(
        self, pairs: Sequence[tuple[bytes, bytes]], batch: WriteBatch, *, is_last: bool
    ) -> bool:
        """Hash a batch of records into the trees, and return whether the partition is now complete.

        Tombstones among the records are also added to the tombstone index, through the write batch
        `batch`. A store that was created before that index existed would otherwise have no index
        entries for its tombstones. `is_last` means that the records reach the end of the partition.
        """
        self.is_waiting = False
        if self._is_void:
            return False
        covered = None if is_last else pairs[-1][0]
        for name, data in pairs:
            key = StorageKey(name)
            if key not in self._changed:
                self._add(key, fingerprint_of_any(key, data))
                note_tombstone(self._start, key, data, batch)
        for key, after in self._changed.items():
            if covered is None or key <= covered:
                self._add(key, after)
        self._changed = {}
        self._cursor = _AFTER_ALL if covered is None else covered + b"\x00"
        return is_last

    def give_up(self) -> None:
        """Abandon the rebuild because some records are unreadable. The hash trees remain
        invalid.
        """
        self._trees.observer = None

    def finish(self, batch: WriteBatch) -> None:
        """Install the rebuilt hash trees once all records of the partition have been read."""
        self._trees.observer = None
        self._trees.know(self.partition, self._leaves, batch)

    def _add(self, key: StorageKey, xor: int) -> None:
        n = self._trees.n_of(key)
        leaves = self._leaves.get(n)
        if leaves is None:
            leaves = self._leaves[n] = array("Q", bytes(8 * LEAVES))
        leaves[self._trees.leaf_of(key)] ^= xor


class TreeRebuilder(Service):
    """Rebuilds this node's Merkle trees and chunk digests (hashes of key ranges in a large
    collection) in the background, one at a time.
    """

    __slots__ = ("_at", "_began", "_making", "_replica", "_scan")

    job = JobName.TREE_REBUILD

    def __init__(self, registry: Registry, replica: Replica) -> None:
        super().__init__(registry)
        self._replica = replica
        self._making: TreeRebuild | CollectionDigests | None = None
        self._scan = 0
        """The id of the outstanding scan, or 0."""
        self._at = self._began = Instant(0)

    def next_wake(self) -> Instant | None:
        """Return when `on_time` must be called next, or None if nothing is scheduled."""
        trees = self._replica.trees
        is_wanted = trees.is_incomplete or trees.sums.are_wanted
        return self._at if is_wanted and not self._scan else None

    def on_time(self, tick: Tick) -> None:
        """Request the next batch of records if a hash tree or chunk digest needs rebuilding."""
        trees = self._replica.trees
        if self._scan or tick.now < self._at or not (trees.is_incomplete or trees.sums.are_wanted):
            return
        if trees.is_incomplete and not isinstance(self._making, TreeRebuild):
            self._making = TreeRebuild(trees, trees.unknown[0])
        elif not trees.is_incomplete:
            self._making = trees.sums.next()
        assert self._making is not None
        start, end = self._making.next_range()
        self._began = tick.now
        self._scan = self._new_id()
        tick.out.scans.append(Scan(self._scan, Family.RECORDS, start, end, SLICE))

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Add a batch of records that the store has read to the rebuild in progress."""
        now = tick.now
        if event.id != self._scan:
            return
        self._scan = 0
        making = self._making
        assert making is not None
        if event.pairs is None:
            # The records could not be read. Retry later, when the store may have been rebuilt or
            # the damaged records recovered.
            self._give_up(making)
            self._at = Instant(now + _RETRY_US)
            return
        rest = rests_until(self._began, now) if tick.is_busy else now
        self._at = max(rest, Instant(now + _GAP_US))
        is_last = is_end(event.pairs, SLICE)
        if isinstance(making, TreeRebuild):
            self._grow_trees(making, event, is_last=is_last)
        elif making is self._replica.trees.sums.growing:
            prints = {
                StorageKey(key): fingerprint_of_any(StorageKey(key), data)
                for key, data in event.pairs
            }
            making.on_slice(prints, covered=None if is_last else event.pairs[-1][0])
            if is_last:
                self._replica.trees.sums.finish()

    def _grow_trees(self, growth: TreeRebuild, event: Scanned, *, is_last: bool) -> None:
        replica = self._replica
        replica.tombstones.rescan(growth.partition)
        if growth.on_slice(event.pairs or (), replica.batch, is_last=is_last):
            growth.finish(replica.batch)
            self._making = None

    def _give_up(self, making: TreeRebuild | CollectionDigests) -> None:
        self._making = None
        if isinstance(making, TreeRebuild):
            making.give_up()
        else:
            self._replica.trees.sums.give_up()
