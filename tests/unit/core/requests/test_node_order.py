"""The ranking of replicas, which must stay that of the previous release."""

from itertools import combinations

import pytest

from kvnode.core.requests.node_order import best_first
from tests.unit.core.builders import regional_topology

AGAINST = {
    "suspects": lambda worse, better: {worse},
    "in_failing_region": lambda worse, better: {worse},
    "short_of_space": lambda worse, better: {worse},
    "slow": lambda worse, better: {worse},
    "in_use": lambda worse, better: {better},
    "near": lambda worse, better: better,
    "stragglers": lambda worse, better: {worse},
}
"""For each criterion, strongest first, the argument that ranks one node below another."""
TOPOLOGY = regional_topology()


@pytest.mark.parametrize(("stronger", "weaker"), [*combinations(AGAINST, 2)])
def test_stronger_criterion_outweighs_a_weaker_one(stronger, weaker):
    criteria = {weaker: AGAINST[weaker](2, 1)}
    assert best_first(TOPOLOGY, [2, 1], **criteria) == [1, 2]
    criteria[stronger] = AGAINST[stronger](1, 2)
    assert best_first(TOPOLOGY, [1, 2], **criteria) == [2, 1]


def test_equally_good_nodes_keep_their_order():
    assert best_first(TOPOLOGY, [5, 1, 4, 2]) == [5, 1, 4, 2]
    assert best_first(TOPOLOGY, [3, 2, 1], suspects={2, 3}, slow={3}) == [1, 3, 2]


def test_straggler_in_the_same_region_comes_before_other_regions():
    assert best_first(TOPOLOGY, [1, 4, 6, 5], near=5, stragglers={4}) == [5, 6, 4, 1]
