"""Since which epoch each partition has the owners that it has.

While copies move there is a new epoch every second, and each concerns few partitions. What owners
have told of one, or agreed on, holds on as long as its rows, its stage and its owners' terms do. A
node that has not heard of some epochs takes a change in them for later than it was: whatever was
told in between counts for nothing, which does no harm.

Tests: tests/unit/core/ring/test_ownership_epochs.py. Left out: what was told.
"""

from __future__ import annotations

from kvnode.core.keys import Partition
from kvnode.core.ring.topology import Topology


class OwnershipEpochs:
    """What one node knows of it, in this life."""

    __slots__ = ("_changed", "_first", "_topology")

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._first = topology.epoch
        self._changed: dict[Partition, int] = {}

    @property
    def epoch(self) -> int:
        """The latest that was followed."""
        return self._topology.epoch

    def follow(self, topology: Topology) -> None:
        """Another topology may be in force. Costs one comparison if it is the same."""
        if topology is self._topology:
            return
        for partition in changed_partitions(self._topology, topology):
            self._changed[partition] = topology.epoch
        self._topology = topology

    def since(self, partition: Partition) -> int:
        """Return the epoch since which a partition's owners are these."""
        return self._changed.get(partition, self._first)

    def changed_after(self, epoch: int) -> frozenset[Partition]:
        """Return the partitions that have other owners since a later epoch than this."""
        return frozenset(partition for partition, at in self._changed.items() if at > epoch)


def changed_partitions(before: Topology, now: Topology) -> list[Partition]:
    """Return the partitions with other rows, another stage or other terms, in order; all of them
    where a keyspace has other numbers.

    Cost: O(partitions).
    """
    since = {keyspace.stored: keyspace.since for keyspace in before.keyspaces}
    if any(since.get(each.stored, each.since) != each.since for each in now.keyspaces):
        return [Partition(partition) for partition in range(now.partitions)]
    pairs = zip(before.owner_numbers, now.owner_numbers, strict=True)
    found = [partition for partition, (was, row) in enumerate(pairs) if was != row]
    found += [each.partition for each in sorted({*before.transfers} ^ {*now.transfers})]
    found += [each.partition for each in sorted({*before.terms} ^ {*now.terms})]
    return [Partition(partition) for partition in sorted({*found})]
