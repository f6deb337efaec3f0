"""A node whose syncs hang is avoided like one that is down, unless all disks are slow."""

from __future__ import annotations

import pytest

from kvnode.core.membership.liveness.peer import PeerState
from tests.sim.checks.checker import OK
from tests.sim.checks.healing import end_well
from tests.sim.scenarios.clusters import KEY, NAME, S, idle_cluster_of, peer_states
from tests.sim.world.client import Client


def test_peers_consider_a_node_down_until_its_sync_ends(seed):
    cluster = idle_cluster_of(seed, sloppy=False)
    stalled, client = cluster.owners(NAME)[0], Client(cluster, 0)
    usual_us, cluster.hosts[stalled].disk.sync_us = cluster.hosts[stalled].disk.sync_us, 20 * S
    assert client.put(KEY, b"first").outcome == OK
    cluster.run(2 * S)
    cluster.hosts[stalled].disk.sync_us = usual_us
    assert {state for (_, of), state in peer_states(cluster).items() if of == stalled} == {
        PeerState.DOWN
    }
    began_us = cluster.now_us
    assert client.put(KEY, b"second", at=None).outcome == OK
    assert client.get(KEY).value == b"second"
    assert cluster.now_us - began_us < S // 10
    cluster.run(20 * S)
    assert set(peer_states(cluster).values()) == {PeerState.UP}
    end_well(cluster, [("default", KEY)])


@pytest.mark.slow
def test_a_cluster_whose_disks_are_all_slow_keeps_serving(seed):
    cluster = idle_cluster_of(seed, sloppy=False)
    for host in cluster.hosts.values():
        host.disk.sync_us = 3 * S // 2
    client = Client(cluster, 0)
    for number in range(12):
        value = b"%d" % number
        assert client.put(KEY, value, timeout_us=10 * S, wait=True).outcome == OK
        assert client.get(KEY, timeout_us=10 * S).value == value
