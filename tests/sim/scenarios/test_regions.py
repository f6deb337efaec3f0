"""Regions that are cut off from each other, and random plans with regions."""

import pytest

from kvclient._routing.hedging import SAMPLES_LEAST
from kvnode.core.base.batch import Family
from kvnode.core.ring.changes import RemoveRegion
from kvnode.core.ring.membership import ReplaceNode
from kvnode.core.ring.types import Consistency, RegionState, Resolve
from tests.sim.checks.history import OK
from tests.sim.checks.staged import NAME, SLOPPY, World
from tests.sim.checks.story import Broken
from tests.sim.run import run
from tests.sim.scenarios.region_stage import KEY, RegionStage
from tests.sim.scenarios.stage import SECOND_US, is_write
from tests.sim.workloads.feed_workloads import FeedWorkloads
from tests.sim.workloads.generate import REGION_SEEDS, generate
from tests.sim.workloads.latch_workload import LatchWorkload
from tests.support.scale import scaled
from tests.support.tiers import long_except
from tests.unit.core.builders import record, version

pytestmark = pytest.mark.slow

DAY_MS = 86_400_000
COUNTER = b"#c0"


@pytest.mark.parametrize("number", long_except(range(scaled(2, soak=200)), 1))
def test_plan_with_regions_breaks_no_invariant(number):
    violation = run(generate(REGION_SEEDS + number)).violation
    assert violation is None, f"{violation.invariant}: {violation.message}"


@pytest.mark.parametrize("one_way", [False, True])
def test_only_local_calls_work_through_a_cut_and_they_never_wait_for_the_link(one_way):
    stage = RegionStage(1, spare=1, sloppy=True)
    world, clients = stage.world, [stage.client(*nodes) for nodes in (stage.eu, stage.us)]
    for here in world.nodes_in("eu"):
        for there in stage.us:
            world.cut(here, there, one_way=one_way)
    for number, client in enumerate(clients * 8):
        began_us, value = world.now_us, b"%d" % number
        assert client.put(KEY, value).outcome == OK
        assert client.get(KEY).value == value
        assert world.now_us - began_us < 40_000
        stage.run(0.5)
    for level in ("global", "each"):
        how = {"consistency": level, "timeout_us": SECOND_US}
        assert clients[0].put(b"other", level.encode(), **how).outcome != OK
        assert clients[0].get(KEY, **how).outcome != OK
    assert not world.watch.hinted
    stage.check(value)


def test_deletes_on_both_sides_of_a_cut_of_days_stay_deleted_and_are_reaped_afterwards():
    stage = RegionStage(1, max_skew_ms=1_000, exchange_interval_ms=2_000)
    hosts, keys = stage.world.hosts.values(), {stage.eu[0]: KEY, stage.us[0]: b"other"}

    def stored(family):
        return [len(host.engine.spaces.families[family]) for host in hosts]

    for node, key in keys.items():
        stage.put(node, b"old", key)
    stage.until(stage.world.are_owners_equal)
    stage.separate(stage.eu)
    for node, key in keys.items():
        stage.put(node, None, key)
    for days in (1, 5, 30):
        for host in hosts:
            host.set_clock(days * DAY_MS)
        stage.run(15)
        assert stored(Family.TOMBSTONES) == [1] * 6
    stage.heal()
    stage.until(lambda: stored(Family.RECORDS) == stored(Family.TOMBSTONES) == [0] * 6)
    stage.check(None)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_local_write_survives_the_loss_of_a_node_during_a_cut(is_replaced):
    stage = RegionStage(1)
    world, (lost, holder, behind) = stage.world, stage.eu
    stage.put_on_two()
    if is_replaced:
        world.hosts[lost].down()
        world.watch.on_gone(lost)
        stage.leave_out(holder)  # A replacement needs a global majority.
        world.add_strangers(1)
        world.cut(holder, 7)
        world.change(behind, b"replace", ReplaceNode(f"n{lost}", "n7", "sim:7", lost=True))
        stage.until(lambda: 7 in world.hosts)
        stage.run(10)
        assert stage.get(behind).outcome != OK
    else:
        stage.wipe(lost)
    world.heal()
    stage.separate(stage.us, world.nodes_in("eu"))
    stage.run(5)
    assert stage.get(behind).value == b"new"
    stage.check(b"new")


