"""Which nodes a load balancer keeps, by the partitions in which they reach a quorum."""

from dataclasses import replace
from itertools import combinations

import pytest

from kvnode.core.ring.availability import served_partitions
from kvnode.core.ring.types import Consistency
from tests.unit.core.builders import DEFAULT, regional_topology, topology


def is_available(cluster, *linked):
    return 2 * served_partitions(cluster, linked[0], {*linked}) >= cluster.partitions


@pytest.mark.parametrize("count", [3, 4, 5, 6, 9])
def test_one_side_of_every_network_partition_is_available_but_never_a_lone_node(count):
    cluster, everyone = topology(count), set(range(1, count + 1))
    for size in range(1, count // 2 + 1):
        for side in combinations(everyone, size):
            assert is_available(cluster, *side) or is_available(cluster, *everyone - {*side})
            assert size > 1 or not is_available(cluster, *side)


def test_any_three_of_five_nodes_are_available():
    assert all(is_available(topology(5), *alive) for alive in combinations(range(1, 6), 3))


def test_a_quorum_of_all_replicas_does_not_make_every_node_unavailable():
    assert is_available(topology(keyspaces=[replace(DEFAULT, w=3)]), 1, 2)


def test_a_lone_node_is_available_only_if_the_default_keyspace_needs_one_replica():
    cache = replace(DEFAULT, r=1, w=1)
    assert is_available(topology(keyspaces=[cache]), 1)
    assert not is_available(topology(keyspaces=[DEFAULT, replace(cache, name="cache")]), 1)


def test_a_region_with_local_quorums_is_available_without_the_others():
    assert is_available(regional_topology(), 1, 2)
    assert not is_available(regional_topology(), 1, 4, 5, 6)


@pytest.mark.parametrize("level", [Consistency.GLOBAL, Consistency.EACH])
def test_without_local_quorums_only_the_regions_with_a_majority_are_available(level):
    cluster = regional_topology({"eu": 3, "us": 3, "ap": 3}, consistency=level)
    assert is_available(cluster, *range(1, 7))
    assert not is_available(cluster, 7, 8, 9)
