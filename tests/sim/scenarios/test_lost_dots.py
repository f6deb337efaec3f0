"""Sessions whose watermark lies beyond a gap that a lost dot has left in the node clocks."""

from __future__ import annotations

from dataclasses import replace
from itertools import count, islice

import pytest

from kvclient.bounds import BOUNDS
from kvnode.core.keys import encode_key
from tests.sim.checks.checker import FAILED, OK
from tests.sim.checks.story import Broken
from tests.sim.scenarios.clusters import KEY, MS, NAME, S, cluster_of, until
from tests.sim.world.client import Client

pytestmark = pytest.mark.slow

CHECKED_US = 90 * S
"""The time within which the replicas of a healthy cluster have checked a gap."""


class Gap:
    """A session that has written KEY through a node, just after a write that only that node has."""

    def __init__(self, seed, *, is_lost=True, is_own=False):
        self.cluster = cluster = cluster_of(seed)
        self.replicas = a, b, c = cluster.owners(NAME)
        self.partition = cluster.partition_of(NAME)
        keys = (b"%d" % number for number in count())
        near = (k for k in keys if cluster.partition_of(encode_key("default", k)) == self.partition)
        self.unsent, self.other = islice(near, 2)
        self.client = client = Client(cluster, 0, bounds=replace(BOUNDS, session_keys=1))
        for peer in (b, c):
            cluster.network.links[a, peer].holds = lambda _: True
        writer = client if is_own else Client(cluster, 1)
        writer.put(self.unsent, b"unsent", at=a, w=1)
        for peer in (b, c):
            cluster.network.forget(a, peer)
        assert client.put(KEY, b"v", at=a, w=3).outcome == OK
        assert client.put(self.other, b"v", at=b, w=3).outcome == OK  # folds KEY into the watermark
        cluster.hosts[a].kill()
        if is_lost:
            cluster.watch.is_unsafe = True  # The write was acknowledged with w = 1.
            cluster.hosts[a].wipe()
            cluster.hosts[a].start()
            until(cluster, lambda: self.replica(a).is_proven)

    def replica(self, node):
        return self.cluster.hosts[node].incarnation.replica


def test_session_reads_beyond_a_gap_before_the_replicas_have_checked_it(seed):
    gap = Gap(seed)
    assert gap.client.get(KEY).value == b"v"
    assert gap.client.session.lost == 0


def test_session_reads_beyond_a_checked_gap_while_any_one_node_is_down(seed):
    gap = Gap(seed)
    cluster, client = gap.cluster, gap.client
    cluster.run(CHECKED_US)
    for host in cluster.hosts.values():
        cluster.isolate(host.number)
        client.cut(host.number)
        cluster.run(3 * S)
        for key in (KEY, gap.other):
            read = client.get(key)
            assert (read.outcome, read.value) == (OK, b"v")
        cluster.heal()
        client.reconnect(host.number)
        cluster.run(3 * S)


def test_session_does_not_skip_a_write_that_a_stopped_replica_still_has(seed):
    gap = Gap(seed, is_lost=False, is_own=True)
    gap.cluster.run(CHECKED_US)
    assert gap.client.get(gap.unsent, timeout_us=500 * MS).outcome == FAILED
    gap.cluster.hosts[gap.replicas[0]].start()
    assert gap.client.get(gap.unsent).value == b"unsent"


def test_session_whose_own_write_was_lost_in_a_checked_gap_keeps_reading(seed):
    gap = Gap(seed, is_own=True)
    gap.cluster.run(CHECKED_US)
    for _ in range(2):
        read = gap.client.get(gap.unsent)
        assert (read.outcome, read.value) == (OK, None)


def test_checker_detects_a_bridge_over_a_write_that_a_node_still_has(seed):
    gap = Gap(seed, is_lost=False, is_own=True)
    for node in gap.replicas[1:]:
        clock = gap.replica(node).node_clock
        clock.bridge(gap.partition, {actor: end for (_, actor), end in clock.gap_ends().items()})
    with pytest.raises(Broken, match="gives up what node"):
        gap.client.get(gap.unsent)
