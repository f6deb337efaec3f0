"""Properties of placement in groups, over random racks, weights and changes of membership.

Invariants:
- A partition's owners are distinct, and lie in as many racks as the cluster offers.
- No node is much busier than it would be without groups, and none is left idle.
- Placing the same members again moves nothing.
- With equal weights, a node has few peers, and a change moves few replicas.
"""

from __future__ import annotations

import random
from collections import Counter
from itertools import chain

import pytest

from bench.placement import counted
from kvnode.core.ring.assignment.components import connected
from kvnode.core.ring.assignment.evenness import OVERLOAD, GroupNode
from kvnode.core.ring.assignment.ownership import assign, shares
from kvnode.core.ring.assignment.placement import Splitting, place
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

HISTORIES = scaled(12, soak=2_000)
ANY_NODE = range(1, 10_000)
WEIGHTS = ((1,), (1,), (1, 2), (1, 1, 1, 4), (0.5, 1, 1.3, 3), (0.01, 1, 1))


def placed(owners, members, **arguments):
    return place(owners, members, connected(owners, ANY_NODE), **arguments)


def check(owners, members, *, partitions, replicas, has_smaller_n):
    rack_of = {member.number: member.rack for member in members}
    width = min(replicas, len(members))
    for nodes in owners:
        assert len({*nodes}) == len(nodes) == width
        assert len({rack_of[node] for node in nodes}) == min(width, len({*rack_of.values()}))
    share = shares(members, partitions=partitions, replicas=replicas)
    busiest = max(share[member.number] / member.weight for member in members)
    owned = Counter(chain.from_iterable(owners))
    for number, rack, weight in members:
        is_lightest = all(other.weight >= weight for other in members if other.rack == rack)
        limit = min(busiest * weight, 2 * share[number])
        # Both the group's partitions and the node's part of them are rounded.
        assert owned[number] < OVERLOAD * limit + 2, number
        assert owned[number] > share[number] / (3 if is_lightest else 1.3) - 2, number
    again = placed(
        owners, members, partitions=partitions, replicas=replicas, has_smaller_n=has_smaller_n
    )
    assert [{*nodes} for nodes in again] == [{*nodes} for nodes in owners]


def play(rng):
    racks, weights = rng.choice((1, 1, 2, 3, 4, 7)), rng.choice(WEIGHTS)
    shape = {"partitions": rng.choice((16, 64, 128)), "replicas": rng.choice((2, 3, 3, 3, 4, 5))}
    sizes = {**shape}
    shape["has_smaller_n"] = rng.random() < 0.5
    numbers = iter(ANY_NODE)

    def node(number):
        return GroupNode(number, f"r{rng.randrange(racks)}", rng.choice(weights))

    members, owners = [node(next(numbers)) for _ in range(rng.randint(3, 24))], ()
    for _ in range(12):
        before = owners
        owners = placed(before, members, **shape)
        check(owners, members, **shape)
        if len(members) <= 5:
            assert owners == assign(before, members, **sizes)
        kind = rng.choice(("add", "add", "remove", "remove", "alter", "regroup"))
        if kind == "add" or len(members) < 4:
            members += [node(next(numbers)) for _ in range(rng.choice((1, 1, 3)))]
        elif kind == "remove":
            members = rng.sample(members, len(members) - rng.choice((1, 1, 2)))
        elif kind == "alter":
            members.append(node(members.pop(rng.randrange(len(members))).number))
        else:
            owners = placed(owners, members, **shape, splitting=Splitting.ALWAYS)
            check(owners, members, **shape)


@pytest.mark.parametrize("part", long_except(range(4), 0, 1))
def test_placement_is_valid_even_and_stable_after_any_changes(part):
    for at in range(part, HISTORIES, 4):
        seed = derive(run_seed(), f"groups {at}")
        try:
            play(random.Random(seed))
        except Exception as exc:
            exc.add_note(f"history {at}, seed {seed}")
            raise


@pytest.mark.parametrize("racks", long_except([1, 2, 3, 8], 3))
def test_100_random_adds_and_removals_keep_peers_and_movement_within_the_targets(racks):
    found = counted(nodes=24, partitions=256, racks=racks, changes=100, seed=1)

    assert found.peers <= 4
    assert found.add <= 2
    assert found.remove <= 2.5
    assert found.add_group <= 1.1
