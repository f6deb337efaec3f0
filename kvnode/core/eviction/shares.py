"""Divides a keyspace's limit among the nodes that evict, so that they need not coordinate.

A partition's *quota* is the limit divided by the number of partitions on its fullest replica. A
node evicts only from the partitions that it *leads*, as their first healthy replica.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from typing import NamedTuple

from kvnode.core.keys import Partition
from kvnode.core.replica.live_bytes import KeyspaceBytes
from kvnode.core.ring.topology import Keyspace, Topology


class Share(NamedTuple):
    """The partitions that a node leads, their quotas, and the quotas of all its partitions."""

    led: tuple[Partition, ...] = ()
    led_bytes: int = 0
    held_bytes: int = 0

    def excess(self, count: KeyspaceBytes) -> int:
        """Return the bytes that the node must evict, which is not positive if there are none."""
        if count.total <= self.held_bytes:
            return 0
        led = sum([count.partitions.get(partition, 0) for partition in self.led])
        return min(count.total - self.held_bytes, led - self.led_bytes)


def share_of(node: int, topology: Topology, keyspace: Keyspace, healthy: Container[int]) -> Share:
    """Return a node's share of a keyspace's limit. The node must be among the `healthy`."""
    lists = [owners[: keyspace.n] for owners in topology.owner_numbers]
    held = Counter(owner for owners in lists for owner in owners)
    quotas = {
        Partition(partition): keyspace.max_bytes / max(held[owner] for owner in owners)
        for partition, owners in enumerate(lists)
        if node in owners
    }
    led = tuple(each for each in quotas if next(filter(healthy.__contains__, lists[each])) == node)
    return Share(led, round(sum(quotas[each] for each in led)), round(sum(quotas.values())))
