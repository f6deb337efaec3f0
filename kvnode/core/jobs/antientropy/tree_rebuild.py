"""Rebuilds hash trees and chunk digests from the stored records while the node serves requests.

The rebuild handles one partition or collection at a time, hash trees first. It processes one batch
of records (a slice) in each iteration of the node's main loop. While the node serves clients, the
rebuild pauses after each batch in proportion to the time that the batch took
(kvnode.core.base.pacing).

A write to a key that the rebuild has passed is added at once. The result therefore equals what a
scan at the end of the rebuild would give.
"""

from __future__ import annotations

from array import array

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.local_store import Page
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.replica.hash_trees import LEAVES, HashTrees, fingerprint_of_any
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import note_tombstone
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Sleep, Steps, Until

SLICE = 512
"""The number of records read in one step (slice) of a rebuild. Processing them takes about 2 ms."""
_GAP_US = 1_000


class TreeRebuild:
    """Rebuilds one partition's hash trees from its stored records.

    The rebuild registers itself as `HashTrees.observer`, so that it is notified of concurrent
    writes.
    """

    __slots__ = ("_leaves", "_start", "_trees", "cursor", "end", "partition")

    def __init__(self, trees: HashTrees, partition: Partition) -> None:
        assert not trees.is_known(partition)
        self.partition = partition
        self._trees = trees
        self._start, self.end = trees.leaf_bounds(partition, 0, LEAVES - 1)
        self.cursor = self._start
        """The records before this key have been hashed."""
        self._leaves: dict[int, array[int]] = {}
        trees.observer = self

    def on_unproven(self, partition: Partition) -> None:
        """Restart the rebuild if it is for this partition, because the records hashed so far may be
        wrong.
        """
        if partition == self.partition:
            self.cursor, self._leaves = self._start, {}

    def on_change(self, key: StorageKey, before: int, after: int) -> None:
        """Update the rebuild after a write has changed a record's hash from `before` to `after`."""
        if self._start <= key < self.cursor:
            self._add(key, before ^ after)

    def add_page(self, page: Page, batch: WriteBatch) -> None:
        """Hash the records that a scan from `cursor` has just returned. Install the trees after the
        last page.

        Tombstones among the records are also added to the tombstone index, which a store of an
        early release lacks.
        """
        for name, data in page.pairs:
            key = StorageKey(name)
            self._add(key, fingerprint_of_any(key, data))
            note_tombstone(self._start, key, data, batch)
        if page.next is not None:
            self.cursor = page.next
        else:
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

    job = JobName.TREE_REBUILD

    def __init__(self, runner: Runner, replica: Replica) -> None:
        super().__init__(runner)
        self._replica = replica

    def run(self) -> Steps[None]:
        """Rebuild whatever is missing, hash trees first."""
        trees = self._replica.trees
        while True:
            yield Until(lambda: trees.is_incomplete or trees.sums.are_wanted)
            if trees.is_incomplete:
                yield from self._rebuild_trees(TreeRebuild(trees, trees.unknown[0]))
                continue
            digests = trees.sums.next()
            digests.add_page(self.store.scan(Family.RECORDS, digests.at, digests.end, SLICE))
            if digests.is_known:
                trees.sums.finish()
            yield from self._pause()

    def _rebuild_trees(self, rebuild: TreeRebuild) -> Steps[None]:
        replica = self._replica
        while replica.trees.observer is rebuild:
            page = self.store.scan(Family.RECORDS, rebuild.cursor, rebuild.end, SLICE)
            rebuild.add_page(page, replica.batch)
            replica.tombstones.rescan(rebuild.partition)
            yield from self._pause()

    def _pause(self) -> Steps[None]:
        began = self.now
        yield from self.rest(began)
        yield Sleep(began + _GAP_US)
