"""Assigns the owners of a group's partitions, as a pure function of its members and earlier owners.

The goals, in order of priority:

1. The owners of a partition are distinct nodes.
2. They lie in as many racks as possible, and so does every prefix of the preference list. A rack's
   number of replicas differs by at most one between partitions.
3. Load is even: each node owns its share, rounded down or up. Each position of the preference lists
   is spread as evenly as the racks allow.
4. Little data moves: a node keeps what it owned, up to its share. Assigning the same members again
   changes nothing.

Shares are exact fractions within the bounds that goals 1 and 2 impose. They are rounded so that
both racks and nodes stay within one of their share. Replicas are then assigned to racks, to nodes
within each rack, and to positions in the list, each time with an `AllocationTable`. The first two
steps always succeed (Gale and Ryser, 1957). The third is an edge colouring (de Werra, 1971).

A repeated assignment moves nothing, because rounding favours the nodes that already own more, so
the quotas equal the current ownership. Where racks keep a position uneven, the existing choice is
already a maximum matching, and the remaining nodes stay where they were.

See docs/decisions/0002-partitions-in-small-groups.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from fractions import Fraction
from itertools import chain
from math import floor
from typing import Final, Protocol

from kvnode.core.ring.assignment.allocation import AllocationTable, K, mixed_order

Owners = tuple[tuple[int, ...], ...]
"""For each partition, the numbers of its owners in order."""

WEIGHT_STEPS: Final = 1_000
"""Node weights are rounded to thousandths, so that their shares of partitions are exact
fractions.
"""
UNGROUPED_NODES_MAX: Final = 5
"""A region of up to this many nodes is one group."""


class Candidate(Protocol):
    """The attributes of a member that the assignment uses."""

    @property
    def number(self) -> int:
        """The member's unique node number, by which the returned preference lists refer to it."""

    @property
    def rack(self) -> str:
        """The member's rack. Members of one rack may fail together."""

    @property
    def weight(self) -> float:
        """The member's share of partitions, relative to the others' weights."""


def assign(
    previous: Sequence[tuple[int, ...]],
    members: Sequence[Candidate],
    *,
    partitions: int,
    replicas: int,
) -> Owners:
    """Return the owners of every partition.

    This takes 5 ms for 5 members and 256 partitions, and 0.6 s for 1,000 and 16,384.

    Args:
        previous: The current owners, which may include former members. Empty for a new cluster.
        members: The nodes that can own partitions, at least one, in any order.
        partitions: The number of partitions.
        replicas: The number of owners for each partition, if there are that many members.
    """
    members = sorted(members, key=lambda member: member.number)
    rack_of = {member.number: member.rack for member in members}
    old = [tuple(n for n in nodes if n in rack_of) for nodes in previous] or [()] * partitions
    assert len(old) == partitions
    order = mixed_order(partitions, seed=sum(rack_of))
    node_quota = _quotas(members, old, partitions=partitions, replicas=replicas)
    trimmed = _trimmed(old, rack_of, node_quota, order)
    rack_counts = _assign_to_racks(trimmed, rack_of, node_quota, order)
    lists = _assign_to_nodes(trimmed, rack_of, node_quota, rack_counts, order)
    return _order_owners(lists, old, rack_of, order)


def widen(
    owners: Owners, members: Sequence[Candidate], choices: Sequence[Sequence[int]], *, replicas: int
) -> Owners:
    """Return the preference lists extended to `replicas` owners, with existing positions unchanged.

    A keyspace with a larger n than before therefore moves no data of the others. Each added owner
    is one of its partition's `choices`, is in an unused rack if there is one, and has the lowest
    load for its weight.
    """
    width = min(replicas, len(members))
    lists = [list(nodes) for nodes in owners]
    rack_of = {member.number: member.rack for member in members}
    weight = {member.number: weight_in_steps(member.weight) for member in members}
    load = Counter(chain.from_iterable(lists))
    order = mixed_order(len(lists), seed=sum(rack_of))
    for _ in range(len(lists[0]), width):
        for partition in order:
            nodes = lists[partition]
            options = [number for number in choices[partition] if number not in nodes]
            options = _other_racks(options, [n for n in nodes if n in rack_of], rack_of)
            if len(members) > UNGROUPED_NODES_MAX:  # If all racks are used, take the least used.
                used = Counter(map(rack_of.get, nodes))
                fewest = min(used[rack_of[number]] for number in options)
                options = [number for number in options if used[rack_of[number]] == fewest]
            chosen = min(options, key=lambda number: Fraction(load[number] + 1) / weight[number])
            nodes.append(chosen)
            load[chosen] += 1
    return tuple(map(tuple, lists))


# --- computing each node's share of the partitions ------------------------------------------------


