"""Passes each eviction to the key's *leader*, its first healthy replica.

Several replicas often choose the same key. The leader deletes it, and counts it, only once.
"""

from __future__ import annotations

from kvnode.core.background_messages import Victim
from kvnode.core.keys import StorageKey
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.replica.replica import Replica


class Leaders:
    """Finds the leaders of keys, and collects the requests to them."""

    __slots__ = ("_coordinator", "_replica", "unsent")

    def __init__(self, replica: Replica, coordinator: Coordinator) -> None:
        self._replica, self._coordinator = replica, coordinator
        self.unsent: dict[int, list[Victim]] = {}

    def of(self, key: StorageKey, n: int) -> int:
        """Return a key's leader, or this node if none of its `n` replicas is healthy."""
        replica = self._replica
        nodes = replica.topology.current_replicas(replica.trees.partition_of(key), n)
        return next(filter(self._coordinator.is_healthy, nodes), replica.number)

    def request(self, leader: int, victim: Victim) -> None:
        """Queue a request to evict a key. The leader may be this node."""
        self.unsent.setdefault(leader, []).append(victim)
