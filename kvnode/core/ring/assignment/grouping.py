"""Divides the members of a region into small, even groups, starting from the current groups.

A group should have n to 2n - 1 nodes, and is *oversized* with more. The steps are:

1. New nodes fill the gaps in existing groups, and then form groups of their own if they can.
2. Each group that is not even, and each node that is left over, merges with the group that suits it
   best. One group of all members is always even, so this ends.
3. An oversized group splits, or passes single nodes to other groups, while all remain even.

Whether step 3 can act depends on the groups alone, and it runs until it cannot. Grouping the result
again therefore changes nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, combinations
from typing import Final

from kvnode.core.ring.assignment.components import Group
from kvnode.core.ring.assignment.evenness import LoadModel
from kvnode.core.ring.types import PreferenceList

_SEARCHED_NODES_MAX: Final = 10
"""The size of the largest group for which every way to split it is tried."""
_PARTNERS_MAX: Final = 32
"""The most groups that are compared as partners for one merge."""


class Grouper:
    """Forms the groups of one set of members."""

    def __init__(self, model: LoadModel, lists: Iterable[PreferenceList] = ()) -> None:
        """Prepare to group the model's members. Splits keep the owners in `lists` together."""
        self._model = model
        self._size = model.replicas
        self._shared: dict[int, Counter[PreferenceList]] = {n: Counter() for n in model.rack_of}
        for owners in lists:
            for number in filter(self._shared.__contains__, owners):
                self._shared[number][owners] += 1
        self._shortfalls: dict[Group, float] = {}
        self._splits: dict[Group, list[Group]] = {}

    def regrouped(self, current: Iterable[Group]) -> list[Group]:
        """Return even groups of all members. `current` may contain former members."""
        kept, new = self._kept_and_new(current)
        for group in [*filter(self._shortfall, kept)]:
            kept[kept.index(group)] = completed = self._completed(group, new)
            new = tuple(number for number in new if number not in completed)
        groups = self._merged([*kept, *self._formed(new)], may_split=True)
        while (smaller := self._shrunk(groups)) is not None:
            groups = smaller
        return groups

    def joined(self, current: Iterable[Group]) -> list[Group]:
        """Return even groups of all members that keep each current group whole."""
        kept, new = self._kept_and_new(current)
        return self._merged([*kept, *((number,) for number in new)], may_split=False)

    def _kept_and_new(self, current: Iterable[Group]) -> tuple[list[Group], Group]:
        members = self._model.rack_of
        kept = [tuple(filter(members.__contains__, group)) for group in current]
        return [*filter(None, kept)], tuple(sorted(members.keys() - {*chain(*kept)}))

    def _shortfall(self, group: Group) -> float:
        if group not in self._shortfalls:
            self._shortfalls[group] = self._model.shortfall(group)
        return self._shortfalls[group]

    def _excess(self, groups: Iterable[Group]) -> int:
        """Return the number of nodes by which these groups are oversized."""
        return sum(max(0, len(group) - 2 * self._size + 1) for group in groups)

    # ---- new groups ----------------------------------------------------------------------

    def _completed(self, group: Group, new: Group) -> Group:
        """Return an uneven group with the new nodes that bring it closer to being even."""
        while self._shortfall(group):
            larger = (_union(group, (number,)) for number in new if number not in group)
            best = min(larger, key=self._shortfall, default=group)
            if self._shortfall(best) >= self._shortfall(group):
                break
            group = best
        return group

    def _formed(self, nodes: Group) -> Iterator[Group]:
        """Yield even groups of these nodes, and each node that fits into none on its own.

        A group takes nodes of similar weight, from the racks that have the most nodes left.
        """
        weight = self._model.weight
        racks: dict[str, list[int]] = {}
        for number in sorted(nodes, key=lambda number: (weight[number], -number)):
            racks.setdefault(self._model.rack_of[number], []).append(number)
        while racks:
            taken: list[int] = []
            used = dict.fromkeys(racks, 0)
            while racks and len(taken) < 2 * self._size - 1:
                *_, rack = min(
                    (used[rack], -weight[left[-1]], -len(left), left[-1], rack)
                    for rack, left in racks.items()
                )
                used[rack] += 1
                taken.append(racks[rack].pop())
                if not racks[rack]:
                    del racks[rack]
                if not self._shortfall(group := tuple(sorted(taken))):
                    yield group
                    break
            else:
                yield (taken[0],)
                for number in reversed(taken[1:]):
                    racks.setdefault(self._model.rack_of[number], []).append(number)

    # ---- merging -------------------------------------------------------------------------

    def _merged(self, groups: list[Group], *, may_split: bool) -> list[Group]:
        while len(groups) > 1 and (uneven := [*filter(self._shortfall, groups)]):
            group = max(uneven, key=self._shortfall)
            groups.remove(group)
            partner = min(
                self._partners(group, groups),
                key=lambda partner: self._merge_cost(group, partner, may_split=may_split),
            )
            groups.remove(partner)
            union = _union(group, partner)
            groups += self._split(union) if may_split else [union]
        return sorted(groups)

    def _partners(self, group: Group, others: Sequence[Group]) -> Iterable[Group]:
        """Return the most promising partners, no two of which have the same racks and weights."""
        rack_of, weight = self._model.rack_of, self._model.weight
        heaviest = max(map(weight.__getitem__, group))

        def rank(other: Group) -> tuple[float, ...]:
            distance = abs(max(map(weight.__getitem__, other)) - heaviest)
            return self._excess([other]), distance, -len(other)

        kinds: dict[object, Group] = {}
        ranked = sorted(others, key=rank)
        uneven = [*filter(self._shortfall, ranked)][: _PARTNERS_MAX // 2]
        for other in chain(uneven, ranked):
            kinds.setdefault(tuple(sorted((rack_of[n], weight[n]) for n in other)), other)
            if len(kinds) == _PARTNERS_MAX:
                break
        return kinds.values()

    def _merge_cost(self, group: Group, partner: Group, *, may_split: bool) -> tuple[float, ...]:
        """Rank a merge; lower is better.

        Among otherwise equal partners the largest wins. It is the next to split, so most groups
        keep the smallest size. The rest of a group takes a node only from a full group, or if it
        must, because merging with a small group moves a quarter less data.
        """
        union = _union(group, partner)
        if shortfall := self._shortfall(union):
            return 1, round(shortfall - self._shortfall(partner), 9), len(partner)
        parts = self._split(union) if may_split else [union]
        prefers_split = len(group) == 1 or len(partner) >= 2 * self._size - 1
        return (
            0,
            self._excess(parts) - self._excess([partner]),
            not self._shortfall(partner),
            -len(parts) if prefers_split else len(parts),
            max(map(self._model.crowding, parts)),
            -len(partner),
        )

    # ---- splitting -----------------------------------------------------------------------

    def _shrunk(self, groups: list[Group]) -> list[Group] | None:
        """Return the groups after one step that makes an oversized group smaller, or None."""
        for group in filter(lambda group: self._excess([group]), groups):
            others = [other for other in groups if other != group]
            if len(group) <= _SEARCHED_NODES_MAX:
                parts = self._split(group)
            else:
                afresh = Grouper(self._model)
                parts = afresh._merged([*afresh._formed(group)], may_split=True)
            if len(parts) > 1:
                return sorted([*others, *parts])
            for number in group:
                rest = tuple(other for other in group if other != number)
                for other in () if self._shortfall(rest) else others:
                    if self._excess([other]) or self._shortfall(union := _union(other, (number,))):
                        continue
                    if not self._excess(parts := self._split(union)):
                        others.remove(other)
                        return sorted([*others, rest, *parts])
        return None

    def _split(self, group: Group) -> list[Group]:
        """Return the smallest even groups into which a group splits, or else the group itself."""
        if not 2 * self._size <= len(group) <= _SEARCHED_NODES_MAX or self._shortfall(group):
            return [group]
        if group not in self._splits:
            self._splits[group] = min(self._ways_to_split(group), key=self._split_cost)
        return self._splits[group]

    def _ways_to_split(self, group: Group) -> Iterator[list[Group]]:
        yield [group]
        for size in range(self._size, len(group) // 2 + 1):
            for part in combinations(group, size):
                rest = tuple(number for number in group if number not in part)
                if not (self._shortfall(part) or self._shortfall(rest)):
                    yield [part, *self._split(rest)]

    def _split_cost(self, parts: list[Group]) -> tuple[int, ...]:
        """Rank a split by the sizes of its parts, and then by the replicas that can stay."""
        staying: dict[PreferenceList, int] = {}
        for part in parts:
            held: dict[PreferenceList, int] = {}
            for number in part:
                for owners, partitions in self._shared[number].items():
                    held[owners] = held.get(owners, 0) + partitions
            staying |= {key: count for key, count in held.items() if count > staying.get(key, 0)}
        return self._excess(parts), -len(parts), -sum(staying.values())


def _union(one: Group, other: Group) -> Group:
    return tuple(sorted(one + other))
