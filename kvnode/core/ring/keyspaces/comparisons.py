"""Tracks the exchanges that this node has completed since a keyspace's n, r or w began to change.

The node still counts towards the old quorums. Reads switch to the new settings only after every
affected node has reported that it holds all writes acknowledged under the old ones. The rule for
that is the same as for proving a partition (kvnode.core.replica.proofs), applied to exchanges that
began in the current stage. After a restart the node compares again.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvnode.core.keys import Partition
from kvnode.core.ring.topology import Keyspace, Topology, TransferStage


def has_heard_enough(
    topology: Topology,
    number: int,
    partition: Partition,
    keyspace: Keyspace,
    heard: Mapping[int, bool],
) -> bool:
    """Return whether a node's completed anti-entropy exchanges guarantee that it has all
    acknowledged writes of a keyspace in a partition.

    `heard` maps each peer with a completed exchange to whether that peer had itself caught up (was
    proven).
    """
    if number not in topology.holders(partition, keyspace.copies):
        return True
    row = topology.row(partition, keyspace.n)
    needed = len(topology.owner_numbers[partition][: keyspace.n]) - keyspace.w + 1
    if sum(heard.get(node, False) for node in row) >= max(1, needed):
        return True
    # Otherwise require an exchange with all other owners. While the new replicas are still being
    # filled, the current owners suffice, because every acknowledged write is on enough of them.
    transfer = topology.transfer(partition)
    is_handed_over = transfer is not None and transfer.stage is TransferStage.HANDING_OVER
    n = keyspace.n if keyspace.stage is TransferStage.FILLING else keyspace.copies
    everyone = (topology.holders if is_handed_over else topology.row)(partition, n)
    return all(node in heard for node in everyone if node != number)


class Comparisons:
    """The partitions that this node must still compare for the keyspace changes in progress."""

    __slots__ = ("_filling", "_heard", "_left", "_number", "_topology", "since")

    def __init__(self, number: int, topology: Topology) -> None:
        self._number = number
        self.since = 0
        """The epoch in which the pending change of n, r or w began, or 0. An anti-entropy exchange
        records it at its start, and counts only if it is unchanged at the end.
        """
        self._left: dict[Partition, None] = {}
        self._heard: dict[Partition, dict[int, bool]] = {}
        self._filling: tuple[Keyspace, ...] = ()
        self.follow(topology)

    @property
    def left(self) -> tuple[Partition, ...]:
        """The partitions that still need comparing."""
        return tuple(self._left)

    def is_done(self, partition: Partition) -> bool:
        """Return whether a partition has been compared with enough owners."""
        return partition not in self._left

    def is_new_to(self, partition: Partition) -> bool:
        """Return whether a raised n makes this node a new replica of some keyspace in the
        partition, and the node has not received that keyspace's data yet.
        """
        row = self._topology.owner_numbers[partition]
        return partition in self._left and any(
            self._number in row[keyspace.n : keyspace.copies] for keyspace in self._filling
        )

    def follow(self, topology: Topology) -> None:
        """Apply a new topology."""
        self._topology = topology
        self._filling = tuple(k for k in topology.altering if k.stage is TransferStage.FILLING)
        since = max((keyspace.since for keyspace in self._filling), default=0)
        if since != self.since:
            self.since, self._heard = since, {}
            owned = topology.partitions_of(self._number) if since else ()
            self._left = {Partition(partition): None for partition in owned}
        for partition in self.left:
            self._look(partition)

    def on_complete(
        self, partition: Partition, peer: int, *, since: int, is_peer_proven: bool
    ) -> None:
        """Record a completed anti-entropy exchange with a peer.

        `since` is the value of `self.since` when the exchange began. If that has changed, the
        exchange does not count.
        """
        if since == self.since and partition in self._left:
            self._heard.setdefault(partition, {})[peer] = is_peer_proven
            self._look(partition)

    def _look(self, partition: Partition) -> None:
        heard = self._heard.get(partition, {})
        sides = (self._topology, self._number, partition)
        if all(has_heard_enough(*sides, keyspace, heard) for keyspace in self._filling):
            del self._left[partition]
            self._heard.pop(partition, None)
