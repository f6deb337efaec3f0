"""The real client engine against simulated nodes that die, stall or are cut off."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvclient._sessions.session import Session
from kvclient.bounds import BOUNDS
from kvnode.core.keys import encode_key
from tests.sim.checks.checker import FAILED, NOT_APPLIED, OK, UNCERTAIN
from tests.sim.checks.excuses import Excuse
from tests.sim.checks.story import Broken
from tests.sim.scenarios.clusters import CONVERGE_US, REAP_US, reaped_everywhere, sloppy_cluster_of
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

KEY = b"k"
NAME = encode_key("default", KEY)


def cluster_of(seed: int) -> Cluster:
    cluster = Cluster(seed)
    cluster.run(10_000)
    return cluster


def test_request_pending_on_a_killed_node_is_retried_elsewhere(seed: int) -> None:
    cluster = cluster_of(seed)
    a = cluster.owners(NAME)[0]
    client = Client(cluster, 0)
    for other in cluster.hosts:
        cluster.network.links[a, other].holds = lambda _: True
    write = client.put(KEY, b"v", at=a, wait=False)
    cluster.run(3_000)
    cluster.hosts[a].kill()
    cluster.run(3_000_000, until=lambda: write.outcome is not None)
    assert (write.outcome, write.attempts) == (OK, 2)
    assert Client(cluster, 1).get(KEY).value == b"v"


def test_put_fails_over_from_a_paused_node_whose_late_response_is_harmless(
    seed: int,
) -> None:
    cluster = cluster_of(seed)
    a = cluster.owners(NAME)[0]
    client = Client(cluster, 0)
    cluster.hosts[a].pause()
    write = client.put(KEY, b"v", at=a)
    assert (write.outcome, write.attempts) == (OK, 2)
    assert write.ended_us is not None
    assert write.ended_us - write.began_us < 1_000_000
    cluster.run(10_000_000)
    cluster.hosts[a].resume()
    cluster.run(1_000_000)
    assert client.get(KEY, at=a).value == b"v"


def test_put_that_reaches_no_node_is_reported_as_not_applied(seed: int) -> None:
    cluster = cluster_of(seed)
    for host in cluster.hosts.values():
        host.kill()
    assert Client(cluster, 0).put(KEY, b"v").outcome == NOT_APPLIED


def test_put_stuck_in_a_cut_connection_is_uncertain_and_may_apply_later(
    seed: int,
) -> None:
    cluster = cluster_of(seed)
    client = Client(cluster, 0)
    for node in cluster.hosts:
        client.cut(node)
    write = client.put(KEY, b"v", timeout_us=1_000_000)
    assert write.outcome == UNCERTAIN
    for node in cluster.hosts:
        client.reconnect(node)
    cluster.run(1_000_000)
    assert client.get(KEY).value in (b"v", None)


def test_get_ends_by_its_deadline_when_every_node_is_paused(
    seed: int,
) -> None:
    cluster = cluster_of(seed)
    client = Client(cluster, 0)
    for host in cluster.hosts.values():
        host.pause()
    read = client.get(KEY, timeout_us=700_000)
    assert cluster.now_us - read.began_us <= 710_000


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.slow
def test_session_does_not_wait_for_a_partitioned_write_that_only_another_session_saw(
    seed: int, *, is_shared: bool
) -> None:
    cluster = sloppy_cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    for other in cluster.hosts:
        if other not in (b, c):
            cluster.cut(other, b)
            cluster.cut(other, c)
    cluster.run(3_000_000)
    assert Client(cluster, 1).put(KEY, b"there", at=a).outcome == OK
    client, ada = Client(cluster, 0), Session()
    bob = ada if is_shared else Session()
    client.engine.session = ada
    write = client.put(KEY, b"here", at=b, wait=False)
    client.engine.session = bob
    read = client.get(KEY, at=a, wait=False)
    cluster.run(1_000_000, until=lambda: write.outcome is not None and read.outcome is not None)
    assert (write.outcome, read.outcome, read.value) == (OK, OK, b"there")
    client.engine.session = ada
    client.seen.clear()  # shared by all sessions of the client, and checked on reads
    again = client.get(KEY, timeout_us=1_000_000)
    assert again.outcome == (FAILED if is_shared else OK)


@pytest.mark.slow
def test_overflowed_session_may_read_a_value_that_it_had_replaced(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = sloppy_cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    client = Client(cluster, 0)
    assert client.put(KEY, b"old", w=3).outcome == OK
    for other in cluster.hosts:
        if other not in (b, c):
            cluster.cut(other, b)
            cluster.cut(other, c)
    cluster.run(3_000_000)
    assert client.put(KEY, b"new", at=a).outcome == OK
    cluster.run(1_000)
    client.engine.session = Session()
    client.seen.clear()
    with pytest.raises(Broken, match="5-session-reads-its-own"):
        client.get(KEY, at=b)
    monkeypatch.setattr(client.session, "may_have_dropped", lambda keyspace, key: True)
    assert client.get(KEY, at=b).value == b"old"
    assert cluster.watch.excuses.used[Excuse.SESSION_OVERFLOW] == 1


@pytest.mark.slow
def test_session_can_read_a_reaped_key_while_a_replica_has_lost_its_node_clock(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    client = Client(cluster, 0, bounds=replace(BOUNDS, session_keys=1))
    assert client.put(KEY, b"v", at=a, w=3).outcome == OK
    assert client.delete(KEY, at=a).outcome == OK
    assert client.put(b"another", b"v").outcome == OK  # reduces the first key to a watermark
    assert cluster.run(REAP_US + CONVERGE_US, until=lambda: reaped_everywhere(cluster))
    assert Client(cluster, 1).put(KEY, b"new", at=b, w=3).outcome == OK
    assert client.get(KEY, at=a).value == b"new"  # this verifies the watermark
    cluster.hosts[c].stop()
    cluster.hosts[c].disk.damage = ("log: its end is lost",)
    cluster.hosts[c].start()
    incarnation = cluster.hosts[c].incarnation
    assert incarnation is not None
    assert not incarnation.replica.is_proven
    assert client.get(KEY, at=a).value == b"new"
    assert not incarnation.replica.is_proven
