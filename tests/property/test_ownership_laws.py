"""The laws of ownership, for 3 to 200 nodes with racks and weights that come, change and leave.

What moves is compared with a bound from below. No law lets fewer copies move than

    gaps     copies of former owners and of those above their share rounded up, or
    dues     what those below their share rounded down lack,

whichever is more. Equal nodes without racks come within one copy a node (whose share is rounded up
is decided anew). With weights or racks the bound itself is too low, for it sees no rows: a newcomer
that is due every partition pushes one owner out of each that has no gap. What is allowed beyond it
there, a tenth and a quarter of all copies, catches blunders; docs/decisions/0002-ownership.md says
how near the true optimum is.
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
"""Fewer than the profile says: an example assigns up to 512 partitions to 200 nodes, twice."""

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
    """The lower bound that the module's docstring states."""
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
def test_owners_are_distinct_and_as_many_as_there_can_be(case: Case) -> None:
    width = min(case.replicas, len(case.after))
    known = {node.number for node in case.after}
    for row in owners_of(case)[1]:
        assert len(row) == len(set(row)) == width
        assert set(row) <= known


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_every_prefix_of_the_owners_lies_in_as_many_racks_as_it_can(case: Case) -> None:
    rack_of = {node.number: node.rack for node in case.after}
    racks = len(set(rack_of.values()))
    for row in owners_of(case)[1]:
        for length in range(1, len(row) + 1):
            assert len({rack_of[number] for number in row[:length]}) == min(length, racks)


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_a_racks_copies_differ_by_at_most_one_from_partition_to_partition(case: Case) -> None:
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
def test_without_racks_every_place_is_shared_evenly(case: Case) -> None:
    owners = owners_of(case)[1]
    owned, width = counts(owners), len(owners[0])
    for place in range(width):
        here = Counter(row[place] for row in owners)
        for number, total in owned.items():
            assert floor(total / width) <= here[number] <= ceil(total / width)


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_the_first_place_is_shared_evenly_whatever_the_racks(case: Case) -> None:
    owners = owners_of(case)[1]
    owned, width = counts(owners), len(owners[0])
    first = Counter(row[0] for row in owners)
    for number, total in owned.items():
        assert floor(total / width) <= first[number] <= ceil(total / width)


def exchanges(owners: Owners, place: int, rack_of: Mapping[int, str]) -> dict[int, set[int]]:
    """Return by whom each owner at a place could be replaced from later in one of its rows."""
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
def test_no_chain_of_exchanges_would_make_a_place_more_even(case: Case) -> None:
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
def test_equal_nodes_move_no_more_than_the_laws_demand_and_one_copy_a_node(case: Case) -> None:
    first, then = owners_of(case)
    assert moved(first, then) <= least_moves(case, first) + len(case.after)


@pytest.mark.slow
@given(cases(most_racks=1))
@EXAMPLES
def test_without_racks_little_moves_beyond_what_the_laws_demand(case: Case) -> None:
    first, then = owners_of(case)
    copies = sum(map(len, then))
    assert moved(first, then) <= least_moves(case, first) + len(case.after) + copies * 0.1


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_with_racks_that_stay_not_much_moves_beyond_what_the_laws_demand(case: Case) -> None:
    if {node.rack for node in case.before} != {node.rack for node in case.after}:
        return
    first, then = owners_of(case)
    copies = sum(map(len, then))
    assert moved(first, then) <= least_moves(case, first) + len(case.after) + copies * 0.25


@pytest.mark.slow
@given(cases())
@EXAMPLES
def test_a_second_look_moves_nothing(case: Case) -> None:
    then = owners_of(case)[1]
    again = assign(then, case.after, partitions=case.partitions, replicas=case.replicas)
    assert again == then


@pytest.mark.slow
@given(cases(), st.integers(0, 2**32))
@EXAMPLES
def test_a_second_look_moves_nothing_whatever_was_there_before(case: Case, chance: int) -> None:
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
