"""Passes each eviction to the key's *leader*, its first healthy replica.

Several replicas often choose the same key. The leader deletes it, and counts it, only once.
A `local` keyspace has a leader in each region.
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from kvnode.core.messages.background import Victim
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.ring.quorums import read_quorums
from kvnode.core.ring.scopes import node_scope
from kvnode.core.ring.topology import Keyspace


class Leaders:
    """Finds the leaders of keys, and collects the requests to them."""

    __slots__ = ("_coordinator", "_replica", "unsent")

    def __init__(self, replica: Replica, coordinator: Coordinator) -> None:
        self._replica, self._coordinator = replica, coordinator
        self.unsent: dict[int, list[Victim]] = {}

    def of(self, key: StorageKey, keyspace: Keyspace) -> int:
        """Return a key's leader, or this node if none of its replicas is healthy."""
        replica = self._replica
        topology, partition = replica.topology, replica.trees.partition_of(key)
        scope = node_scope(topology, replica.number)
        nodes = read_quorums(topology, partition, keyspace, scope)[0].nodes
        return next(filter(self._coordinator.can_coordinate, nodes), replica.number)

    def request(self, leader: int, victim: Victim) -> None:
        """Queue a request to evict a key. The leader may be this node."""
        self.unsent.setdefault(leader, []).append(victim)