@pytest.mark.parametrize("level", [*Consistency][: scaled(1, soak=3)])
def test_latches_exclude_within_the_level_of_their_keyspace(level):
    regions = (("eu", 3, 3), ("us", 3, 3))
    workload = LatchWorkload(
        1, 6, regions, n=6, r=4, w=4, consistency=level, resolve=Resolve.NEWEST
    )
    workload.run()
    assert workload.grants > 200


def test_checker_detects_a_hint_for_another_region():
    world = World(1, SLOPPY)
    fallback = min(world.cluster.hosts.keys() - {*world.owners})
    world.cluster.regions[fallback] = "us"
    with pytest.raises(Broken, match="16-hints-stay-in-region"):
        world.hints(fallback, world.owners[0], record(version("a1", key=NAME)))


def test_session_that_moves_reads_its_own_write_or_fails():
    stage = RegionStage(1)
    client = stage.client(*stage.eu, *stage.us)
    stage.separate(stage.eu)
    assert client.put(KEY, b"new").outcome == OK
    client.move_to("us")
    assert client.get(KEY).outcome != OK
    stage.heal()
    assert client.get(KEY).value == b"new"


def test_session_that_moves_forgets_nothing_by_an_increment():
    stage = RegionStage(1)
    client, counts = stage.client(*stage.eu, *stage.us), []
    stage.separate(stage.eu)
    stage.client(*stage.eu).add(COUNTER, 1, then=lambda *result: counts.append(result[-1]))
    stage.run(1)
    assert client.get(COUNTER).value == b"1"
    client.move_to("us")
    client.add(COUNTER, 4, then=lambda *result: counts.append(result[-1]))
    stage.run(1)
    assert counts == [b"1", b"4"]
    assert client.get(COUNTER).outcome != OK
    stage.heal()
    assert client.get(COUNTER).value == b"5"


def test_local_write_in_flight_needs_every_region_once_its_own_is_leaving():
    stage = RegionStage(1)
    world, (first, second, _) = stage.world, stage.eu
    stage.hold(is_write)
    write = stage.client(first).put(KEY, b"new", wait=False)
    world.change(first, b"remove", RemoveRegion("eu", False, False, "us"))
    stage.until(lambda: world.known_to(first).region("eu").state is RegionState.LEAVING)
    for message in [*world.network.links[first, second].held]:
        world.inject(first, second, message)
    stage.run(0.02)
    assert write.outcome is None


def test_checker_requires_only_the_attempt_that_ended_a_write():
    stage = RegionStage(1)
    world, (first, second, third) = stage.world, stage.eu
    client = stage.client(first, second)
    for _ in range(2 * SAMPLES_LEAST):  # A client hedges only once it knows the usual latency.
        client.get(KEY)
    stage.hold(is_write, [first])
    stage.hold(is_write, targets=[first])
    write = client.put(KEY, b"new", at=first)
    acknowledged = write.acked_dot
    stage.deliver(is_write, first, third)
    assert len(world.watch.acknowledgements) == 2
    assert write.acked_dot == acknowledged is not None


def test_cursor_survives_the_removal_of_the_only_other_region():
    stage = RegionStage(1, feed_s=3_600)
    world, workloads = stage.world, FeedWorkloads(stage.world, {})
    consumer = workloads.add("the consumer", "default", region="us", snapshot=True)
    consumer.follow()
    stage.put(stage.eu[0], b"old")
    stage.run(1)
    world.change(stage.us[0], b"remove", RemoveRegion("eu", False, False, "us"))
    stage.until(lambda: world.topology.keyspaces[0].n == 3)
    stage.put(stage.us[0], b"new")
    stage.until(lambda: not world.topology.is_multi_region)
    removed_us = world.now_us
    stage.until(lambda: consumer.view.caught_up_us > removed_us)
    assert not consumer.outcomes["consume expired"]
    assert consumer.view.latest[stage.key].state.value == b"new"
