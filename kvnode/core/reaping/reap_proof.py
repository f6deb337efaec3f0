"""What a key's owners have said of their floors, and what of it keeps a record from being reaped.

A record of which nothing but absence is left may go once the floors of all owners, proven and as
said since they are the owners, cover its whole context: then none of them takes anything back that
it covers. While a partition moves, those of both its rows are its owners.

Laws: what a floor does not cover stays; an owner that is lost has said nothing; a later word takes
back an earlier one.
Tests: tests/unit/core/reaping/test_reap_proof.py, tests/unit/core/reaping/test_reaper.py.
Left out: asking them, and what is done then (kvnode.core.reaping.reaper).
"""

from __future__ import annotations

from collections.abc import Set
from typing import NamedTuple

from kvnode.core.antientropy.exchange import SharedRanges
from kvnode.core.antientropy.responder import Holdings, PeerClocks
from kvnode.core.keys import Partition, StorageKey, keyspace_of
from kvnode.core.messages import NodeNumber
from kvnode.core.replica.node_clock import BadClockReport, ClockReport, MissingDots
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import Record


class ReapBlocker(NamedTuple):
    """Why one owner keeps a record from being reaped."""

    node: NodeNumber
    is_heard: bool
    """It has reported its floors, since the partition has these owners."""
    is_proven: bool
    lacks: tuple[MissingDots, ...]
    """What its floors do not cover of the record's context."""


class ReapProof:
    """What one node knows of the owners of its partitions, itself among them."""

    __slots__ = ("_heard", "_holdings", "_replica", "_seen")

    def __init__(self, replica: Replica, holdings: Holdings) -> None:
        self._replica = replica
        self._holdings = holdings
        self._heard: dict[tuple[NodeNumber, Partition], PeerClocks] = {}
        self._seen: dict[bytes, ClockReport] = {}
        """Reports as they were read, until whoever asks much of them clears it."""

    def on_peer_floors(self, peer: NodeNumber, view: SharedRanges, heard: PeerClocks) -> None:
        """A peer's floors were said to be these. They only rise, in one life of its store: a report
        that is not proven takes back what was said before."""
        self._heard[peer, view.partition] = heard

    def on_down(self, peer: NodeNumber) -> None:
        """A peer is lost: what it had said counts no more. It may come back without its store, and
        says so only when it is asked."""
        for name in [name for name in self._heard if name[0] == peer]:
            del self._heard[name]

    def _forget(self, partitions: Set[Partition]) -> None:
        """These have other owners: all must say anew."""
        for name in [name for name in self._heard if name[1] in partitions]:
            del self._heard[name]

    def obstacles(self, key: StorageKey, record: Record) -> list[ReapBlocker]:
        """Return why a record is not reaped, but for versions that are alive: for each owner that
        is in the way, what it lacks."""
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key))
        partition = self._holdings.trees.partition_of(key)
        if keyspace is None:
            return []
        found = []
        for node in topology.holders(partition, keyspace.copies):
            obstacle = self._obstacle(node, partition, record)
            if obstacle is not None:
                found.append(obstacle)
        return found

    def _obstacle(
        self, node: NodeNumber, partition: Partition, record: Record
    ) -> ReapBlocker | None:
        if node == self._replica.number:
            lacks = self._holdings.floors.lacks(partition, record.context)
        elif (node, partition) not in self._heard:
            return ReapBlocker(node, is_heard=False, is_proven=False, lacks=())
        else:
            lacks = self._seen_by(node, partition).lacks(record.context)
        is_proven = self._is_proven(node, partition)
        return ReapBlocker(node, True, is_proven, tuple(lacks)) if lacks or not is_proven else None

    def _is_proven(self, node: NodeNumber, partition: Partition) -> bool:
        """Say whether an owner's floors are known, and it has all that they speak of."""
        if node == self._replica.number:
            return self._holdings.proving.is_proven(partition)
        heard = self._heard.get((node, partition))
        return heard is not None and heard.is_proven

    def _seen_by(self, node: NodeNumber, partition: Partition) -> ClockReport:
        """Return what another owner has seen. Costs O(actors), once for each report."""
        report = self._heard[node, partition].report
        seen = self._seen.get(report)
        if seen is None:
            try:
                seen = ClockReport.decode(report)
            except BadClockReport:
                seen = ClockReport({}, {})  # covers nothing
            self._seen[report] = seen
        return seen

    def _is_any_heard(self, partition: Partition) -> bool:
        """Say whether enough is known of the others for anything to go."""
        topology = self._replica.topology
        least_n = min(keyspace.copies for keyspace in topology.keyspaces)
        owners = topology.holders(partition, least_n)
        return all(self._is_proven(node, partition) for node in owners)

    def _silent_owner(self, partition: Partition) -> NodeNumber:
        topology = self._replica.topology
        owners = topology.holders(partition, topology.replicas)
        silent = (node for node in owners if not self._is_proven(node, partition))
        return next(silent, self._replica.number)

    def _is_met(self, partition: Partition, need: tuple[NodeNumber, int], counter: int) -> bool:
        """Say whether what something has waited for has come."""
        node, actor = need
        if not actor or not self._is_proven(node, partition):
            return self._is_proven(node, partition)
        if node == self._replica.number:
            return self._holdings.floors.floor(partition, actor) >= counter
        return self._seen_by(node, partition).floors.get(actor, 0) >= counter

    def _is_owner(self, key: StorageKey) -> bool:
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key))
        partition = self._holdings.trees.partition_of(key)
        owners = () if keyspace is None else topology.holders(partition, keyspace.copies)
        return self._replica.number in owners
