"""Decides when all writes that preceded a moment have reached all their replicas.

The replicas of a busy cluster are never all equal at once, so the evidence is collected over
several polls, in two steps:

1. The hints that existed at the first poll are delivered. Every earlier write is then on a replica.
2. After that, each pair of a partition's replicas reports equal Merkle roots in some poll, or
   completes an anti-entropy comparison. Each then has all writes that the other had.

Invariants:
- Each node's times are compared only with its own.
- All evidence is discarded when a node restarts, because it may have come back with less data.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import combinations, product

from kvclient._admin.convergence import Convergence, Difference, outstanding, replica_groups
from kvclient._routing.router import Topology
from kvproto import kv_pb2 as pb

_Responses = Mapping[str, pb.Convergence]


class WriteBarrier:
    """Reduces the reports of successive polls to the work that the earlier writes still need."""

    def __init__(self) -> None:
        self._first: dict[str, pb.Convergence] = {}
        """The first response of each node's current process."""
        self._delivered_us: dict[str, int] = {}
        """Each node's time when step 2 began. It is empty during step 1."""
        self._is_clear = False
        """Whether the previous poll has found the earlier hints gone on all nodes."""
        self._equal: set[tuple[int, int, frozenset[str]]] = set()
        """The partition, the n and the two replicas of each pair that has had equal roots."""

    def outstanding(
        self, topology: Topology, answers: Mapping[str, pb.Convergence | None]
    ) -> Convergence:
        """Take the responses of the next poll, and return what the earlier writes still need."""
        found = outstanding(topology, answers)
        responses = {node: each for node, each in answers.items() if each is not None}
        for node, response in responses.items():
            if node not in self._first or self._first[node].incarnation != response.incarnation:
                self._first[node], self._delivered_us, self._equal = response, {}, set()
                self._is_clear = False
        found = replace(found, hints=self._earlier_hints(responses))
        if not self._delivered_us:
            # One node may have responded before another delivered its last hint, so step 2 begins
            # only with the poll after the one that has found the hints gone.
            was_clear, self._is_clear = self._is_clear, not (found.hints or found.silent)
            if not (was_clear and self._is_clear):
                return found
            self._delivered_us = {node: each.now_us for node, each in responses.items()}
        if found.epochs:
            return found
        for partition, n, groups in replica_groups(topology, responses):
            for nodes in groups.values():
                self._equal.update((partition, n, frozenset(x)) for x in combinations(nodes, 2))
        compared = self._compared(topology, responses)
        left = (each for each in found.differing if not self._is_explained(each, compared))
        return replace(found, differing=tuple(left))

    def _earlier_hints(self, responses: _Responses) -> dict[str, dict[str, int]]:
        """Return the numbers of pending hints, wherever one may be as old as the first poll."""
        hints: dict[str, dict[str, int]] = {}
        for node, response in responses.items():
            newest_ms = {each.owner: each.newest_ms for each in self._first[node].hints}
            for each in response.hints:
                if each.pending and each.oldest_ms <= newest_ms.get(each.owner, 0):
                    hints.setdefault(node, {})[each.owner] = each.pending
        return hints

    def _compared(
        self, topology: Topology, responses: _Responses
    ) -> set[tuple[int, frozenset[str]]]:
        """Return the partition and the replicas of each complete comparison of step 2."""
        names = {member.number: member.id for member in topology.members}
        return {
            (each.partition, frozenset((node, names.get(each.peer, ""))))
            for node, response in responses.items()
            for each in response.comparisons
            if each.began_us > self._delivered_us[node]
        }

    def _is_explained(
        self, difference: Difference, compared: set[tuple[int, frozenset[str]]]
    ) -> bool:
        """Return whether only later writes can have caused a difference."""
        partition, n = difference.partition, difference.n
        return len(difference.parties) > 1 and all(
            (partition, n, pair) in self._equal or (partition, pair) in compared
            for groups in combinations(difference.parties, 2)
            for pair in map(frozenset, product(*groups))
        )
