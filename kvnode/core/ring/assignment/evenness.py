"""Decides whether a set of nodes can hold whole partitions and still carry an even load.

The yardstick is each node's share in a cluster without groups (`ownership.shares`). A group is
*even* if it can hold its portion of the partitions in as many racks as the cluster offers, with no
node more than 5 % above its limit.

A node's limit is normally its share. The exception is a *roomy* rack: its nodes have less load for
their weight than the busiest nodes, because the rack rule withholds replicas from them. In three
racks of 4, 4 and 5 nodes, for example, only one group of all 13 could give each node of the third
rack a fifth of the partitions, and the other eight would still hold a quarter. A node of a roomy
rack may therefore be as busy as the busiest nodes, and hold between a third of its share and twice
its share. A node that is heavier than others of its rack must get nearly its whole share, or else
its weight would have no effect.

With fewer racks than replicas, a keyspace whose n is the number of racks has one replica in each
rack. A node that is alone in its rack within its group holds all of that group's part of such a
keyspace. If keyspaces with a smaller n exist, every group must therefore be able to hold one with
no node more than 30 % above the busiest nodes of a cluster without groups. With two racks, that
rules out groups of three.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from fractions import Fraction
from typing import Final, NamedTuple

from kvnode.core.ring.assignment.components import Group
from kvnode.core.ring.assignment.ownership import (
    WEIGHT_STEPS,
    Candidate,
    by_rack,
    shares,
    weight_in_steps,
)

OVERLOAD: Final = 1.05
"""The factor by which a group may load a node above its limit."""
_PREFIX_OVERLOAD: Final = 1.3
"""The same factor for a keyspace that has one replica in each rack, and fewer than others."""
_CROWDING_MAX: Final = 3.0
"""The factor by which a group may load the nodes of a roomy rack below their shares."""
_HEAVY_CROWDING_MAX: Final = 1.15
"""The same factor if the group has one of that rack's heavier nodes."""


class GroupNode(NamedTuple):
    """A member, weighted for the assignment within its group."""

    number: int
    rack: str
    weight: float


class LoadModel:
    """The load that each member can carry, in replicas per partition of the cluster."""

    def __init__(self, members: Sequence[Candidate], replicas: int, *, has_smaller_n: bool) -> None:
        """Compute the limits of these members, of which there are at least `replicas`.

        `has_smaller_n` is whether some keyspace has several replicas, but fewer than `replicas`.
        """
        self.replicas = replicas
        self.rack_of = {member.number: member.rack for member in members}
        self.weight = {member.number: member.weight for member in members}
        self._racks = len({*self.rack_of.values()})
        share = shares(members, partitions=1, replicas=replicas)
        steps = {member.number: weight_in_steps(member.weight) for member in members}
        busiest = max(share[number] / steps[number] for number in share)
        exact_racks = {self.rack_of[n] for n in share if share[n] == busiest * steps[n]}
        exact = {n: x for n, x in share.items() if self.rack_of[n] in exact_racks}
        total = sum(exact.values())
        self._portion = {number: exact.get(number, Fraction()) / total for number in share}
        self._rough_portion = {number: float(x) for number, x in self._portion.items()}
        self._roomy: dict[int, float] = {}
        """For each node of a roomy rack, its fraction of that rack's replicas."""
        self._heavy: set[int] = set()
        """The nodes of roomy racks that are heavier than some other node of their rack."""
        racks = by_rack(self.rack_of)
        for inside in (nodes for rack, nodes in racks.items() if rack not in exact_racks):
            whole, lightest = sum(share[n] for n in inside), min(steps[n] for n in inside)
            self._roomy |= {number: float(share[number] / whole) for number in inside}
            self._heavy |= {number for number in inside if steps[number] > lightest}
        self._limit = {
            number: float(exact.get(number) or min(busiest * steps[number], 2 * x))
            for number, x in share.items()
        }
        self._prefix_limit: dict[int, float] = {}
        """The limits for a keyspace with one replica in each rack, if others have more replicas."""
        if has_smaller_n and 1 < self._racks < replicas:
            totals = dict.fromkeys(racks, 0.0)
            for number, limit in self._limit.items():
                totals[self.rack_of[number]] += limit
            scale = _PREFIX_OVERLOAD / OVERLOAD / min(totals.values())
            self._prefix_limit = {number: limit * scale for number, limit in self._limit.items()}

    def portion(self, group: Iterable[int]) -> Fraction:
        """Return the fraction of all partitions that a group holds. Roomy racks add nothing."""
        return sum((self._portion[number] for number in group), Fraction())

    def shortfall(self, group: Group) -> float:
        """Return how much load a group cannot place within its limits. An even group has none."""
        portion = sum(map(self._rough_portion.__getitem__, group)) / OVERLOAD
        portion = portion or max(map(self._limit.__getitem__, group))
        racks: dict[str, float] = {}
        for number in group:
            rack = self.rack_of[number]
            racks[rack] = racks.get(rack, 0.0) + self._limit[number]
        per_rack = [min(1.0, limit / portion) for limit in racks.values()]
        if self._racks >= self.replicas:
            missing = self.replicas - sum(per_rack)
        else:  # Every rack holds a replica of each partition, and no node holds two.
            per_node = (min(1.0, self._limit[number] / portion) for number in group)
            missing = max(self._racks - sum(per_rack), self.replicas - sum(per_node))
        if self._prefix_limit:
            prefix = dict.fromkeys(racks, 0.0)
            for number in group:
                prefix[self.rack_of[number]] += self._prefix_limit[number] / portion
            missing = max(missing, self._racks - sum(min(1.0, x) for x in prefix.values()))
        heavy = {self.rack_of[number] for number in self._heavy.intersection(group)}
        idle = 0.0
        for rack, factor in self._crowding_by_rack(group).items():
            idle = max(idle, factor - (_HEAVY_CROWDING_MAX if rack in heavy else _CROWDING_MAX))
        return (max(0.0, missing) + idle / _CROWDING_MAX) * portion

    def crowding(self, group: Group) -> float:
        """Return the largest factor by which a roomy rack's nodes stay below their shares."""
        return max(self._crowding_by_rack(group).values(), default=0.0)

    def _crowding_by_rack(self, group: Group) -> dict[str, float]:
        racks: dict[str, float] = {}
        for number in group:
            if number in self._roomy:
                rack = self.rack_of[number]
                racks[rack] = racks.get(rack, 0.0) + self._roomy[number]
        portion = sum(map(self._rough_portion.__getitem__, group))
        return {rack: round(held / portion, 3) for rack, held in racks.items()} if portion else {}

    def nodes(self, group: Group) -> list[GroupNode]:
        """Return a group's nodes, with weights in proportion to their limits."""
        scale = WEIGHT_STEPS / max(map(self._limit.__getitem__, group))
        return [GroupNode(n, self.rack_of[n], self._limit[n] * scale) for n in group]
