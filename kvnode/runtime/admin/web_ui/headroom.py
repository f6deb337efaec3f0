"""Headroom: what becomes of the others if a node, or a rack, dies now.

A cluster whose nodes can only just do their work is one failure away from doing none. The work of
one that dies goes to those who share its partitions, in the proportion in which they do; each then
has its own load and its part of that.

Laws: loads before and after add up to the same; who is away already takes nothing.
Tests: tests/unit/runtime/admin/web_ui/test_headroom.py. Left out: disks; and that busy nodes need
less for each operation, so that there is rather more room than this says.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from kvnode.core.messages import NodeNumber
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import NOBODY

FULL = 0.8
"""What a node should not have to do for long: from here on it answers ever more slowly."""


class FailureImpact(NamedTuple):
    """What would be if some nodes died now."""

    nodes: tuple[NodeNumber, ...]
    rack: str
    """Theirs, if all of it is meant; else empty."""
    load: float
    """Of whoever has most to do then; 1 is all that a node can do. 0: nobody is left."""
    busiest: NodeNumber
    """That one; 0: nobody."""
    unread: int
    """Partitions of which too few copies would be left to read some keyspace."""


@dataclass(frozen=True, slots=True)
class ReplicaOverlap:
    """Who holds partitions together with whom. Costs O(partitions) to make, for each topology."""

    topology: Topology
    rows: Counter[tuple[NodeNumber, ...]]
    """How many partitions have these owners; in large clusters nearly all differ."""

    @classmethod
    def of(cls, topology: Topology) -> ReplicaOverlap:
        """Look at a topology."""
        rows = Counter(
            tuple(each for each in row if each != NOBODY) for row in topology.owner_numbers
        )
        return cls(topology, rows)

    def falls(self, loads: Mapping[NodeNumber, float]) -> list[FailureImpact]:
        """Return what becomes of the cluster without its busiest node, and without each rack.

        Args:
            loads: of the nodes that live.
        """
        if not loads:
            return []
        busiest = max(loads, key=lambda number: (loads[number], -number))
        racks: dict[str, list[NodeNumber]] = {}
        for member in self.topology.members:
            if member.number in loads:
                racks.setdefault(member.rack, []).append(member.number)
        falls = [self._fall((busiest,), "", loads)]
        if len(racks) > 1:
            falls += [self._fall(tuple(nodes), rack, loads) for rack, nodes in racks.items()]
        return falls

    def unread(self, living: Collection[NodeNumber]) -> int:
        """Return of how many partitions these nodes have too few copies to read some keyspace."""
        needs = {(keyspace.n, keyspace.r) for keyspace in self.topology.keyspaces}
        return sum(
            count
            for row, count in self.rows.items()
            if any(sum(node in living for node in row[:n]) < r for n, r in needs)
        )

    def _fall(
        self, dead: tuple[NodeNumber, ...], rack: str, loads: Mapping[NodeNumber, float]
    ) -> FailureImpact:
        left = {number: load for number, load in loads.items() if number not in dead}
        if not left:
            return FailureImpact(dead, rack, 0.0, 0, self.topology.partitions)
        after = dict(left)
        for gone in dead:
            shares = self._shares(gone, left)
            total = sum(shares.values())
            for number, share in shares.items():
                after[number] += loads[gone] * share / total
        busiest = max(after, key=lambda number: (after[number], -number))
        return FailureImpact(dead, rack, after[busiest], busiest, self.unread(left))

    def _shares(self, gone: NodeNumber, left: Collection[NodeNumber]) -> Mapping[NodeNumber, int]:
        """Return how many partitions each of those who are left holds together with one."""
        shares = Counter[NodeNumber]()
        for row, count in self.rows.items():
            if gone in row:
                for number in row:
                    if number in left:
                        shares[number] += count
        return shares or dict.fromkeys(left, 1)  # with none of them: any may be asked
