"""Hands over and then drops the partitions that this node no longer owns.

A former owner may hold the only copy of a write, for example while fallback nodes keep hints for an
owner that is down. Once the partition has stopped moving, this node therefore runs a one-way
anti-entropy exchange (as a *guest*) with each current owner, and sends the records that the owner
lacks. When w owners of every keyspace have all the records, the local copy is dropped in one batch
(kvnode.core.jobs.keyspace_cleanup).

Only exchanges that began after the ownership change count. Until the copy is dropped, this node
reports that it may hold data that the owners lack, just as a node with undelivered hints does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from kvnode.core.jobs.antientropy.exchange import position_of
from kvnode.core.jobs.antientropy.responder import Holdings
from kvnode.core.keys import Partition
from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.replica.hash_trees import HashTrees
from kvnode.core.ring.counting import holders_before_drop
from kvnode.core.ring.quorums import are_met
from kvnode.core.ring.topology import Topology

_SEARCH_US = 10_000_000
"""Microseconds between checks for records in partitions that this node does not own. Nodes with an
outdated topology can still write such records.
"""


def displaced(
    topology: Topology, trees: HashTrees, number: NodeNumber, among: Iterable[int]
) -> Iterator[Partition]:
    """Yield the partitions that a node owns, but in which it may hold records of a keyspace whose n
    does not reach the node's position. kvnode.core.jobs.keyspace_cleanup removes such records.

    A transfer can move an owner down its preference list, and a node can regain a partition at a
    later position before its old data was dropped. The topology does not show either afterwards,
    but the hash trees do, because each n has its own tree.
    """
    least_n = min(keyspace.n for keyspace in topology.keyspaces)
    for partition in map(Partition, among):
        position = position_of(topology, number, partition)
        if position is None or position < least_n:
            continue
        is_known = trees.is_known(partition)
        if not is_known or trees.root(partition, position + 1) != trees.root(partition, 0):
            yield partition


class FormerReplica:
    """Tracks the partitions that this node stores but no longer owns."""

    def __init__(self, holdings: Holdings, give_up: Callable[[Partition], None]) -> None:
        """`give_up` is called to drop all local data of a partition."""
        self._holdings = holdings
        self.give_up = give_up
        self._copies: dict[Partition, dict[NodeNumber, int]] = {}
        """For each partition that this node no longer owns: the current owners that have received
        all local records of the partition, each with this node's Merkle root hash at the time.
        """
        self._displaced: list[Partition] = []
        """The result of `displaced` at the latest search."""
        self._gone: dict[Partition, None] = {}
        """Partitions whose local data was dropped. They are remembered until their hash trees are
        valid again, so that `search` does not mistake them for stored partitions.
        """
        self._searches_at = Instant(0)
        self._topology: Topology | None = None
        """The topology that was current when `search` last checked the stored partitions."""

    @property
    def keeps_any(self) -> bool:
        """Whether this node may hold records that their current owners lack."""
        return bool(self._copies) or self._topology is not self._holdings.topology()

    @property
    def holds_unread(self) -> bool:
        """Whether this node may hold records that a quorum read would not find.

        A former owner may hold such records. So may any node during rebalancing, when a partition
        has an old and a new preference list and reads use only one of the two.
        """
        topology = self._holdings.topology()
        return self.keeps_any or bool(topology.transfers or topology.altering)

    def keeps_for(self, owner: NodeNumber) -> bool:
        """Return whether this node may hold records that `owner` lacks or has already superseded.

        Such records can exist in partitions that this node no longer owns, owns for fewer keyspaces
        than before, or is still catching up on (unproven).
        """
        topology = self._holdings.topology()
        partly_owned = self._find_displaced(self._displaced)
        doubtful = (*self._copies, *partly_owned, *self._holdings.proofs.unproven)
        return self._topology is not topology or any(
            owner in topology.holders(partition, topology.replicas) for partition in doubtful
        )

    def search_if_due(self, now: Instant) -> None:
        """Search again for stored partitions that this node does not own, if that is due.

        It is due after an interval, and as soon as another job has emptied such a partition. An
        empty partition has nothing to hand over, so only a search removes its node clock.
        """
        if now >= self._searches_at or any(map(self._is_empty, self._copies)):
            self.search(now)

    def search(self, now: Instant) -> None:
        """Find the partitions that are stored here but not owned. Costs O(partitions)."""
        self._searches_at = Instant(now + _SEARCH_US)
        topology, owned = self._holdings.topology(), frozenset(self._holdings.proofs.owned())
        if topology.is_planned:
            return
        self._topology = topology
        self._displaced = self._find_displaced(sorted(owned))
        others = (Partition(each) for each in range(topology.partitions) if each not in owned)
        copies = [partition for partition in others if self._is_held(partition)]
        self._copies = {partition: self._copies.get(partition, {}) for partition in copies}
        for partition in copies:
            if self._is_empty(partition):
                self._end(partition)  # Only the partition's node clock remains to be dropped.
            elif self._is_known(partition, self._copies[partition]):
                # The owners or the quorums have changed. Only a new exchange can end the handover.
                self._copies[partition] = {}

    def wanted(self, owner: NodeNumber) -> list[Partition]:
        """Return the formerly owned partitions whose records this node has yet to hand over to
        `owner`.
        """
        topology = self._holdings.topology()
        return [
            partition
            for partition, confirmed in self._copies.items()
            if confirmed.get(owner) != self.root(partition) != 0
            and topology.transfer(partition) is None
            and owner in topology.current_replicas(partition, topology.replicas)
        ]

    def root(self, partition: Partition) -> int:
        """Return the root hash of all local records of a partition."""
        return self._holdings.trees.root(partition, 0)

    def on_complete(self, partition: Partition, owner: NodeNumber, root: int) -> None:
        """Record that `owner` has received all the records of a partition that this node held when
        its Merkle root hash was `root`.
        """
        confirmed = self._copies.get(partition)
        if confirmed is None:
            return
        confirmed[owner] = root
        if self._is_known(partition, confirmed):
            self._end(partition)

    def _find_displaced(self, among: Iterable[int]) -> list[Partition]:
        holdings = self._holdings
        return [*displaced(holdings.topology(), holdings.trees, holdings.number, among)]

    def _end(self, partition: Partition) -> None:
        del self._copies[partition]
        self._gone[partition] = None
        self.give_up(partition)

    def _is_held(self, partition: Partition) -> bool:
        if self._holdings.trees.is_known(partition):
            self._gone.pop(partition, None)
            return self.root(partition) != 0 or self._holdings.node_clock.knows(partition)
        return partition not in self._gone

    def _is_empty(self, partition: Partition) -> bool:
        return self._holdings.trees.is_known(partition) and not self.root(partition)

    def _is_known(self, partition: Partition, confirmed: dict[NodeNumber, int]) -> bool:
        """Return whether, in every keyspace, at least w owners have all the local records,
        including a majority in this node's region.
        """
        topology, root = self._holdings.topology(), self.root(partition)
        for keyspace in topology.keyspaces:
            row = topology.current_replicas(partition, keyspace.n)
            have = [owner for owner in row if confirmed.get(owner) == root]
            regional = holders_before_drop(topology, row, self._holdings.number)
            if len(have) < min(keyspace.w, len(row)) or not are_met(regional, have):
                return False
        return self._holdings.trees.is_known(partition)
