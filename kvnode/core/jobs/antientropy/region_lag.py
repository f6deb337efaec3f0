"""Measures how far this node and the replicas in other regions may be behind each other.

After a complete comparison, both nodes have every write that either had when it began. A region's
lag is the greatest age of such a beginning, over all partitions and their replicas there. The
responding node dates a comparison by the arrival of its first request, which is one trip late.
"""

from __future__ import annotations

from typing import NamedTuple

from kvnode.core.keys import Partition
from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.ring.topology import Topology


class Lag(NamedTuple):
    """The age of the oldest write that may not have crossed the link."""

    microseconds: int
    is_partial: bool
    """Whether the true lag may be greater, because this process has yet to complete its first
    comparison with some replica.
    """


class RegionLag:
    """Remembers the last complete comparison with each replica in another region."""

    __slots__ = ("_epoch", "_number", "_pairs")

    def __init__(self, number: NodeNumber) -> None:
        self._number = number
        self._epoch = -1
        self._pairs: dict[tuple[NodeNumber, Partition], tuple[Instant, bool]] = {}
        """When the comparison began and True, or else when the pair was first seen and False."""

    def follow(self, topology: Topology, now: Instant) -> None:
        """Track the remote replicas of this topology, unless it is tracked already."""
        if topology.epoch == self._epoch:
            return
        self._epoch = topology.epoch
        partitions = topology.partitions_of(self._number) if topology.is_multi_region else ()
        self._pairs = {
            (peer, partition): self._pairs.get((peer, partition), (now, False))
            for partition in map(Partition, partitions)
            for peer in topology.holders(partition, topology.replicas)
            if topology.is_remote(self._number, peer)
        }

    def on_complete(self, peer: NodeNumber, partition: Partition, began_at: Instant) -> None:
        """Record a complete comparison. Those within this node's region are ignored."""
        if known := self._pairs.get((peer, partition)):
            self._pairs[peer, partition] = (max(known[0], began_at), True)

    def behind(self, peers: set[NodeNumber], now: Instant) -> Lag:
        """Return the lag towards these nodes. Another thread may call this."""
        found = [each for (peer, _), each in self._pairs.copy().items() if peer in peers]
        oldest = min((at for at, _ in found), default=now)
        return Lag(max(0, now - oldest), not all(is_compared for _, is_compared in found))
