"""Sessions whose watermark lies beyond a gap that a lost dot has left in the node clocks."""

from __future__ import annotations

import pytest

from tests.sim.checks.checker import OK
from tests.sim.scenarios.clusters import KEY, NAME, REAP_US, S, cluster_of, reaped_everywhere
from tests.sim.scenarios.gap_stage import CHECKED_US, Gap
from tests.sim.world.client import Client

pytestmark = pytest.mark.slow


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


def test_session_whose_own_write_was_lost_in_a_checked_gap_keeps_reading(seed):
    gap = Gap(seed, is_own=True)
    gap.cluster.run(CHECKED_US)
    for _ in range(2):
        read = gap.client.get(gap.unsent)
        assert (read.outcome, read.value) == (OK, None)


def test_session_that_saw_a_reaped_delete_keeps_reading_a_later_write_beyond_a_gap(seed):
    """Only the node clocks cover the delete, and only the record covers the later write."""
    cluster = cluster_of(seed)
    _, b, _ = cluster.owners(NAME)
    reader = Client(cluster, 2)
    assert reader.put(KEY, b"old", at=b, w=3).outcome == OK
    assert reader.delete(KEY, at=b).outcome == OK
    assert cluster.run(2 * REAP_US, until=lambda: reaped_everywhere(cluster))
    Gap(seed, is_lost=False, cluster=cluster)
    for _ in range(3):
        read = reader.get(KEY, at=b)
        assert (read.outcome, read.value) == (OK, b"v")
