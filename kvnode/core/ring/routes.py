"""Chooses the next transfer of a partition whose owners must change their positions.

A keyspace uses the first n positions of a list. An owner that moved up would be trusted at once for
keyspaces whose data it lacks, and one that moved down would never hand their data over. If the
racks require such a move, the owner therefore leaves the list in one transfer, and returns as a new
replica in a later one. Its old position goes to a node of the target list, or else to a *spare*
node, which holds it only meanwhile.

If there is no spare node, the owners trade positions in one transfer. An owner that moves up is
*promoted*: it is a pending replica of the keyspaces that it gains, and keeps serving the others.
It catches up with every other owner (kvnode.core.ring.keyspaces.comparisons), because one that
moves down deletes its copy afterwards. A trade therefore waits while any owner is down, which a
detour does not. If there are too few nodes to fill a list, the owners behind a vacant position are
promoted in the same way, so that keyspaces with a smaller n regain their replicas.

Invariants:
- No transfer leaves a keyspace with fewer replicas. Except in a trade, every owner that stays keeps
  its keyspaces.
- Each transfer but the last fills a position permanently or removes a misplaced owner,
  so every route ends.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from kvnode.core.ring.preference_lists import PreferenceLists
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import VACANT, PreferenceList
from kvnode.core.ring.vacancies import vacancies_last


class Leg(NamedTuple):
    """The list to which a partition moves next, and whether its route ends there."""

    owners: PreferenceList
    is_last: bool


class Router:
    """Finds the routes from the lists that reads use to the target lists."""

    __slots__ = ("_lists", "_owning", "_rack_of", "_racks")

    def __init__(self, topology: Topology, lists: PreferenceLists) -> None:
        """Prepare to route the partitions of `lists`, which were copied from `topology`."""
        self._lists = lists
        self._rack_of = {member.number: member.rack for member in topology.members}
        self._owning = [member.number for member in topology.members if member.owns]
        self._racks: dict[str, list[int]] = {}
        for number in self._owning:
            self._racks.setdefault(self._rack_of[number], []).append(number)

    def next_leg(self, partition: int) -> Leg:
        """Return the next transfer of a partition that has a target and is not moving."""
        lists = self._lists
        read, goal = lists.read[partition], lists.goals[partition]
        direct = lists.ordered(goal, read)
        if lists.keeps_positions and VACANT in goal and goal == vacancies_last(goal):
            # One transfer cannot both add owners and reorder them. Add the new owners first, and
            # close the remaining gaps in a second transfer.
            closed = vacancies_last(direct)
            owners = closed if direct == read else direct
            return Leg(owners, is_last=owners == closed)
        if not lists.keeps_positions or VACANT in goal or not self._racks_lost(goal, direct):
            return Leg(direct, is_last=True)
        if VACANT in read:
            return Leg(direct, is_last=False)  # Missing replicas are more urgent than racks.
        tiers = {number: lists.tier(at) for at, number in enumerate(goal)}
        wrong = [at for at, number in enumerate(read) if tiers.get(number) != lists.tier(at)]
        misplaced = [at for at in wrong if read[at] in goal]
        if not misplaced:
            return Leg(goal, is_last=True)
        # Among equally safe transfers the first wins, so spare nodes come last.
        moves = [
            (at, number)
            for at in (*misplaced, *wrong)
            for number in goal
            if number not in read and tiers[number] == lists.tier(at)
        ]
        moves += [(at, number) for at in misplaced for number in self._spares(partition, read[at])]
        options = [(*read[:at], number, *read[at + 1 :]) for at, number in moves]
        if not options:
            return Leg(goal, is_last=True)  # The owners trade positions.
        best = min(options, key=lambda owners: self._racks_lost(read, owners))
        return Leg(best, is_last=best == goal)

    def _spares(self, partition: int, leaving: int) -> Iterator[int]:
        """Yield a spare node from the rack of a leaving owner, and then one from any rack."""
        taken = {*self._lists.read[partition], *self._lists.goals[partition]}
        for nodes in (self._racks.get(self._rack_of[leaving], []), self._owning):
            turns = (nodes[(partition + at) % len(nodes)] for at in range(len(nodes)))
            if spare := next((number for number in turns if number not in taken), None):
                yield spare

    def _racks_lost(self, before: PreferenceList, after: PreferenceList) -> int:
        """Return the number of prefixes that span fewer racks in `after` than in `before`."""
        old, new = ([*map(self._rack_of.get, owners)] for owners in (before, after))
        return sum(len({*new[:n]}) < len({*old[:n]}) for n in range(2, len(old) + 1))
