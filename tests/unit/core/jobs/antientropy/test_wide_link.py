"""Repair between regions, and the lag that it reports, in simulated time."""

from __future__ import annotations

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import PutResult, ReplicaWrite
from kvnode.core.ring.quorums import Scope
from kvnode.core.settings import Limits
from kvnode.core.writes.put import Put
from tests.support.core.wide_link import WideCluster, two_regions
from tests.unit.core.builders import KEY

EU = Scope("eu")


def write(cluster, count, value, scope=EU):
    for at in range(count):
        assert isinstance(
            cluster.put(encode_key("default", b"%d" % at), value, scope=scope), PutResult
        )


def lags_s(cluster):
    return [cluster.status(number).region_links[0].lag_ms / 1_000 for number in cluster.hosts]


def test_writes_that_an_overflowing_link_dropped_show_in_the_lag_and_arrive_by_themselves():
    cluster = WideCluster(two_regions(1), Limits(outbox_bytes=1 << 20), bytes_per_s=100_000)
    cluster.advance(15)
    write(cluster, 60, bytes(50_000))
    written_at = cluster.now
    assert cluster.overflows == 2

    def lag_covers_the_writes():
        assert min(lags_s(cluster)) >= (cluster.now - written_at) / 1e6

    assert cluster.seconds_to_agree(60, every_tenth=lag_covers_the_writes) > 20
    cluster.advance(11)
    assert len(cluster[2].stored()) == 60
    assert max(lags_s(cluster)) < 11
    assert cluster.overflows == 2, "repair must not overflow the link again"


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["eu", "us"])
def test_large_values_cross_a_slow_link_once_and_without_timeouts(writer):
    cluster = WideCluster(two_regions(1), bytes_per_s=500_000)
    cluster.cut("us")
    write(cluster, 40, bytes(500_000), Scope(writer))
    cluster.heal()
    cluster.seconds_to_agree(55)
    assert cluster.crossed_bytes < 41 * 500_000
    assert not any(line.broken_off for *_, line in cluster[1].background.schedule.progress)


def seconds_to_catch_up(delay_ms, missed, shared, *, is_busy, size=1, partitions=64):
    cluster = WideCluster(two_regions(size, partitions=partitions), delay_ms=delay_ms)
    cluster.cut("us")
    cluster.fill(range(missed), cluster.nodes_in("eu"))
    cluster.fill(range(missed, missed + shared), cluster.hosts)
    cluster.heal()

    def read():
        for number in cluster.hosts if is_busy else ():
            cluster.get(KEY, to=number, scope=Scope(cluster.topology.region_of[number]))

    return cluster.seconds_to_agree(600, every_tenth=read)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(("shared", "is_busy"), [(0, True), (8_000, False)])
def test_a_delay_of_40_ms_at_most_doubles_the_time_to_catch_up(shared, is_busy):
    near, far = (seconds_to_catch_up(ms, 3_000, shared, is_busy=is_busy) for ms in (0, 40))
    assert near < far <= 2 * near


def test_the_lag_grows_while_a_connected_peer_receives_no_repairs():
    cluster = WideCluster(two_regions(1))
    cluster.drops = lambda *envelope: isinstance(envelope[2], ReplicaWrite)
    cluster.fill([1], [2])
    cluster.advance(40)
    assert min(lags_s(cluster)) == 40


@pytest.mark.slow
def test_a_cut_shows_its_lag_and_blocked_tombstones_until_it_heals():
    cluster = WideCluster(two_regions(2))
    cluster.advance(5)
    cluster.cut("us")
    cluster.run(cluster.write_request(Put(b"v", cluster.wall_ms + 1_000, False), scope=EU))
    cluster.advance(300)
    (link,) = cluster.status(1).region_links
    assert (link.region, link.reachable_nodes, link.is_lag_partial) == ("us", 0, False)
    assert 300_000 <= link.lag_ms <= 305_000
    assert cluster.status(1).blocked_tombstones == 1
    cluster.restart(3, is_connected=False)
    cluster.advance(1)
    assert cluster.status(3).region_links[0].is_lag_partial
    cluster.heal()
    cluster.advance(15)
    assert max(lags_s(cluster)) < 11
    assert cluster.status(1).blocked_tombstones == 0
