"""Tests for refusing counters during an upgrade, on a simulated cluster."""

from __future__ import annotations

from kvnode.core.ring.features import FeatureLevel
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.support.core.simulated_counter import count


def test_increments_are_refused_while_a_member_does_not_support_counters() -> None:
    world = Cluster(1, nodes=3)
    client = Client(world, 1)
    world.run(3_000_000)  # All nodes are connected and have reported their capabilities.
    for host in world.hosts.values():
        assert host.incarnation is not None
        host.incarnation.peer_levels.record(3, FeatureLevel.V0_1)
    assert count(world, client, 1)[0] == "not applied"
    for host in world.hosts.values():
        assert host.incarnation is not None
        host.incarnation.peer_levels.record(3, FeatureLevel.V0_2)
    assert count(world, client, 1) == ("ok", b"1")
