"""Tracks the anti-entropy exchanges that this node has completed since a keyspace's n, r or w began
to change.

Meanwhile the node still counts towards the old quorums. Reads switch to the new settings only after
every affected node has reported that it holds all writes acknowledged under the old ones. A node
decides this by the same rule as after a data loss (kvnode.core.replica.proofs), but counts only the
exchanges that began in the current stage of the change. After a restart it starts over.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvnode.core.keys import Partition
from kvnode.core.ring.counting import are_met, sources_to_catch_up
from kvnode.core.ring.topology import Keyspace, Topology, TransferStage


def has_compared_enough(
    topology: Topology,
    number: int,
    partition: Partition,
    keyspace: Keyspace,
    compared: Mapping[int, bool],
) -> bool:
    """Return whether a node's completed anti-entropy exchanges guarantee that it has all
    acknowledged writes of a keyspace in a partition.

    `compared` maps each peer with a completed exchange to whether that peer had itself caught up
    (was proven).
    """
    if number not in topology.holders(partition, keyspace.copies):
        return True
    current = topology.current_replicas(partition, keyspace.n)
    needed = len(topology.owner_numbers[partition][: keyspace.n]) - keyspace.w + 1
    proven = [node for node in current if compared.get(node, False)]
    if len(proven) >= max(1, needed) and are_met(
        sources_to_catch_up(topology, keyspace, current, number), proven
    ):
        return True
    # Otherwise require an exchange with all other owners. While the new replicas are still being
    # filled, the current owners suffice, because every acknowledged write is on enough of them.
    transfer = topology.transfer(partition)
    is_handed_over = transfer is not None and transfer.stage is TransferStage.HANDING_OVER
    n = keyspace.n if keyspace.stage is TransferStage.FILLING else keyspace.copies
    required = (topology.holders if is_handed_over else topology.current_replicas)(partition, n)
    return all(node in compared for node in required if node != number)


class Comparisons:
    """The partitions for which this node must still run anti-entropy before a change of a
    keyspace's n, r or w can take effect.
    """

    __slots__ = ("_compared", "_filling", "_left", "_number", "_topology", "since")

    def __init__(self, number: int, topology: Topology) -> None:
        self._number = number
        self.since = 0
        """The epoch in which the pending change of n, r or w began, or 0. An anti-entropy exchange
        records it at its start, and counts only if it is unchanged at the end.
        """
        self._left: dict[Partition, None] = {}
        self._compared: dict[Partition, dict[int, bool]] = {}
        self._filling: tuple[Keyspace, ...] = ()
        self.follow(topology)

    @property
    def left(self) -> tuple[Partition, ...]:
        """The partitions for which anti-entropy with other replicas is still required."""
        return tuple(self._left)

    def is_done(self, partition: Partition) -> bool:
        """Return whether this node has completed anti-entropy for a partition with enough
        replicas.
        """
        return partition not in self._left

    def is_pending_replica(self, partition: Partition) -> bool:
        """Return whether a raised n makes this node a new replica of some keyspace in the
        partition, and the node has not received that keyspace's data yet.
        """
        current = self._topology.owner_numbers[partition]
        return partition in self._left and any(
            self._number in current[keyspace.n : keyspace.copies] for keyspace in self._filling
        )

    def follow(self, topology: Topology) -> None:
        """Apply a new topology."""
        self._topology = topology
        self._filling = tuple(k for k in topology.altering if k.stage is TransferStage.FILLING)
        since = max((keyspace.since for keyspace in self._filling), default=0)
        if since != self.since:
            self.since, self._compared = since, {}
            owned = topology.partitions_of(self._number) if since else ()
            self._left = {Partition(partition): None for partition in owned}
        for partition in self.left:
            self._finish_if_complete(partition)

    def on_complete(
        self, partition: Partition, peer: int, *, since: int, is_peer_proven: bool
    ) -> None:
        """Record a completed anti-entropy exchange with a peer.

        `since` is the value of `self.since` when the exchange began. If that has changed, the
        exchange does not count.
        """
        if since == self.since and partition in self._left:
            self._compared.setdefault(partition, {})[peer] = is_peer_proven
            self._finish_if_complete(partition)

    def _finish_if_complete(self, partition: Partition) -> None:
        compared = self._compared.get(partition, {})
        sides = (self._topology, self._number, partition)
        if all(has_compared_enough(*sides, keyspace, compared) for keyspace in self._filling):
            del self._left[partition]
            self._compared.pop(partition, None)
