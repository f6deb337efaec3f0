"""Tracks the owners' node clocks, to prove that a record is safe to purge (reap).

A node clock summarizes the writes that a node has seen in a partition. A record that contains only
tombstones and expired values may be removed once the node clocks of all its owners cover the
record's whole causal context. No owner would then accept a version that the record supersedes. A
clock counts only if its owner has caught up (is proven), and only if it was reported since the last
change of owners. While a partition moves, both its old and its new replicas count as owners.
An expelled member does not (kvnode.core.jobs.rebalance.expulsion).

A node clock does not cover the proposal of a conditional write that reached only a few nodes and
failed. A record that holds a proposal therefore also waits until every owner has closed the ballots
below it (kvnode.core.jobs.antientropy.closing). The owners then reject such a proposal.

A later report replaces an earlier one, and the report of an owner that has gone down is discarded.
"""

from __future__ import annotations

from collections.abc import Set
from typing import NamedTuple

from kvnode.core.jobs.antientropy.responder import Holdings, PeerClocks
from kvnode.core.keys import Partition, StorageKey, keyspace_of
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.node_clock import BadClockReport, ClockReport, MissingDots
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.paxos_note import NO_BALLOT, Ballot, ballot_of


class ReapBlocker(NamedTuple):
    """The reason why one owner prevents a tombstone or expired record from being purged
    (reaped).
    """

    node: NodeNumber
    has_reported: bool
    """Whether the owner has reported its node clock since the partition's owners last changed."""
    is_proven: bool
    lacks: tuple[MissingDots, ...]
    """The writes in the record's causal context that this owner has not seen, according to its node
    clock.
    """
    unclosed: Ballot | None = None
    """The ballot of the record's conditional write, if the owner's `closed` has not reached it."""


class ReapProof:
    """Decides whether a tombstone is safe to purge (reap), using each owner's node clock (its
    summary of the writes it has seen).
    """

    __slots__ = ("_holdings", "_replica", "_reports", "_seen")

    def __init__(self, replica: Replica, holdings: Holdings) -> None:
        self._replica = replica
        self._holdings = holdings
        self._reports: dict[tuple[NodeNumber, Partition], PeerClocks] = {}
        self._seen: dict[bytes, ClockReport] = {}
        """A cache of decoded node clocks, keyed by their encoded form."""

    def on_report(self, peer: NodeNumber, partition: Partition, clocks: PeerClocks) -> None:
        """Store a peer's node clock (its summary of seen writes) for a partition, replacing the
        previous one.
        """
        self._reports[peer, partition] = clocks

    def on_down(self, peer: NodeNumber) -> None:
        """Discard the node clocks of a peer that has gone down, because the peer may return with an
        empty store.
        """
        for name in [name for name in self._reports if name[0] == peer]:
            del self._reports[name]

    def forget(self, partitions: Set[Partition]) -> None:
        """Discard the reported node clocks for partitions whose owners have changed."""
        for name in [name for name in self._reports if name[1] in partitions]:
            del self._reports[name]

    def clear_cache(self) -> None:
        """Clear the cache of decoded node clocks, to bound its memory use."""
        self._seen.clear()

    def obstacles(self, key: StorageKey, record: Record) -> list[ReapBlocker]:
        """Return the owners that prevent a tombstone from being purged (reaped), each with the
        writes that it has not seen yet.
        """
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key))
        partition = self._holdings.trees.partition_of(key)
        if keyspace is None:
            return []
        found = []
        for node in topology.active(topology.holders(partition, keyspace.copies)):
            obstacle = self._obstacle(node, partition, record)
            if obstacle is not None:
                found.append(obstacle)
        return found

    def _obstacle(
        self, node: NodeNumber, partition: Partition, record: Record
    ) -> ReapBlocker | None:
        if node == self._replica.number:
            lacks = self._holdings.node_clock.lacks(partition, record.context)
        elif (node, partition) not in self._reports:
            return ReapBlocker(node, has_reported=False, is_proven=False, lacks=())
        else:
            lacks = self._seen_by(node, partition).lacks(record.context)
        is_proven = self._is_proven(node, partition)
        ballot = max(map(ballot_of, record.versions), default=NO_BALLOT)
        unclosed = None if self.has_closed(node, partition, ballot) else ballot
        if is_proven and not lacks and unclosed is None:
            return None
        return ReapBlocker(node, True, is_proven, tuple(lacks), unclosed)

    def has_closed(self, node: NodeNumber, partition: Partition, ballot: Ballot) -> bool:
        """Return whether an owner's `closed` is known to have reached a ballot."""
        if node == self._replica.number:
            return self._replica.marks.of(partition).closed >= ballot
        clocks = self._reports.get((node, partition))
        return (NO_BALLOT if clocks is None else clocks.paxos.marks.closed) >= ballot

    def _is_proven(self, node: NodeNumber, partition: Partition) -> bool:
        """Return whether an owner has reported its node clock and has caught up (is proven)."""
        if node == self._replica.number:
            return self._holdings.proofs.is_proven(partition)
        clocks = self._reports.get((node, partition))
        return clocks is not None and clocks.is_proven

    def _seen_by(self, node: NodeNumber, partition: Partition) -> ClockReport:
        """Return another owner's decoded node clock. Each report is decoded once."""
        report = self._reports[node, partition].report
        seen = self._seen.get(report)
        if seen is None:
            try:
                seen = ClockReport.decode(report)
            except BadClockReport:
                # Treat a malformed node clock as empty, so that no tombstone is purged on its
                # evidence.
                seen = ClockReport({}, {})
            self._seen[report] = seen
        return seen

    def has_enough_reports(self, partition: Partition) -> bool:
        """Return whether enough caught-up owners have reported their node clocks that at least some
        tombstones of the partition could be purged (reaped).
        """
        topology = self._replica.topology
        least_n = min(keyspace.copies for keyspace in topology.keyspaces)
        owners = topology.active(topology.holders(partition, least_n))
        return all(self._is_proven(node, partition) for node in owners)

    def unreported_owner(self, partition: Partition) -> NodeNumber:
        """Return an owner that has not reported its node clock or has not caught up (is unproven).

        If there is no such owner, return this node.
        """
        topology = self._replica.topology
        owners = topology.active(topology.holders(partition, topology.replicas))
        unreported = (node for node in owners if not self._is_proven(node, partition))
        return next(unreported, self._replica.number)

    def is_met(self, partition: Partition, need: tuple[NodeNumber, int], counter: int) -> bool:
        """Return whether an owner has now seen enough writes to unblock the purging of a tombstone.

        `need` is (owner, actor), where the actor is the id of a writing node. The owner must have
        caught up, and must have seen that actor's writes up to `counter`. For actor 0 it only has
        to have caught up.
        """
        node, actor = need
        if not actor or not self._is_proven(node, partition):
            return self._is_proven(node, partition)
        if node == self._replica.number:
            return self._holdings.node_clock.floor(partition, actor) >= counter
        return self._seen_by(node, partition).floors.get(actor, 0) >= counter

    def is_owner(self, key: StorageKey) -> bool:
        """Return whether this node is a current or pending replica of a key."""
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key))
        partition = self._holdings.trees.partition_of(key)
        owners = () if keyspace is None else topology.holders(partition, keyspace.copies)
        return self._replica.number in owners
