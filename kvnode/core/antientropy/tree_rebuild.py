"""Rebuilding what comparisons go by from the records, while the node serves: the hash trees of
partitions that are not known, and the sums of large collections that are wanted.

One at a time, slice by slice, trees first. While clients are served it rests after each slice in
proportion to the time that it took (kvnode.core.pacing).

Slices show the store as it was when they were read; records change meanwhile. So what changes in
the part that is not covered yet is remembered by its newest fingerprint until the slice that was
asked for arrives, and takes precedence over what the slice shows.

Laws: what is grown is what a scan at the end would give, whatever changes in between and whenever a
slice was read between its asking and its coming; a turn takes one slice; a range that cannot be
read is tried again later.
Tests: tests/unit/core/antientropy/test_tree_rebuild.py, tests/property/test_tree_laws.py.
Left out: sums (kvnode.core.replica.chunk_digests).
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence

from kvnode.core.batch import Family, WriteBatch, is_end
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import Instant, Outbox, Scan, Scanned
from kvnode.core.pacing import rests_until
from kvnode.core.replica.chunk_digests import CollectionDigests
from kvnode.core.replica.hash_trees import LEAVES, HashTrees, fingerprint_of_any
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import note_tombstone

REBUILD_ID = 0b1011 << 60
"""The top four bits of the ids of its scans."""
SLICE = 512
"""Records: some 2 ms of a turn."""
_GAP_US = 1_000
_RETRY_US = 60_000_000
"""After a range that cannot be read."""
_BEHIND_ALL = b"\xff" * 9
"""A token of eight such bytes is followed by a keyspace's name, which is text."""


class TreeRebuild:
    """One partition's trees, growing. Changes come through `HashTrees.observer`."""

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
        """What changed at or behind the cursor since the last slice was asked for. Bounded by what
        one slice's wait takes."""
        self.is_waiting = False
        """A slice was asked for."""
        trees.observer = self

    def ask(self) -> tuple[bytes, bytes | None]:
        """Return the range [start, end) of which the next slice is needed."""
        self._changed = {}
        self._is_void = False
        self.is_waiting = True
        return self._cursor, self._end

    def on_doubt(self, partition: Partition) -> None:
        """What was seen of a partition may be wrong: begin anew."""
        if partition == self.partition:
            self._is_void = True
            self._cursor = self._start
            self._leaves = {}

    def on_change(self, key: StorageKey, before: int, after: int) -> None:
        """A record changed."""
        if self._trees.partition_of(key) != self.partition:
            return
        if key < self._cursor:
            self._add(key, before ^ after)
        else:
            self._changed[key] = after

    def on_slice(
        self, pairs: Sequence[tuple[bytes, bytes]], batch: WriteBatch, *, is_last: bool
    ) -> bool:
        """Take the slice that `ask` named; `is_last`: nothing follows it in the range. Tombstones
        that a store which is older than their index does not know of are put into the batch.

        Returns whether all is covered.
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
        self._cursor = _BEHIND_ALL if covered is None else covered + b"\x00"
        return is_last

    def give_up(self) -> None:
        """A slice cannot be read: the trees stay unknown."""
        self._trees.observer = None

    def finish(self, batch: WriteBatch) -> None:
        """After the last slice: the trees are known from here on."""
        self._trees.observer = None
        self._trees.know(self.partition, self._leaves, batch)

    def _add(self, key: StorageKey, xor: int) -> None:
        n = self._trees.n_of(key)
        leaves = self._leaves.get(n)
        if leaves is None:
            leaves = self._leaves[n] = array("Q", bytes(8 * LEAVES))
        leaves[self._trees.leaf_of(key)] ^= xor


class TreeRebuilder:
    """What one node makes anew."""

    __slots__ = ("_at", "_began", "_is_busy", "_making", "_replica", "_scan", "_scans")

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._making: TreeRebuild | CollectionDigests | None = None
        self._scans = 0
        self._scan = 0
        """The scan that is awaited; 0: none."""
        self._at = self._began = Instant(0)
        self._is_busy = False

    def next_wake(self) -> Instant | None:
        """Return when `on_time` has something to do."""
        trees = self._replica.trees
        is_wanted = trees.is_incomplete or trees.sums.are_wanted
        return self._at if is_wanted and not self._scan else None

    def on_time(self, now: Instant, out: Outbox, *, is_busy: bool) -> None:
        """Have the next slice read, if anything is to be made."""
        self._is_busy = is_busy
        trees = self._replica.trees
        if self._scan or now < self._at or not (trees.is_incomplete or trees.sums.are_wanted):
            return
        if trees.is_incomplete and not isinstance(self._making, TreeRebuild):
            self._making = TreeRebuild(trees, trees.unknown[0])
        elif not trees.is_incomplete:
            self._making = trees.sums.next()
        assert self._making is not None
        start, end = self._making.ask()
        self._began = now
        self._scans += 1
        self._scan = REBUILD_ID | self._scans
        out.scans.append(Scan(self._scan, Family.RECORDS, start, end, SLICE))

    def on_scanned(self, event: Scanned, now: Instant) -> None:
        """A slice was read."""
        if event.id != self._scan:
            return
        self._scan = 0
        making = self._making
        assert making is not None
        if event.pairs is None:
            # Anew, later: once the store has been rebuilt or the scrub has mended it.
            self._give_up(making)
            self._at = Instant(now + _RETRY_US)
            return
        rest = rests_until(self._began, now) if self._is_busy else now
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
        replica.tombstones.look_anew(growth.partition)
        if growth.on_slice(event.pairs or (), replica.batch, is_last=is_last):
            growth.finish(replica.batch)
            self._making = None

    def _give_up(self, making: TreeRebuild | CollectionDigests) -> None:
        self._making = None
        if isinstance(making, TreeRebuild):
            making.give_up()
        else:
            self._replica.trees.sums.give_up()
