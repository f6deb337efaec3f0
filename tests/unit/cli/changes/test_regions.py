"""`kvnode region add` and `remove`: the changes that their options become."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvproto import kv_pb2
from tests.support.fakes.rebalancing import RebalancingCluster
from tests.unit.cli.builders import Run

pytestmark = pytest.mark.slow


@pytest.fixture
def far() -> Iterator[RebalancingCluster]:
    moving = RebalancingCluster()
    with moving.node:
        yield moving


def test_region_add_plans_the_levels_the_region_and_its_nodes_together(
    run: Run, far: RebalancingCluster
) -> None:
    words = "region add us --node n8=127.0.0.1:8 --node n9=127.0.0.1:9,b --consistency each"
    status, _, errors = run(*words.split(), "--seeds", far.node.address)
    assert (status, "pass --yes" in errors, far.asked) == (2, True, [])
    *levels, region, first, second = far.planned[0].changes
    assert {each.set_regions.consistency for each in levels} == {"each"}
    assert region.add_region == kv_pb2.RegionJoins(name="us", replicas=2)
    nodes = [(each.id, each.region, each.rack) for each in (first.add_node, second.add_node)]
    assert nodes == [("n8", "us", ""), ("n9", "us", "b")]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("add us", "name each of the region's nodes"),
        ("add us --node n8", "--node must be ID=HOST:PORT"),
        ("add us --node n8=127.0.0.1:8", "choose the level of keyspace"),
        ("remove us --accept-loss", "--accept-loss requires --lost"),
    ],
)
def test_incomplete_options_change_nothing(
    run: Run, far: RebalancingCluster, words: str, message: str
) -> None:
    status, _, errors = run("region", *words.split(), "--yes", "--seeds", far.node.address)
    assert (status, message in errors, far.asked) == (2, True, []), errors
