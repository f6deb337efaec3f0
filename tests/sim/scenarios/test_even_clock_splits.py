"""Half of the running nodes have a wrong clock. The other half must serve, and only that half."""

from __future__ import annotations

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.ring.types import Keyspace
from tests.sim.checks.healing import end_well
from tests.sim.checks.history import OK
from tests.sim.scenarios.region_stage import KEY, RegionStage
from tests.sim.scenarios.stage import SECOND_US, Stage
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow

both_ways = pytest.mark.parametrize("ahead_ms", [120_000, -120_000])


def stage_of(nodes, **keyspace):
    world = Cluster(1, nodes=nodes, keyspace=Keyspace(name="default", **keyspace))
    stage = Stage(world, encode_key("default", KEY))
    stage.run(2)
    return stage


def set_clocks(stage, nodes, ahead_ms):
    for node in nodes:
        stage.world.hosts[node].set_clock(ahead_ms)
    stage.run(1.5)


def refusing(stage):
    running = {number: host.incarnation for number, host in stage.world.hosts.items()}
    return {number for number, node in running.items() if node and node.coordinator.clock_is_off}


def assert_serves(stage, node, value):
    """A write through the node has the true timestamp and expiry."""
    client = stage.client(node)
    assert client.put(KEY, value, ttl_ms=30_000).outcome == OK
    read = client.get(KEY)
    assert (read.outcome, read.value) == (OK, value)
    assert abs(client.engine.clock.wall_ms(client.now_s) - stage.world.wall_ms) < 1_000


@pytest.mark.long
@both_ways
def test_region_serves_while_the_other_jumps_restarts_and_is_corrected(ahead_ms):
    stage = RegionStage(1)
    set_clocks(stage, stage.eu, ahead_ms)
    for restarted in ((), stage.us, stage.eu, stage.us):
        stage.restart(*restarted)
        stage.run(3)
        assert refusing(stage) == {*stage.eu}
        assert_serves(stage, stage.us[0], b"v")
    assert stage.client(*stage.eu).put(KEY, b"no", timeout_us=SECOND_US).outcome != OK
    stage.world.hosts[stage.us[2]].down()
    stage.run(3)
    assert refusing(stage) == {*stage.eu}
    assert_serves(stage, stage.us[0], b"two against three")
    set_clocks(stage, stage.eu, 0)
    assert not refusing(stage)
    stage.world.hosts[stage.us[2]].start()
    stage.put(stage.us[0], b"last")
    stage.run(2)
    stage.check(b"last")


@both_ways
@pytest.mark.parametrize("is_restarted", [False, True])
def test_one_dead_node_and_one_wrong_clock_among_three_leave_a_quorum(ahead_ms, is_restarted):
    stage = stage_of(3)
    right, wrong, dead = stage.nodes
    stage.world.hosts[dead].down()
    set_clocks(stage, [wrong], ahead_ms)
    if is_restarted:
        stage.restart(wrong)
        stage.run(2)
    assert refusing(stage) == {wrong}
    assert_serves(stage, right, b"v")


@both_ways
@pytest.mark.parametrize("wrong", [slice(0, 1), slice(0, 3)], ids=["one replica", "all replicas"])
def test_write_is_not_forwarded_to_a_node_whose_clock_is_wrong(ahead_ms, wrong):
    stage = stage_of(6)
    set_clocks(stage, stage.nodes[wrong], ahead_ms)
    for node in stage.nodes[3:]:
        put = stage.client(node).put(KEY, b"%d" % node)
        assert (put.outcome, put.attempts) == (OK, 1)
    set_clocks(stage, stage.nodes, 0)
    end_well(stage.world, [("default", KEY)])


def test_forwarded_write_goes_on_if_its_coordinators_clock_has_just_jumped():
    stage = stage_of(5)
    client = stage.client(stage.nodes[3])
    assert client.put(KEY, b"before").outcome == OK
    stage.world.hosts[stage.nodes[0]].set_clock(120_000)
    put = client.put(KEY, b"after")
    assert (put.outcome, put.attempts) == (OK, 1)


def test_no_side_serves_if_a_majority_has_shown_both_times():
    stage = stage_of(4)
    set_clocks(stage, stage.nodes, 120_000)
    assert not refusing(stage)
    set_clocks(stage, stage.nodes[:2], 0)
    assert refusing(stage) == {*stage.nodes}
    set_clocks(stage, stage.nodes, 0)
    set_clocks(stage, stage.nodes[:2], 120_000)
    assert refusing(stage) == {*stage.nodes[:2]}


def test_side_that_serves_in_an_even_split_does_nothing_irreversible():
    stage = stage_of(4)
    set_clocks(stage, stage.nodes[:2], 120_000)
    assert not any(host.incarnation._is_time_sure() for host in stage.world.hosts.values())


@both_ways
def test_client_drops_the_time_of_a_node_that_has_found_its_clock_wrong(ahead_ms):
    stage = stage_of(3)
    right, wrong, dead = stage.nodes
    stage.world.hosts[dead].down()
    stage.world.hosts[wrong].end("killed")
    client = stage.client(right, wrong)
    stage.run(21)  # The client's first sample of the time expires.
    stage.separate([wrong])
    stage.world.hosts[wrong].set_clock(ahead_ms)
    stage.world.hosts[wrong].start()
    stage.run(2)
    client.get(KEY, at=wrong, timeout_us=SECOND_US)
    stage.reconnect()
    stage.run(2)
    assert client.get(KEY, at=wrong).outcome == OK
    assert abs(client.engine.clock.wall_ms(client.now_s) - stage.world.wall_ms) < 1_000
    assert client.put(KEY, b"v").outcome == OK


def test_client_avoids_a_node_whose_clock_is_wrong_for_all_keys():
    stage = stage_of(3)
    client = stage.client(*stage.nodes)
    set_clocks(stage, stage.nodes[:1], 120_000)
    puts = [client.put(b"%d" % number, b"v") for number in range(30)]
    assert {put.outcome for put in puts} == {OK}
    assert sum(put.attempts for put in puts) == len(puts) + 1
