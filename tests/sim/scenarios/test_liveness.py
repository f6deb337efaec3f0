"""Failure detection in whole clusters: its speed, its stability, and operations meanwhile."""

from __future__ import annotations

import random

import pytest

from kvnode.core.membership.liveness.peer import PeerState
from kvnode.core.messages.events import NodeNumber
from kvnode.runtime.peers.inbound import InboundLink
from tests.sim.checks.checker import OK
from tests.sim.scenarios.clusters import KEY, MS, NAME, S, idle_cluster_of, peer_states
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.support.scale import scaled

MINUTE_US = 60 * S


def state_changes(
    cluster: Cluster, here: NodeNumber, there: NodeNumber, since_us: int
) -> list[str]:
    """Return the names of the state changes that a node has seen for a peer."""
    return [
        type(change.event).__name__
        for at, who, change in cluster.changes
        if at >= since_us and who == here and change.event.node == there
    ]


def test_heartbeats_are_encoded_only_on_new_or_faulty_links_or_with_a_new_topology(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    received: list[int] = []
    answer = InboundLink.answer_heartbeat

    def noting(self: InboundLink) -> None:
        if self.echo:  # otherwise the node announces a topology
            received.append(self.number)
        answer(self)

    monkeypatch.setattr(InboundLink, "answer_heartbeat", noting)
    cluster = idle_cluster_of(seed)
    assert len(received) >= 5 * 4, "the first of each stream"
    received.clear()
    cluster.run(S)
    assert received == []
    cluster.network.links[1, 2].duplicates = 0.01
    cluster.run(S)
    assert set(received) == {1, 2}
    received.clear()
    cluster.network.links[1, 2].duplicates = 0.0
    cluster.follow(3, cluster.topology.with_members(cluster.topology.members))
    cluster.run(S)
    assert received, "a topology is news"
    epochs = {host.local.topology.epoch for host in cluster.hosts.values() if host.local}
    assert epochs == {2}


def most_in_a_minute(cluster: Cluster, since_us: int) -> int:
    """Return the most state changes that one node saw for one peer within any minute."""
    most = 0
    for pair in peer_states(cluster):
        instants = [
            at
            for at, who, change in cluster.changes
            if at >= since_us and (who, change.event.node) == pair
        ]
        most = max(most, *(sum(at <= it < at + MINUTE_US for it in instants) for at in instants), 0)
    return most


def read_until(cluster: Cluster, clients: list[Client], until_us: int) -> None:
    """Read and write a few times a second until `until_us`."""
    number = 0
    while cluster.now_us < until_us:
        client, number = clients[number % len(clients)], number + 1
        client.put(b"%d" % (number % 7), b"v%d" % number)
        client.get(b"%d" % (number % 7))
        cluster.run(200 * MS)


def test_all_peers_notice_a_killed_node_within_milliseconds(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    cluster.hosts[3].kill()
    cluster.run(5 * MS)
    assert all(
        (peer_state is PeerState.DOWN) == (there == 3)
        for (_, there), peer_state in peer_states(cluster).items()
    )


def test_restarted_node_is_marked_up_within_milliseconds(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    for _ in range(5):  # repeats do not slow it: each is a new incarnation
        cluster.hosts[3].kill()
        cluster.run(5 * MS)
        cluster.hosts[3].start()
        cluster.run(20 * MS)
        assert all(peer_state is PeerState.UP for peer_state in peer_states(cluster).values())


@pytest.mark.parametrize("one_way", [False, True])
@pytest.mark.slow
def test_isolated_node_is_marked_down_by_all_within_two_seconds(seed: int, one_way: bool) -> None:
    cluster = idle_cluster_of(seed)
    for other in (1, 2, 4, 5):
        cluster.cut(3, other, one_way=one_way)
    cluster.run(2 * S)
    assert all(
        (peer_state is PeerState.DOWN) == (3 in pair)
        for pair, peer_state in peer_states(cluster).items()
    )


@pytest.mark.slow
def test_all_nodes_are_marked_up_within_a_second_after_a_partition_heals(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    cluster.isolate(3)
    cluster.run(10 * S)
    cluster.heal()
    cluster.run(S)
    assert all(peer_state is PeerState.UP for peer_state in peer_states(cluster).values())


@pytest.mark.slow
@pytest.mark.long
def test_one_way_cut_under_load_marks_the_peer_down_once_and_fails_no_write(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    clients = [Client(cluster, number) for number in range(3)]
    cut_us = cluster.now_us
    cluster.cut(3, 1, one_way=True)
    read_until(cluster, clients, cut_us + 2 * MINUTE_US)
    for here, there in ((1, 3), (3, 1)):
        changes = state_changes(cluster, here, there, cut_us)
        assert [what for what in changes if what != "PeerSuspect"] == ["PeerDown"]
    assert most_in_a_minute(cluster, cut_us) <= 2
    writes = [write for write in cluster.watch.writes if write.began_us >= cut_us]
    assert {write.outcome for write in writes} == {OK}


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("drops", [0.05, 0.2])
def test_lossy_links_change_a_peer_state_at_most_three_times_a_minute(
    rng: random.Random, drops: float
) -> None:
    # This is harsher than TCP, which would only delay the messages.
    for _ in range(scaled(1, soak=20)):
        cluster = idle_cluster_of(rng.getrandbits(32))
        clients = [Client(cluster, number) for number in range(3)]
        for link in cluster.network.links.values():
            link.drops = drops
        begun = cluster.now_us
        read_until(cluster, clients, begun + MINUTE_US)
        cluster.run(MINUTE_US)
        assert most_in_a_minute(cluster, begun) <= 3, cluster.seed


@pytest.mark.slow
def test_requests_to_an_unresponsive_replica_fail_over_after_failover_ms(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    a, b, _ = cluster.owners(NAME)
    reader = Client(cluster, 1)
    assert reader.put(KEY, b"v", at=a).outcome == OK
    cluster.run(S)
    cluster.isolate(b)
    begun = cluster.now_us
    for _ in range(20):
        assert reader.get(KEY, at=a).value == b"v"
        assert reader.put(KEY, b"v", at=a).outcome == OK
    assert cluster.now_us - begun <= 500 * MS


@pytest.mark.slow
def test_isolated_node_suspects_peers_after_failover_ms_despite_earlier_slow_links(
    seed: int,
) -> None:
    cluster = idle_cluster_of(seed)
    a, *others = cluster.owners(NAME)
    usual = {pair: link.delay_us for pair, link in cluster.network.links.items()}
    for delay_us in (None, (60 * MS, 70 * MS)) * 10:
        for pair, link in cluster.network.links.items():
            link.delay_us = delay_us or usual[pair]
        cluster.run(S // 2)
    cluster.isolate(a)
    cut_us = cluster.now_us
    Client(cluster, 1).put(KEY, b"v", at=a, wait=False)
    cluster.run(320 * MS)  # the adaptive timeout would be 400 ms
    assert [state_changes(cluster, a, other, cut_us) for other in others] == [["PeerSuspect"]] * 2


@pytest.mark.slow
def test_same_seed_gives_the_same_peer_state_changes(seed: int) -> None:
    def changes() -> list[tuple[int, NodeNumber, object]]:
        cluster = idle_cluster_of(seed)
        for link in cluster.network.links.values():
            link.drops = 0.3
        cluster.run(20 * S)
        return list(cluster.changes)

    assert changes() == changes()
