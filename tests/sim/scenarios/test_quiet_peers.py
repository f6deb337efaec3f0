"""Clusters of many groups: their traffic per node, and failure detection between quiet peers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.jobs.reaping.reaped_expiry import ReapedExpiry
from kvnode.core.jobs.reaping.reaper import Reaper
from kvnode.core.jobs.rebalance.rebalancer import DiskUsage
from kvnode.core.membership.liveness.peer import PeerState
from kvnode.core.ring.partners import constantly_watched, partners_of
from tests.sim.checks.checker import OK
from tests.sim.scenarios.clusters import KEY, MS, NAME, SLOPPY, S, peer_states
from tests.sim.world import cluster as world
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.support import measurements
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

PUTS = 10
"""The number of puts for each node."""


def idle_cluster(seed, nodes=12):
    cluster = Cluster(seed, nodes=nodes, keyspace=SLOPPY)
    cluster.run(3 * S)
    assert set(peer_states(cluster).values()) == {PeerState.UP}
    return cluster


def strangers_of(cluster, node):
    """Return the members that share no partition with a node."""
    return sorted(cluster.hosts.keys() - partners_of(cluster.topology, node) - {node})


def down(cluster):
    return {pair for pair, state in peer_states(cluster).items() if state is not PeerState.UP}


def traffic(seed, nodes):
    """Return the frames between nodes per node and idle second, and the further ones per put."""
    cluster, frames = idle_cluster(seed, nodes), []
    cluster.run(10 * S)  # The first round of background work after a start involves all members.
    cluster.note_frame = lambda *_: frames.append(1)
    cluster.note_beat = lambda *_: frames.append(2)  # an unencoded heartbeat and its echo
    cluster.run(10 * S)  # a whole period of anti-entropy and of status reports
    idle = sum(frames) / nodes / 10
    frames.clear()
    client, began_us, puts = Client(cluster, 1), cluster.now_us, PUTS * nodes
    for number in range(puts):
        assert client.put(b"%d" % number, b"v").outcome == OK
    cluster.run((began_us - cluster.now_us) % (10 * S))  # up to the end of a period
    return idle, (sum(frames) - idle * nodes * (cluster.now_us - began_us) / S) / puts


@pytest.mark.long
@pytest.mark.timeout(900)
def test_traffic_per_node_does_not_grow_with_the_cluster(seed, monkeypatch):
    monkeypatch.setattr(world, "PARTITIONS", scaled(64, soak=256))
    nodes = scaled(36, soak=200)
    (few_idle, few_put), (idle, put) = traffic(seed, 12), traffic(seed, nodes)
    measurements.report_measurements(
        f"frames with 12 and {nodes} nodes",
        idle=f"{few_idle:.1f}, {idle:.1f}",
        per_put=f"{few_put:.2f}, {put:.2f}",
    )
    assert idle <= 1.5 * few_idle
    assert 0 < put <= 1.5 * few_put


def test_frozen_node_is_down_for_its_group_in_a_second_and_for_all_soon_after(seed):
    cluster = idle_cluster(seed)
    cluster.hosts[1].pause()
    cluster.run(1_100 * MS)
    assert {(node, 1) for node in partners_of(cluster.topology, 1)} <= down(cluster)
    cluster.run(600 * MS)
    assert down(cluster) == {(node, 1) for node in cluster.hosts if node != 1}
    cluster.hosts[1].resume()
    assert cluster.run(2 * S, until=lambda: not down(cluster))


@pytest.mark.long
def test_group_that_is_cut_off_as_a_whole_is_down_for_all_within_seconds(seed):
    cluster = idle_cluster(seed, nodes=24)
    outside = strangers_of(cluster, 1)
    pairs = {(a, b) for a in cluster.hosts if a not in outside for b in outside}
    for pair in pairs:
        cluster.cut(*pair)
    cluster.run(5 * S)
    assert down(cluster) == pairs | {(b, a) for a, b in pairs}


def test_report_of_a_silent_peer_alone_marks_it_down_nowhere_else(seed):
    cluster = idle_cluster(seed)
    partner, since_us = min(partners_of(cluster.topology, 1)), cluster.now_us
    cluster.cut(1, partner)
    cluster.run(5 * S)
    changed = {(node, change.event.node) for at, node, change in cluster.changes if at > since_us}
    assert changed == {(1, partner), (partner, 1)}


def test_cut_between_two_quiet_peers_is_found_in_turn(seed):
    cluster = idle_cluster(seed)
    other = strangers_of(cluster, 1)[-1]
    cluster.cut(1, other)
    cluster.run(9 * 600 * MS + 1_300 * MS)
    assert down(cluster) == {(1, other), (other, 1)}


def test_frozen_quiet_peer_is_suspected_as_soon_as_any_peer_that_has_a_request(seed):
    cluster = idle_cluster(seed)
    owner = cluster.owners(NAME)[0]
    coordinator, client = strangers_of(cluster, owner)[0], Client(cluster, 1)
    cluster.hosts[owner].pause()
    client.get(KEY, at=coordinator, r=3, wait=False)
    cluster.run(260 * MS)
    assert peer_states(cluster)[coordinator, owner] is PeerState.SILENT


def test_peer_is_watched_only_while_it_is_in_use(seed):
    cluster = idle_cluster(seed)
    owners = set(cluster.owners(NAME))
    coordinator = strangers_of(cluster, min(owners))[0]
    watched = cluster.hosts[coordinator].links.detector.watched
    Client(cluster, 1).get(KEY, at=coordinator, r=3)
    cluster.run(900 * MS)
    assert owners <= watched.keys()
    assert cluster.run(500 * MS, until=lambda: owners.isdisjoint(watched))


def test_latch_at_a_quiet_peer_outlasts_the_silence_timeout(seed):
    cluster = idle_cluster(seed)
    node, since_us = strangers_of(cluster, cluster.topology.owner_numbers[0][0])[0], cluster.now_us
    hold = cluster.hosts[node].incarnation.latches.acquire({"default": {2: 1}})
    cluster.run(8 * S)
    assert hold.is_granted
    assert len(hold.parts) == 2
    assert [change for change in cluster.changes if change[0] > since_us] == []


def test_node_watches_few_of_its_partners_in_other_regions(monkeypatch):
    monkeypatch.setattr(world, "PARTITIONS", 64)
    topology = world._topology(21, [replace(SLOPPY, n=6, r=4, w=4)], (("eu", 3, 3), ("us", 18, 3)))
    assert len(partners_of(topology, 1)) == 20
    assert len(constantly_watched(topology, 1)) == 2 + 6
    assert {2, 3} <= constantly_watched(topology, 1)


@pytest.mark.long
def test_all_members_learn_of_a_large_change_in_disk_usage_in_one_period(seed):
    cluster = idle_cluster(seed, nodes=24)
    cluster.hosts[1].incarnation.rebalancer.disk_usage = lambda: DiskUsage(1 << 30, 1 << 30)
    cluster.run(10 * S)
    for host in cluster.hosts.values():
        assert host.incarnation.rebalancer.view.statuses[1].bytes == 1 << 30


@pytest.mark.long
def test_reaping_asks_no_more_members_per_second_in_a_larger_cluster(seed, monkeypatch):
    cluster, passes = idle_cluster(seed, nodes=24), []
    reaper = cluster.hosts[1].incarnation.background.reaper
    every = range(cluster.topology.partitions)
    monkeypatch.setattr(Reaper, "_due", lambda self: [*every] if self is reaper else [])
    monkeypatch.setattr(ReapedExpiry, "on_requested", lambda *_: passes.append(cluster.now_us))
    cluster.run(15 * S)
    assert 0 < 23 * len(passes) / 15 <= 8


def test_all_nodes_soon_know_of_a_wrong_clock_and_of_its_correction(seed):
    cluster = idle_cluster(seed, nodes=24)
    for ahead_ms, wrong in ((3_600_000, {1}), (0, set())):
        cluster.hosts[1].set_clock(ahead_ms)
        cluster.run(1_200 * MS)
        assert all(host.incarnation.skews.wrong == wrong for host in cluster.hosts.values())


def test_no_clock_stays_wrong_or_corrected_when_all_jump_together(seed):
    cluster = idle_cluster(seed, nodes=24)
    for ahead_ms in (5_000, 3_600_000):
        for host in cluster.hosts.values():
            host.set_clock(ahead_ms)
        cluster.run(1_200 * MS)
        for host in cluster.hosts.values():
            assert (host.incarnation.skews.wrong, host.correction_ms) == (set(), 0)


def test_copy_of_a_running_node_is_refused_by_a_quiet_peer_that_cannot_probe_the_original(seed):
    cluster = idle_cluster(seed)
    other = cluster.hosts[strangers_of(cluster, 1)[0]]
    original = cluster.hosts[1].local.identity.incarnation
    assert cluster.run(
        10 * S, until=lambda: cluster.now_us - other.transport.accepted[1].links[0].received_us > S
    )
    other.transport._who_answers = lambda _: 0
    cluster.copy_identity(1)
    cluster.run(3 * S)
    assert other.local.peers.newest("n1").incarnation == original


def test_idle_node_polls_its_detector_once_per_heartbeat(seed, monkeypatch):
    cluster, polls = idle_cluster(seed), []
    detector = cluster.hosts[1].links.detector
    poll = detector.poll
    monkeypatch.setattr(detector, "poll", lambda now: polls.append(now) or poll(now))
    cluster.run(10 * S)
    assert 50 <= len(polls) <= 55
