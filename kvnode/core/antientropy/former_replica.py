"""Former owners: what a node holds of partitions that are others' goes once those have it.

A copy that is needed no more may still be the only one of something: of what stand-ins keep for an
owner that is away. So it is compared, as a guest's, with the owners that reads ask, once they move
no more. They take what it has and they lack, and neither takes over the other's floors. As soon as
enough of them have all of it, it goes, in one batch.

    held, and not owned --compared with w owners of each keyspace, nothing changed since--> gone

Laws: a copy goes only after comparisons that began when others had become the owners; until then
its node says that it keeps something for them, as of hints.
Tests: tests/unit/core/antientropy/test_former_replica.py; as whole clusters:
tests/sim/test_moving.py.
Left out: the comparison (kvnode.core.antientropy.exchange), how a copy goes
(kvnode.core.keyspace_cleanup).
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.antientropy.responder import Holdings
from kvnode.core.keys import Partition
from kvnode.core.messages import Instant, NodeNumber
from kvnode.core.ring.topology import Topology

_LOOK_US = 10_000_000
"""Between two looks for what came after a copy had gone: from who had not heard of that yet."""


class FormerReplica:
    """The copies of one node that others are to have instead."""

    __slots__ = ("_copies", "_gone", "_holdings", "_looks_at", "_topology", "give_up")

    def __init__(self, holdings: Holdings) -> None:
        self._holdings = holdings
        self.give_up: Callable[[Partition], None] = lambda _: None
        """Has all go that is held of a partition."""
        self._copies: dict[Partition, dict[NodeNumber, int]] = {}
        """partition -> owners that had all of it -> the root of what that was."""
        self._gone: dict[Partition, None] = {}
        """Given up, and not looked at since."""
        self._looks_at = Instant(0)
        self._topology: Topology | None = None
        """In force at the last look."""

    @property
    def keeps_any(self) -> bool:
        """Whether there may be something here that its owners lack."""
        return bool(self._copies) or self._topology is not self._holdings.topology()

    @property
    def holds_unread(self) -> bool:
        """Whether there may be something here that reads do not ask for: also while copies move,
        when they ask one of two rows."""
        topology = self._holdings.topology()
        return self.keeps_any or bool(topology.transfers or topology.altering)

    def keeps_for(self, owner: NodeNumber) -> bool:
        """Say whether there may be something here that this owner lacks, or knows as superseded: as
        in a copy that is in doubt."""
        topology = self._holdings.topology()
        doubtful = (*self._copies, *self._holdings.proving.unproven)
        return self._topology is not topology or any(
            owner in topology.holders(partition, topology.replicas) for partition in doubtful
        )

    def look_again(self, now: Instant) -> None:
        """Look, if the last time is long ago."""
        if now >= self._looks_at:
            self.look(now)

    def look(self, now: Instant) -> None:
        """See what is held and not owned. Costs O(partitions)."""
        self._looks_at = Instant(now + _LOOK_US)
        topology, owned = self._holdings.topology(), frozenset(self._holdings.proving.owned())
        if topology.is_planned:
            return
        self._topology = topology
        others = (Partition(each) for each in range(topology.partitions) if each not in owned)
        copies = [partition for partition in others if self._is_held(partition)]
        self._copies = {partition: self._copies.get(partition, {}) for partition in copies}
        for partition in [each for each in copies if self._is_empty(each)]:
            self._end(partition)  # only what was seen is left

    def wanted(self, owner: NodeNumber) -> list[Partition]:
        """Return what is to be compared with an owner."""
        topology = self._holdings.topology()
        return [
            partition
            for partition, heard in self._copies.items()
            if heard.get(owner) != self.root(partition) != 0
            and topology.transfer(partition) is None
            and owner in topology.row(partition, topology.replicas)
        ]

    def root(self, partition: Partition) -> int:
        """Return what stands for all that is held of a partition."""
        return self._holdings.trees.root(partition, 0)

    def on_complete(self, partition: Partition, owner: NodeNumber, root: int) -> None:
        """An owner has all that was held when this was its root."""
        heard = self._copies.get(partition)
        if heard is None:
            return
        heard[owner] = root
        if self._is_known(partition, heard):
            self._end(partition)

    def _end(self, partition: Partition) -> None:
        del self._copies[partition]
        self._gone[partition] = None
        self.give_up(partition)

    def _is_held(self, partition: Partition) -> bool:
        if self._holdings.trees.is_known(partition):
            self._gone.pop(partition, None)
            return self.root(partition) != 0 or self._holdings.floors.knows(partition)
        return partition not in self._gone

    def _is_empty(self, partition: Partition) -> bool:
        return self._holdings.trees.is_known(partition) and not self.root(partition)

    def _is_known(self, partition: Partition, heard: dict[NodeNumber, int]) -> bool:
        """Say whether each keyspace has as many owners with all of it as a write needs."""
        topology, root = self._holdings.topology(), self.root(partition)
        for keyspace in topology.keyspaces:
            row = topology.row(partition, keyspace.n)
            have = sum(heard.get(owner) == root for owner in row)
            if have < min(keyspace.w, len(row)):
                return False
        return self._holdings.trees.is_known(partition)
