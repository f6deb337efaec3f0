"""Places the partitions of one region in groups, so that each node replicates to few peers.

The members are divided into groups (`grouping`), each group gets whole partitions in proportion to
its weight, and `ownership.assign` spreads those over the group's nodes. Groups are sized for the
largest n of any keyspace.

Invariants:
- With a single group, the result is that of `ownership.assign`.
- A region that is one oversized group stays so until it is regrouped. Topologies from before
  0.5.0 have such regions, and splitting one moves much of its data.
- Placing the same members again moves nothing.

See docs/decisions/0002-partitions-in-small-groups.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from itertools import chain
from typing import Final

from kvnode.core.ring.assignment.allocation import jitter, mixed_order
from kvnode.core.ring.assignment.components import Group, connected
from kvnode.core.ring.assignment.evenness import OVERLOAD, LoadModel
from kvnode.core.ring.assignment.grouping import Grouper
from kvnode.core.ring.assignment.ownership import (
    UNGROUPED_NODES_MAX,
    Candidate,
    Owners,
    assign,
    rounded,
    widen,
)
from kvnode.core.ring.types import PreferenceList

_USUAL_N: Final = 3
"""The smallest n for which a new cluster forms groups if a keyspace has a larger one."""
_ROUNDS_MAX: Final = 4
"""How often a placement is repeated if its groups cannot be derived from its lists."""


class Splitting(Enum):
    """The condition under which a region that is one group is split."""

    ON_GROWTH = auto()
    """The region is split if it was too small for two groups before the change."""
    ALWAYS = auto()


def place(
    previous: Sequence[PreferenceList],
    members: Sequence[Candidate],
    groups: Sequence[Group],
    *,
    partitions: int,
    replicas: int,
    splitting: Splitting = Splitting.ON_GROWTH,
    has_smaller_n: bool = False,
) -> Owners:
    """Return the owners of every partition.

    Args:
        previous: The current owners, which may include former members. Empty for a new cluster.
        members: The nodes that can own partitions, at least one, in any order.
        groups: The current groups, which may include former members.
        partitions: The number of partitions.
        replicas: The number of owners for each partition, if there are that many members.
        splitting: When to split a region that is one group.
        has_smaller_n: Whether some keyspace has several replicas, but fewer than `replicas`.
    """
    if not _is_divisible(len(members), partitions, replicas):
        return assign(previous, members, partitions=partitions, replicas=replicas)
    members = sorted(members, key=lambda member: member.number)
    model = LoadModel(members, replicas, has_smaller_n=has_smaller_n)
    owners = tuple(previous) or ((),) * partitions
    for _ in range(_ROUNDS_MAX):
        before = owners
        if len(groups) == 1 and not _may_split(groups[0], splitting, partitions, replicas):
            wanted = [tuple(model.rack_of)]
        else:
            wanted = Grouper(model, (tuple(sorted(nodes)) for nodes in owners)).regrouped(groups)
        if len(wanted) == 1:
            owners = assign(owners, members, partitions=partitions, replicas=replicas)
        else:
            owners = _assign_in_groups(owners, wanted, model)
        # The next placement derives the groups from the lists. With very few partitions or a tiny
        # weight, a node may own nothing, and that placement would start from other groups.
        groups = connected(owners, model.rack_of)
        if groups == wanted or owners == before:
            break
    return owners


def place_nested(members: Sequence[Candidate], ns: Collection[int], *, partitions: int) -> Owners:
    """Return the owners of a new cluster whose keyspaces have the replication factors `ns`.

    The groups are formed for the smallest n of three or more. Longer lists extend into another
    group, as they would if their keyspace were created later, unless that would overload a node.
    """
    longest = max(ns)
    usual = min((n for n in ns if n >= _USUAL_N), default=longest)

    def placed(previous: Owners, groups: Sequence[Group], n: int) -> Owners:
        smaller = any_smaller(ns, n)
        return place(
            previous, members, groups, partitions=partitions, replicas=n, has_smaller_n=smaller
        )

    owners = placed((), (), usual)
    numbers = {member.number for member in members}
    if usual == longest:
        return owners
    if not _is_divisible(len(members), partitions, usual) or len(connected(owners, numbers)) == 1:
        return placed((), (), longest)
    owners = widen(
        owners, members, wider_groups(owners, members, replicas=longest), replicas=longest
    )
    even = placed(owners, connected(owners, numbers), longest)
    owned, due = Counter(chain(*owners)), Counter(chain(*even))
    return owners if all(owned[n] <= OVERLOAD * due[n] + 1 for n in owned) else even


def any_smaller(ns: Iterable[int], replicas: int) -> bool:
    """Return `place`'s argument `has_smaller_n` for keyspaces with the replication factors `ns`."""
    return any(1 < n < replicas for n in ns)


