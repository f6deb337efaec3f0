"""Properties of partition assignment for 3 to 200 nodes with racks and weights that change.

The number of moved replicas is compared with a lower bound, which is the greater of:

- gaps: the replicas on departed nodes, and those above a node's share rounded up;
- dues: the replicas that nodes lack to reach their share rounded down.

Equal nodes without racks come within one replica per node of this bound, because each assignment
chooses again whose share is rounded up. With weights or racks the bound is too low, because it
ignores preference lists: a new node that needs every partition displaces one replica from each
partition that has no gap. There the tests allow a further tenth (weights) or quarter (racks) of all
replicas, which catches only gross errors.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain
from math import ceil, floor

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.core.ring.assignment.ownership import Owners, assign, shares

EXAMPLES = settings(max_examples=settings().max_examples * 3 // 5)
"""Fewer examples than the profile's, because each assigns up to 512 partitions twice."""

pytestmark = pytest.mark.timeout(900)  # the thorough profile tries 1,200 examples


@dataclass(frozen=True)
class Node:
    number: int
    rack: str
    weight: float


@dataclass(frozen=True)
class Case:
    before: tuple[Node, ...]
    after: tuple[Node, ...]
    partitions: int
    replicas: int


@st.composite
def cases(
    draw: st.DrawFn, *, most_racks: int = 8, weights: tuple[float, ...] = (1, 2, 0.5)
) -> Case:
    racks = draw(st.integers(1, most_racks))
    total = draw(st.one_of(st.integers(3, 20), st.integers(3, 200)))
    rack_names = st.sampled_from([f"r{number}" for number in range(racks)])
    pool = [
        Node(number, draw(rack_names), draw(st.sampled_from(weights)))
        for number in range(1, total + 1)
    ]
    stay = draw(st.integers(1, total))
    join = draw(st.integers(0, total - stay))
    before = pool[: total - join]
    after = pool[total - join - stay :] if draw(st.booleans()) else pool
    partitions = 1 << draw(st.integers(5, 9))
    return Case(tuple(before), tuple(after or pool), partitions, draw(st.integers(1, 5)))


def owners_of(case: Case) -> tuple[Owners, Owners]:
    first = assign((), case.before, partitions=case.partitions, replicas=case.replicas)
    then = assign(first, case.after, partitions=case.partitions, replicas=case.replicas)
    return first, then


def counts(owners: Owners) -> Counter[int]:
    return Counter(chain.from_iterable(owners))


def least_moves(case: Case, first: Owners) -> int:
    """Return the lower bound that the module's docstring describes."""
    share = shares(case.after, partitions=case.partitions, replicas=case.replicas)
    owned = counts(first)
    copies = case.partitions * min(case.replicas, len(case.after))
    staying = sum(min(owned[number], ceil(share[number])) for number in share)
    dues = sum(max(0, floor(share[number]) - owned[number]) for number in share)
    return max(copies - staying, dues)


def moved(before: Owners, after: Owners) -> int:
    return sum(len(set(new) - set(old)) for old, new in zip(before, after, strict=True))


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_each_partition_has_as_many_distinct_replicas_as_possible(case: Case) -> None:
    width = min(case.replicas, len(case.after))
    known = {node.number for node in case.after}
    for row in owners_of(case)[1]:
        assert len(row) == len(set(row)) == width
        assert set(row) <= known


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_every_prefix_of_a_replica_list_spans_as_many_racks_as_possible(case: Case) -> None:
    rack_of = {node.number: node.rack for node in case.after}
    racks = len(set(rack_of.values()))
    for row in owners_of(case)[1]:
        for length in range(1, len(row) + 1):
            assert len({rack_of[number] for number in row[:length]}) == min(length, racks)


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_replica_count_of_a_rack_differs_by_at_most_one_between_partitions(case: Case) -> None:
    rack_of = {node.number: node.rack for node in case.after}
    held = [Counter(rack_of[number] for number in row) for row in owners_of(case)[1]]
    for rack in sorted(set(rack_of.values())):
        here = [counter[rack] for counter in held]
        assert max(here) - min(here) <= 1


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_every_node_owns_its_share_rounded_down_or_up(case: Case) -> None:
    owned = counts(owners_of(case)[1])
    share = shares(case.after, partitions=case.partitions, replicas=case.replicas)
    for number, ideal in share.items():
        assert floor(ideal) <= owned[number] <= ceil(ideal)