def shares(members: Sequence[Candidate], *, partitions: int, replicas: int) -> dict[int, Fraction]:
    """Return the ideal number of partitions for each member, by member number.

    Shares follow the weights, but no node owns a partition twice. A rack gets at most one replica
    of each partition if there are enough racks, and at least one otherwise.
    """
    width = min(replicas, len(members))
    weights = {member.number: weight_in_steps(member.weight) for member in members}
    whole = dict.fromkeys(weights, partitions)
    alone = _fill(weights, partitions * width, high=whole)
    racks = by_rack({member.number: member.rack for member in members})
    enough = len(racks) >= width
    rack_share = _fill(
        {rack: sum((alone[n] for n in inside), Fraction()) for rack, inside in racks.items()},
        partitions * width,
        low=dict.fromkeys(racks, 0 if enough else partitions),
        high={k: partitions * (1 if enough else len(inside)) for k, inside in racks.items()},
    )
    result: dict[int, Fraction] = {}
    for rack, inside in racks.items():
        result |= _fill({n: alone[n] for n in inside}, rack_share[rack], high=whole)
    return result


def weight_in_steps(weight: float) -> Fraction:
    """Return a weight as a positive whole number of `WEIGHT_STEPS`."""
    return Fraction(max(1, round(weight * WEIGHT_STEPS)))


def by_rack(rack_of: Mapping[int, str]) -> dict[str, list[int]]:
    """Return the numbers of each rack's nodes."""
    racks: dict[str, list[int]] = {}
    for number, rack in rack_of.items():
        racks.setdefault(rack, []).append(number)
    return racks


def _fill(
    weights: Mapping[K, Fraction],
    total: Fraction | int,
    *,
    high: Mapping[K, int],
    low: Mapping[K, int] | None = None,
) -> dict[K, Fraction]:
    """Return shares of `total` in proportion to `weights`, each within its bounds."""
    free, result, remaining = dict(weights), dict(weights), Fraction(total)
    while free:
        scale = remaining / sum(free.values())
        wanted = {key: weight * scale for key, weight in free.items()}
        above = {key: x - high[key] for key, x in wanted.items() if x > high[key]}
        below = {key: low[key] - x for key, x in wanted.items() if low and x < low[key]}
        # Clamp either the shares above their upper bounds or those below their lower bounds,
        # whichever are further out in total. The others may then fall within bounds by themselves.
        if sum(above.values()) >= sum(below.values()):
            fixed = {key: Fraction(high[key]) for key in above}
        else:
            fixed = {key: wanted[key] + lack for key, lack in below.items()}
        result |= fixed or wanted
        remaining -= sum(fixed.values())
        free = {key: weight for key, weight in free.items() if fixed and key not in fixed}
    return result


def _quotas(
    members: Sequence[Candidate], old: Sequence[tuple[int, ...]], *, partitions: int, replicas: int
) -> dict[int, int]:
    """Return how many partitions each node should own.

    The ideal shares are rounded to integers first for each rack, and then for the nodes within it.
    """
    share = shares(members, partitions=partitions, replicas=replicas)
    owned = dict.fromkeys(share, 0)
    for number in chain.from_iterable(old):
        owned[number] += 1
    racks = by_rack({member.number: member.rack for member in members})
    rack_quota = rounded(
        {rack: sum((share[n] for n in inside), Fraction()) for rack, inside in racks.items()},
        partitions * min(replicas, len(members)),
        {rack: sum(owned[n] for n in inside) for rack, inside in racks.items()},
    )
    result: dict[int, int] = {}
    for rack, inside in racks.items():
        result |= rounded({n: share[n] for n in inside}, rack_quota[rack], owned)
    return {number: result[number] for number in share}


def rounded(share: Mapping[K, Fraction], total: int, owned: Mapping[K, int]) -> dict[K, int]:
    """Round fractional shares to integers that sum to `total`.

    Racks or nodes that already own more than their rounded-down share are rounded up first.
    """
    result = {key: floor(x) for key, x in share.items()}
    uneven = [key for key, x in share.items() if x.denominator != 1]
    uneven.sort(key=lambda key: (owned[key] <= result[key], result[key] - share[key]))
    for key in uneven[: total - sum(result.values())]:
        result[key] += 1
    assert sum(result.values()) == total
    return result


# --- assigning replicas to racks and nodes --------------------------------------------------------


def _rack_sums(rack_of: Mapping[int, str], counts: Mapping[int, int]) -> dict[str, int]:
    sums = dict.fromkeys(rack_of.values(), 0)
    for number, count in counts.items():
        sums[rack_of[number]] += count
    return sums


def _trimmed(
    old: Sequence[Sequence[int]],
    rack_of: Mapping[int, str],
    node_quota: Mapping[int, int],
    order: Sequence[int],
) -> list[list[int]]:
    """Return `old` without the replicas that exceed both their node's and their rack's quota.

    Each round removes at most one replica from a partition. Without this step, the assignment to
    racks would also take replicas from nodes that have too few, which would then need others.
    """
    owned = Counter(chain.from_iterable(old))
    spare = {number: owned[number] - quota for number, quota in node_quota.items()}
    rack_spare = _rack_sums(rack_of, spare)
    minimums = _rack_minimums(_rack_sums(rack_of, node_quota), len(old))
    lists = [list(nodes) for nodes in old]
    has_removed = True
    while has_removed:
        has_removed = False
        for nodes in (lists[partition] for partition in order):
            number = max(nodes, key=spare.__getitem__, default=None)
            if number is None or spare[number] <= 0 or rack_spare[rack_of[number]] <= 0:
                continue
            if (
                sum(rack_of[other] == rack_of[number] for other in nodes)
                > minimums[rack_of[number]]
            ):
                nodes.remove(number)
                spare[number] -= 1
                rack_spare[rack_of[number]] -= 1
                has_removed = True
    return lists


