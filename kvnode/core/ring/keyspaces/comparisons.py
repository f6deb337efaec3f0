"""Tracks the anti-entropy exchanges that this node has completed since a keyspace's n, r or w began
to change, or since it was promoted to an earlier position of a preference list.

Meanwhile the node still counts towards the old quorums. Reads switch to the new settings only after
every affected node has reported that it holds all writes acknowledged under the old ones. A node
decides this by the same rule as after a data loss (kvnode.core.replica.proofs), but counts only the
exchanges that began in the current stage of the change. After a restart it starts over.

A promoted node compares with every other owner. The owner that it displaces may hold the only copy
of a write, and deletes its data without a handover.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from kvnode.core.keys import Partition
from kvnode.core.ring.counting import sources_to_catch_up
from kvnode.core.ring.quorums import are_met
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
    if has_enough_proven(topology, number, partition, keyspace, [*filter(compared.get, compared)]):
        return True
    # Otherwise require an exchange with all other owners. While the new replicas are still being
    # filled, the current owners suffice, because every acknowledged write is on enough of them.
    transfer = topology.transfer(partition)
    is_handed_over = transfer is not None and transfer.stage is TransferStage.HANDING_OVER
    n = keyspace.n if keyspace.stage is TransferStage.FILLING else keyspace.copies
    required = (topology.holders if is_handed_over else topology.current_replicas)(partition, n)
    # An expelled owner will return empty, so waiting for it would recover nothing.
    return all(node in compared for node in topology.active(required) if node != number)


def has_enough_proven(
    topology: Topology,
    number: int,
    partition: Partition,
    keyspace: Keyspace,
    peers: Collection[int],
) -> bool:
    """Return whether these proven peers of a node together hold every acknowledged write."""
    current = topology.current_replicas(partition, keyspace.n)
    needed = len(topology.owner_numbers[partition][: keyspace.n]) - keyspace.w + 1
    proven = [node for node in current if node in peers]
    return len(proven) >= max(1, needed) and are_met(
        sources_to_catch_up(topology, keyspace, current, number), proven
    )


def without_promotions(
    compared: Mapping[Partition, dict[int, bool]], before: Topology, now: Topology
) -> dict[Partition, dict[int, bool]]:
    """Return the completed exchanges that still count towards a proof in the topology `now`.

    An exchange with an owner from before the end of its promotion says nothing about the keyspaces
    that the owner has gained.
    """
    return {at: peers for at, peers in compared.items() if before.promoted(at) == now.promoted(at)}


class Comparisons:
    """The partitions for which this node must still run anti-entropy before a change of a
    keyspace's n, r or w, or its own promotion, can take effect. The two never run at the same time.
    """

    __slots__ = ("_compared", "_filling", "_left", "_number", "_since", "_topology")

    def __init__(self, number: int, topology: Topology) -> None:
        self._number = number
        self._since: dict[Partition, int] = {}
        """For each affected partition, the epoch in which the change or promotion began."""
        self._left: dict[Partition, None] = {}
        self._compared: dict[Partition, dict[int, bool]] = {}
        self._filling: tuple[Keyspace, ...] = ()
        self.follow(topology)

    @property
    def left(self) -> tuple[Partition, ...]:
        """The partitions for which anti-entropy with other replicas is still required."""
        return tuple(self._left)

    @property
    def is_paused(self) -> bool:
        """Whether a pause holds the comparisons back. A promotion continues, like any transfer."""
        return self._topology.is_paused and bool(self._filling)

    def since(self, partition: Partition) -> int:
        """Return the epoch that an exchange which begins now must pass to `on_complete`.

        The result is 0 if nothing waits for the exchange.
        """
        return 0 if self.is_paused or self.is_done(partition) else self._since[partition]

    def is_done(self, partition: Partition) -> bool:
        """Return whether this node has completed anti-entropy for a partition with enough
        replicas.
        """
        return partition not in self._left

    def is_pending_replica(self, partition: Partition) -> bool:
        """Return whether a raised n or a promotion makes this node a new replica of some keyspace
        in the partition, and the node has not received that keyspace's data yet.
        """
        current = self._topology.owner_numbers[partition]
        return partition in self._left and (
            not self._filling
            or any(self._number in current[each.n : each.copies] for each in self._filling)
        )

    def follow(self, topology: Topology) -> None:
        """Apply a new topology."""
        self._topology = topology
        self._filling = tuple(k for k in topology.altering if k.stage is TransferStage.FILLING)
        if self._filling:
            epoch = max(keyspace.since for keyspace in self._filling)
            since = {Partition(each): epoch for each in topology.partitions_of(self._number)}
        else:
            since = {
                Partition(each.partition): each.since
                for each in topology.transfers
                if self._number in topology.promoted(each.partition)
            }
        same = {each for each, epoch in since.items() if self._since.get(each) == epoch}
        self._left = {each: None for each in since if each in self._left or each not in same}
        self._compared = {each: peers for each, peers in self._compared.items() if each in same}
        self._since = since
        for partition in self.left:
            self._finish_if_complete(partition)

    def on_complete(
        self, partition: Partition, peer: int, *, since: int, is_peer_proven: bool
    ) -> None:
        """Record a completed anti-entropy exchange with a peer.

        `since` is the result of that method when the exchange began. If the epoch has changed, the
        exchange does not count.
        """
        if partition in self._left and since == self._since[partition]:
            self._compared.setdefault(partition, {})[peer] = is_peer_proven
            self._finish_if_complete(partition)

    def _finish_if_complete(self, partition: Partition) -> None:
        if self._is_complete(partition, self._compared.get(partition, {})):
            del self._left[partition]
            self._compared.pop(partition, None)

    def _is_complete(self, partition: Partition, compared: Mapping[int, bool]) -> bool:
        topology = self._topology
        if not self._filling:
            owners = topology.current_replicas(partition, topology.replicas)
            return all(node in compared for node in owners if node != self._number)
        sides = (topology, self._number, partition)
        return all(has_compared_enough(*sides, keyspace, compared) for keyspace in self._filling)