@pytest.mark.slow
@given(cases(most_racks=1, weights=(1,)))
@EXAMPLES
def test_equal_nodes_own_equal_parts_within_five_percent_of_the_mean(case: Case) -> None:
    owned = counts(owners_of(case)[1])
    copies, nodes = sum(owned.values()), len(case.after)
    assert max(owned.values()) <= -(-copies // nodes)
    if copies >= 20 * nodes:
        assert max(owned.values()) <= 1.05 * copies / nodes


@pytest.mark.slow
@given(cases(most_racks=1))
@EXAMPLES
def test_without_racks_every_replica_position_is_shared_evenly(case: Case) -> None:
    owners = owners_of(case)[1]
    owned, width = counts(owners), len(owners[0])
    for place in range(width):
        here = Counter(row[place] for row in owners)
        for number, total in owned.items():
            assert floor(total / width) <= here[number] <= ceil(total / width)


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_first_replica_position_is_shared_evenly_for_any_racks(case: Case) -> None:
    owners = owners_of(case)[1]
    owned, width = counts(owners), len(owners[0])
    first = Counter(row[0] for row in owners)
    for number, total in owned.items():
        assert floor(total / width) <= first[number] <= ceil(total / width)


def exchanges(owners: Owners, place: int, rack_of: Mapping[int, str]) -> dict[int, set[int]]:
    """Return, for each node at a position, the later nodes in its lists that it could swap with."""
    result: dict[int, set[int]] = {}
    for row in owners:
        used = {rack_of[number] for number in row[:place]}
        fresh = {number for number in row[place:] if rack_of[number] not in used}
        result.setdefault(row[place], set()).update(fresh or row[place:])
    return result


def reached(starts: set[int], edges: Mapping[int, set[int]]) -> set[int]:
    found, rest = set(starts), list(starts)
    while rest:
        new = edges.get(rest.pop(), set()) - found
        found |= new
        rest.extend(new)
    return found


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_no_chain_of_swaps_would_make_a_replica_position_more_even(case: Case) -> None:
    owners = owners_of(case)[1]
    rack_of = {node.number: node.rack for node in case.after}
    width = len(owners[0])
    for place in range(width):
        here = Counter(row[place] for row in owners)
        left = Counter(chain.from_iterable(row[place:] for row in owners))
        edges = exchanges(owners, place, rack_of)
        for rounded in (floor, ceil):
            part = {number: rounded(count / (width - place)) for number, count in left.items()}
            over = {number for number in part if here[number] > part[number]}
            assert not [n for n in sorted(reached(over, edges)) if here[n] < part[n]]


@pytest.mark.slow
@given(cases(most_racks=1, weights=(1,)))
@EXAMPLES
def test_equal_nodes_move_at_most_the_lower_bound_plus_one_replica_per_node(case: Case) -> None:
    first, then = owners_of(case)
    assert moved(first, then) <= least_moves(case, first) + len(case.after)


@pytest.mark.slow
@given(cases(most_racks=1))
@EXAMPLES
def test_without_racks_moves_stay_close_to_the_lower_bound(case: Case) -> None:
    first, then = owners_of(case)
    copies = sum(map(len, then))
    assert moved(first, then) <= least_moves(case, first) + len(case.after) + copies * 0.1


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_with_unchanged_racks_moves_stay_close_to_the_lower_bound(case: Case) -> None:
    if {node.rack for node in case.before} != {node.rack for node in case.after}:
        return
    first, then = owners_of(case)
    copies = sum(map(len, then))
    assert moved(first, then) <= least_moves(case, first) + len(case.after) + copies * 0.25


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_assignment_is_idempotent(case: Case) -> None:
    then = owners_of(case)[1]
    again = assign(then, case.after, partitions=case.partitions, replicas=case.replicas)
    assert again == then


@pytest.mark.slow
@given(cases(), st.integers(0, 2**32))
@EXAMPLES
def test_assignment_is_idempotent_from_any_starting_point(case: Case, chance: int) -> None:
    rng = random.Random(chance)
    ever = sorted({node.number for node in case.before + case.after})
    before = tuple(
        tuple(rng.sample(ever, rng.randint(0, min(6, len(ever))))) for _ in range(case.partitions)
    )
    then = assign(before, case.after, partitions=case.partitions, replicas=case.replicas)
    again = assign(then, case.after, partitions=case.partitions, replicas=case.replicas)
    assert again == then


@pytest.mark.slow
@given(cases(), st.randoms(use_true_random=False))
@EXAMPLES
def test_the_order_of_members_never_matters(case: Case, rng: random.Random) -> None:
    first, then = owners_of(case)
    members = list(case.after)
    rng.shuffle(members)
    assert assign(first, members, partitions=case.partitions, replicas=case.replicas) == then
