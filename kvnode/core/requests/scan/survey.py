"""Lets a scan of a small keyspace skip its empty partitions.

Reading a partition costs about as much as half a get, even if it is empty. If most of the
coordinator's own partitions are empty, a page therefore begins with a *survey*: it asks each node
of its region which partitions hold no matching record. The page does not wait for the responses.

Invariant: a partition is skipped only if a read quorum has reported it empty since the page began,
under the conditions in which empty slices from those replicas would have counted.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.base.batch import Family
from kvnode.core.keys import (
    Partition,
    StorageKey,
    has_head,
    keyspace_of_head,
    partition_bounds,
    partition_of_key,
)
from kvnode.core.messages.events import NodeNumber
from kvnode.core.messages.scans import KeyRange
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.quorums import Quorum, are_met
from kvnode.core.tasks.runner import Runner

SURVEY_READS = 16
"""The most reads of the store with which a node answers a survey."""
_RECORDS_PER_READ = 16


def worthwhile(partitions: int) -> int:
    """Return how many empty partitions, of this many in all, are worth a survey."""
    return max(2, min(8, partitions // 8))


def empty_partitions(
    replica: Replica, runner: Runner, span: KeyRange, *, reads: int
) -> tuple[Partition, ...]:
    """Return partitions, from that of a range's start on, which have no record with its head.

    Only partitions for which this replica can vouch are included.
    """
    if replica.proofs.lost.reports:
        return ()
    bits, keyspace = replica.topology.partition_bits, keyspace_of_head(span.head)
    first, empty = partition_of_key(StorageKey(span.start), bits), []
    for _ in range(reads):
        start, _ = partition_bounds(first, bits)
        pairs, is_last = runner.store.scan(
            Family.RECORDS, start, None, _RECORDS_PER_READ, keyspace=keyspace
        )
        keys = [StorageKey(key) for key, _ in pairs]
        used = {partition_of_key(key, bits) for key in keys if has_head(key, span.head)}
        end = 1 << bits if is_last else partition_of_key(keys[-1], bits)
        empty += [each for each in map(Partition, range(first, end)) if each not in used]
        if (first := Partition(end + 1)) >= 1 << bits:
            break
    return tuple(filter(replica.proofs.is_proven, empty))


class Survey:
    """The responses to one page's survey."""

    __slots__ = ("_empty", "id")

    def __init__(self, request_id: int) -> None:
        self.id = request_id
        self._empty: dict[NodeNumber, frozenset[Partition]] = {}

    def add(self, node: NodeNumber, empty: Sequence[Partition]) -> None:
        """Record the partitions that a node has reported empty."""
        self._empty[node] = frozenset(empty)

    def is_empty(self, partition: Partition, quorums: Sequence[Quorum]) -> bool:
        """Return whether enough replicas have responded, and all report a partition empty."""
        nodes = [node for node in quorums[0].nodes if node in self._empty]
        return all(partition in self._empty[node] for node in nodes) and are_met(quorums, nodes)
