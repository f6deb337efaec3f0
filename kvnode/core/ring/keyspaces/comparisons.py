"""What this node has compared since a keyspace began to get other numbers.

It counts where it did before. But reads go by the new numbers only once whoever has to has told
that it has all that was acknowledged by the old ones
(kvnode.core.ring.keyspaces.replication_change): by the rule that ends a doubt, too
(kvnode.core.replica.proofs), from exchanges that began in this stage.

Law: after a restart it compares anew. Tests: tests/unit/core/ring/keyspaces/test_comparisons.py.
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
    """Say whether a node has all of a keyspace that it ought to, by whom it has been compared with:
    `heard` says of each whether it was proven."""
    if number not in topology.holders(partition, keyspace.copies):
        return True
    row = topology.row(partition, keyspace.n)
    needed = len(topology.owner_numbers[partition][: keyspace.n]) - keyspace.w + 1
    if sum(heard.get(node, False) for node in row) >= max(1, needed):
        return True
    # What is acknowledged while it fills is at enough of those that are read.
    transfer = topology.transfer(partition)
    is_handed_over = transfer is not None and transfer.stage is TransferStage.HANDING_OVER
    n = keyspace.n if keyspace.stage is TransferStage.FILLING else keyspace.copies
    everyone = (topology.holders if is_handed_over else topology.row)(partition, n)
    return all(node in heard for node in everyone if node != number)


class Comparisons:
    """Those of one node."""

    __slots__ = ("_filling", "_heard", "_left", "_number", "_topology", "since")

    def __init__(self, number: int, topology: Topology) -> None:
        self._number = number
        self.since = 0
        """The epoch in which those began that count; an exchange notes it as it begins."""
        self._left: dict[Partition, None] = {}
        self._heard: dict[Partition, dict[int, bool]] = {}
        self._filling: tuple[Keyspace, ...] = ()
        self.follow(topology)

    @property
    def left(self) -> tuple[Partition, ...]:
        """The partitions that are to be compared yet."""
        return tuple(self._left)

    def is_done(self, partition: Partition) -> bool:
        """Say whether enough was compared of a partition."""
        return partition not in self._left

    def is_new_to(self, partition: Partition) -> bool:
        """Say whether this node gets to own a keyspace in a partition, and has yet to get it."""
        row = self._topology.owner_numbers[partition]
        return partition in self._left and any(
            self._number in row[keyspace.n : keyspace.copies] for keyspace in self._filling
        )

    def follow(self, topology: Topology) -> None:
        """Another topology is in force."""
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
        """An exchange is complete that began when `since` was this."""
        if since == self.since and partition in self._left:
            self._heard.setdefault(partition, {})[peer] = is_peer_proven
            self._look(partition)

    def _look(self, partition: Partition) -> None:
        heard = self._heard.get(partition, {})
        sides = (self._topology, self._number, partition)
        if all(has_heard_enough(*sides, keyspace, heard) for keyspace in self._filling):
            del self._left[partition]
            self._heard.pop(partition, None)