def wider_groups(
    lists: Sequence[PreferenceList], members: Sequence[Candidate], *, replicas: int
) -> list[Group]:
    """Return, for each partition, the nodes that may extend its list to `replicas` owners.

    These are the nodes of its group. A group with too few nodes or racks is joined with another.
    """
    everyone = tuple(sorted(member.number for member in members))
    if not _is_divisible(len(members), len(lists), replicas):
        return [everyone] * len(lists)
    model = LoadModel(members, replicas, has_smaller_n=True)
    groups = Grouper(model).joined(connected(lists, {*everyone}))
    group_of = {number: group for group in groups for number in group}
    return [next((group_of[n] for n in nodes if n in group_of), groups[0]) for nodes in lists]


def _may_split(only: Group, splitting: Splitting, partitions: int, replicas: int) -> bool:
    return splitting is Splitting.ALWAYS or not _is_divisible(len(only), partitions, replicas)


def _is_divisible(nodes: int, partitions: int, replicas: int) -> bool:
    """Return whether there are enough nodes for two groups, and whether groups would save peers.

    They save none with one replica, or if a node owns fewer than two partitions.
    """
    has_peers = replicas > 1 and partitions * replicas >= 2 * nodes
    return has_peers and nodes > UNGROUPED_NODES_MAX and nodes >= 2 * replicas


def _assign_in_groups(old: Owners, groups: Sequence[Group], model: LoadModel) -> Owners:
    result = [*old]
    for group, inside in _partitions_of_groups(old, groups, model).items():
        if inside:
            lists = assign(
                [old[partition] for partition in inside],
                model.nodes(group),
                partitions=len(inside),
                replicas=model.replicas,
            )
            for partition, owners in zip(inside, lists, strict=True):
                result[partition] = owners
    return tuple(result)


def _partitions_of_groups(
    old: Owners, groups: Sequence[Group], model: LoadModel
) -> Mapping[Group, list[int]]:
    """Give each group its portion of the partitions, preferring those that it has most of."""
    index_of = {number: index for index, group in enumerate(groups) for number in group}
    complete = [
        owners
        for owners in old
        if len(owners) == model.replicas
        and {*map(index_of.get, owners)} == {index_of.get(owners[0], -1)}
    ]
    whole, settled = Counter(index_of[owners[0]] for owners in complete), {*chain(*complete)}
    rest_bonus = [1 if model.crowding(group) else 2 for group in groups]
    claims = []
    alike, seen = Counter(old), Counter[PreferenceList]()
    for turn, partition in enumerate(mixed_order(len(old), seed=sum(index_of))):
        owners = old[partition]
        # A group that must give partitions away gives the same fraction of each distinct list, so
        # that its nodes stay even without further moves.
        rank = (seen[owners] + 0.5) / alike[owners]
        seen[owners] += 1
        for index in dict.fromkeys(index_of[number] for number in owners if number in index_of):
            inside = [number for number in owners if index_of.get(number) == index]
            # The rest of a dissolved group keeps its partitions first. The nodes that it has joined
            # must fill the gaps in those lists, so they need to give other partitions away. With a
            # roomy rack, both parts of the group end with less, and both give partitions away.
            is_rest = len(inside) == model.replicas - 1 and settled.isdisjoint(inside)
            strength = len(inside) + (rest_bonus[index] if is_rest else 0)
            claims.append((-strength, rank, turn, partition, index))
    portions = {index: model.portion(group) * len(old) for index, group in enumerate(groups)}
    wanted = rounded(portions, len(old), whole)
    home: dict[int, int] = {}
    for *_, partition, index in sorted(claims):
        if wanted[index] and partition not in home:
            home[partition] = index
            wanted[index] -= 1
    homeless = (partition for partition in range(len(old)) if partition not in home)
    home |= zip(homeless, _interleaved(wanted), strict=True)
    result: dict[Group, list[int]] = {group: [] for group in groups}
    for partition in range(len(old)):
        result[groups[home[partition]]].append(partition)
    return result


def _interleaved(counts: Mapping[int, int]) -> list[int]:
    """Return each group's index as often as its count, in a varying order of turns.

    Fallback nodes come from the following partitions of the ring. They are therefore in other
    groups, and the hints for a dead node spread over many of them.
    """
    times = (
        ((at + jitter(index, at)) / n, index) for index, n in counts.items() for at in range(n)
    )
    turns = [index for _, index in sorted(times)]
    for at in range(1, len(turns) - 1):
        if turns[at] == turns[at - 1]:
            turns[at], turns[at + 1] = turns[at + 1], turns[at]
    return turns