def _rack_minimums(rack_quota: Mapping[str, int], partitions: int) -> dict[str, int]:
    """Return, for each rack, the minimum number of replicas that it holds of every partition."""
    return {rack: count // partitions for rack, count in rack_quota.items()}


def _assign_to_racks(
    old: Sequence[Sequence[int]],
    rack_of: Mapping[int, str],
    node_quota: Mapping[int, int],
    order: Sequence[int],
) -> list[dict[str, int]]:
    """Return, for each partition, how many owners lie in each rack."""
    partitions = len(old)
    quota = _rack_sums(rack_of, node_quota)
    width = sum(quota.values()) // partitions
    minimums = _rack_minimums(quota, partitions)
    demand = dict.fromkeys(order, width - sum(minimums.values()))
    table = AllocationTable(demand, {rack: count % partitions for rack, count in quota.items()})
    counts = [Counter(rack_of[number] for number in nodes) for nodes in old]
    table.fill(
        {p: [rack for rack, had in counts[p].items() if had > minimums[rack]] for p in order}
    )
    base = {rack: count for rack, count in minimums.items() if count}
    return [
        base | {rack: minimums[rack] + 1 for rack in table.rows[partition]}
        for partition in range(partitions)
    ]


def _assign_to_nodes(
    old: Sequence[Sequence[int]],
    rack_of: Mapping[int, str],
    node_quota: Mapping[int, int],
    rack_counts: Sequence[Mapping[str, int]],
    order: Sequence[int],
) -> list[list[int]]:
    """Return the owners of each partition, in no particular order."""
    demand: dict[str, dict[int, int]] = {rack: {} for rack in rack_of.values()}
    for partition in order:
        for rack, count in rack_counts[partition].items():
            demand[rack][partition] = count
    lists: list[list[int]] = [[] for _ in old]
    for rack, inside in by_rack(rack_of).items():
        quota = {number: node_quota[number] for number in inside}
        table = AllocationTable(demand[rack], quota, salt=inside[0])
        table.fill({p: [n for n in old[p] if rack_of[n] == rack] for p in demand[rack]})
        for partition, held in table.rows.items():
            assert len(held) == demand[rack][partition]
            lists[partition].extend(held)
    return lists


# --- ordering the owners within each preference list ----------------------------------------------


def _order_owners(
    lists: Sequence[Sequence[int]],
    old: Sequence[tuple[int, ...]],
    rack_of: Mapping[int, str],
    order: Sequence[int],
) -> Owners:
    """Order each partition's owners into a preference list.

    Each list position (first, second and so on) is spread evenly over the nodes, and nodes keep
    their previous positions where possible.
    """
    width = len(lists[0])
    result: list[list[int]] = [[] for _ in lists]
    left = [list(nodes) for nodes in lists]
    for place in range(width - 1):
        count = Counter(chain.from_iterable(left))
        options = {p: _other_racks(left[p], result[p], rack_of) for p in order}
        before = {p: [n for n in old[p][place : place + 1] if n in options[p]] for p in order}
        chosen = _choose_for_position(options, count, width - place, before)
        for p in order:
            # If the rack constraints allow no even choice, keep the node that had this position.
            # Failing that, take the node with the most replicas still to be placed. Trying these in
            # the opposite order would reshuffle lists that are already as even as possible.
            held = chosen[p] or before[p] or (max(options[p], key=count.__getitem__),)
            number = next(iter(held))
            result[p].append(number)
            left[p].remove(number)
    return tuple((*nodes, *last) for nodes, last in zip(result, left, strict=True))


def _choose_for_position(
    options: Mapping[int, Sequence[int]],
    count: Mapping[int, int],
    places: int,
    before: Mapping[int, Sequence[int]],
) -> Mapping[int, Mapping[int, None]]:
    """Choose each partition's node for one preference list position, so that every node gets its
    fair share of that position.

    All nodes first get their share rounded down, and only then rounded up. Otherwise the nodes
    chosen early would leave the others less than their share.
    """
    demand = dict.fromkeys(options, 1)
    table = AllocationTable(
        demand, {n: owned // places for n, owned in count.items()}, options=options
    )
    table.fill(before)
    table.widen({n: 1 for n, owned in count.items() if owned % places})
    table.fill(before)
    return table.rows


def _other_racks(left: list[int], before: list[int], rack_of: Mapping[int, str]) -> list[int]:
    """Return the nodes in `left` that share no rack with a node in `before`.

    If there is no such node, return all of `left`.
    """
    if not before:
        return left
    used = {rack_of[number] for number in before}
    return [number for number in left if rack_of[number] not in used] or left
