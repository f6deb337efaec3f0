"""Tracks the epoch in which each partition's owners last changed.

Rebalancing creates about one epoch per second, and each affects only a few partitions. What owners
have reported about a partition stays valid as long as its preference lists, stage and terms are
unchanged. A node that has skipped some epochs dates their changes too late, which only invalidates
more than necessary.
"""

from __future__ import annotations

from kvnode.core.keys import Partition
from kvnode.core.ring.topology import Topology


class OwnershipEpochs:
    """The epochs of the ownership changes that this process has seen."""

    __slots__ = ("_changed", "_first", "_topology")

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._first = topology.epoch
        self._changed: dict[Partition, int] = {}

    @property
    def epoch(self) -> int:
        """The latest epoch that was applied."""
        return self._topology.epoch

    def follow(self, topology: Topology) -> None:
        """Apply a topology. This returns at once if it is the current one."""
        if topology is self._topology:
            return
        for partition in changed_partitions(self._topology, topology):
            self._changed[partition] = topology.epoch
        self._topology = topology

    def since(self, partition: Partition) -> int:
        """Return the epoch since which a partition has had its current owners."""
        return self._changed.get(partition, self._first)

    def changed_after(self, epoch: int) -> frozenset[Partition]:
        """Return the partitions whose owners have changed after this epoch."""
        return frozenset(partition for partition, at in self._changed.items() if at > epoch)


def changed_partitions(before: Topology, now: Topology) -> list[Partition]:
    """Return, in order, the partitions whose owners or transfer state differ between two
    topologies.

    If a keyspace's n, r or w has changed, or a region's state, all partitions are returned, because
    their quorums differ. The same goes for an expulsion or a readmission, because any member can
    hold hints for any partition. This costs O(partitions).
    """
    since = {keyspace.stored: keyspace.since for keyspace in before.keyspaces}
    is_altered = any(since.get(each.stored, each.since) != each.since for each in now.keyspaces)
    if is_altered or before.regions != now.regions or before.expelled != now.expelled:
        return [Partition(partition) for partition in range(now.partitions)]
    pairs = zip(before.owner_numbers, now.owner_numbers, strict=True)
    found = [partition for partition, (was, row) in enumerate(pairs) if was != row]
    found += [each.partition for each in sorted({*before.transfers} ^ {*now.transfers})]
    found += [each.partition for each in sorted({*before.terms} ^ {*now.terms})]
    return [Partition(partition) for partition in sorted({*found})]
