"""Peers distinguish a snapshot of a running node from a crash."""

from __future__ import annotations

import pytest

from tests.sim.checks.checker import OK
from tests.sim.scenarios.clusters import KEY, NAME
from tests.sim.scenarios.stage import Stage
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("case", ["replica", "coordinator", "peers restart", "starts alone"])
def test_snapshot_that_lacks_one_write_is_detected_once(seed, case):
    stage = Stage(Cluster(seed, nodes=3), NAME)
    a, b, c = stage.nodes
    host = stage.world.hosts[c]
    stage.run(1)
    image = host.disk.image()
    assert stage.client(c if case == "coordinator" else a).put(KEY, b"1", w=3).outcome == OK
    if case != "replica":
        stage.run(3 if case == "peers restart" else 0.5)
    host.kill()
    host.restore(image)
    if case == "peers restart":
        stage.restart(a, b)
    if case == "starts alone":
        stage.separate((c,))
        host.start()
        stage.restart(c)
    else:
        host.start()
    stage.reconnect()
    stage.until(lambda: host.incarnation.replica.is_proven)
    assert host.incarnation.replica.losses == 1
    stage.restart(c)
    assert host.incarnation.replica.losses == 0


def test_power_failure_with_unsynced_writes_is_not_taken_for_a_rollback(seed):
    stage = Stage(Cluster(seed, nodes=3), NAME)
    a, _, c = stage.nodes
    host, client = stage.world.hosts[c], stage.client(a)
    assert client.put(KEY, b"1", w=3).outcome == OK
    host.disk.sync_us = 2_000_000
    assert client.put(KEY, b"2").outcome == OK
    stage.run(0.5)
    host.end()
    assert host.disk.unsynced
    host.disk.crash(host.crash_chance(), keeps=False)
    host.start()
    stage.until(lambda: len(host.incarnation.coordinator.reachable) >= 2)
    assert host.incarnation.replica.losses == 0


@pytest.mark.parametrize("wipes", [1, 2])
def test_refilled_node_stays_proven_when_a_peers_snapshot_knows_an_older_run(seed, wipes):
    stage = Stage(Cluster(seed, nodes=3), NAME)
    a, b, c = stage.nodes
    restored, wiped = stage.world.hosts[a], stage.world.hosts[b]
    stage.run(3)
    image = restored.disk.image()
    stage.restart(b)
    assert stage.client(c).put(KEY, b"1", w=3).outcome == OK
    for _ in range(wipes):
        stage.wipe(b)
        stage.run(1)
        stage.until(lambda: wiped.incarnation.replica.is_proven)
    losses = wiped.incarnation.replica.losses
    restored.kill()
    restored.restore(image)
    restored.start()
    stage.run(0.5)
    assert wiped.incarnation.replica.losses == losses
    assert stage.client(b).get(KEY).value == b"1"
