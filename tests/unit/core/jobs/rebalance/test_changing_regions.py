"""Reads find every acknowledged write at each step of a region's addition or removal."""

import pytest

from kvnode.core.jobs.rebalance.steps import is_moving
from kvnode.core.keys import encode_key
from kvnode.core.ring.changes import AddNode, AddRegion, RemoveRegion, changed
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.types import Consistency, RegionState
from tests.support.core.cluster import Cluster, nothing
from tests.unit.core.builders import regional_topology

pytestmark = pytest.mark.slow

KEYS = [encode_key("default", b"%d" % number) for number in range(60)]


def read_until_done(cluster, scope, **options):
    """Read a different key at every moment, so that read repair cannot hide a missed write."""
    for key in KEYS[:-1] * 3:
        assert cluster.get(key, scope=scope, **options).value == b"v"
        if not any(
            is_moving(cluster[number].node.topology)
            for number in cluster.running
            if cluster.topology.by_number(number)
        ):
            assert cluster.get(KEYS[-1], scope=scope, **options).value == b"v"
            return
        cluster.advance(0.4)
    raise AssertionError("the change did not finish")


def test_a_region_that_is_being_added_never_reports_an_existing_key_as_missing():
    nodes = [AddNode(f"n{number}", f"new:{number}", region="us") for number in (4, 5, 6)]
    topology = changed(regional_topology({"eu": 3}), [AddRegion("us", 3), *nodes], b"")
    cluster = Cluster(topology)
    cluster.cut("us")
    for key in KEYS:
        cluster.put(key, b"v", scope=Scope("eu"))
    assert cluster.topology.region("us").state is RegionState.JOINING
    cluster.heal()
    read_until_done(cluster, Scope("us"), to=4)
    cluster.cut("us")
    assert {cluster.get(key, scope=Scope("us")).value for key in KEYS} == {b"v"}


def test_a_leaving_region_hands_over_the_writes_that_only_it_has():
    cluster = Cluster(regional_topology())
    cluster.cut("us")
    for key in KEYS:
        cluster.put(key, b"v", scope=Scope("us"))
    cluster.install(changed(cluster.topology, [RemoveRegion("us")], b""))
    cluster.heal()
    read_until_done(cluster, Scope("us"), to=1)


def test_a_global_write_on_one_survivor_is_read_after_its_other_replicas_are_lost():
    cluster, scope = Cluster(regional_topology()), Scope("eu", Consistency.GLOBAL)
    cluster.drops = lambda sender, receiver, message: receiver in (1, 2)
    for key in KEYS:
        cluster.put(key, b"v", scope=scope, to=4)
    cluster.stop(4, 5, 6)
    cluster.drops = nothing
    lost = RemoveRegion("us", lost=True, accepts_loss=True)
    cluster.install(changed(cluster.topology, [lost], b""), 1, 2, 3)
    read_until_done(cluster, scope, to=1)
