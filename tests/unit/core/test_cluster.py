"""Tests of whole nodes in the in-memory cluster: quorums, durability and hinted handoff."""

from __future__ import annotations

from kvnode.core.messages.events import PutResult
from tests.support.core.cluster import Cluster
from tests.unit.core.builders import KEY


def values(cluster):
    return [[one.value for one in cluster[each].record().versions] for each in cluster.replicas()]


def test_put_completes_only_when_a_second_replica_has_received_it():
    cluster = Cluster()
    cluster.hold(lambda sender, receiver, _: sender != receiver)
    assert cluster.put(KEY, b"v") is None
    cluster.release()
    assert [type(result) for result in cluster.results.values()] == [PutResult]
    assert cluster.get(KEY).value == b"v"


def test_put_waits_for_the_sync_and_only_synced_writes_survive_a_restart():
    cluster = Cluster()
    _, second, third = cluster.replicas()
    cluster.hold_sync(second)
    cluster.hold_sync(third)
    assert cluster.put(KEY, b"v") is None
    cluster.sync(second)
    cluster.deliver()
    assert [type(result) for result in cluster.results.values()] == [PutResult]
    cluster.restart(second)
    cluster.restart(third)
    assert values(cluster) == [[b"v"], [b"v"], []]
    cluster.advance(60)
    assert values(cluster) == [[b"v"]] * 3


def test_fallback_keeps_a_hint_across_its_restart_and_hands_it_off():
    cluster = Cluster(4)
    [fallback] = cluster.hosts.keys() - cluster.replicas()
    cluster.stop(cluster.replicas()[2])
    assert isinstance(cluster.put(KEY, b"v"), PutResult)
    cluster.restart(fallback)
    assert cluster[fallback].node.hints.pending == 1
    cluster.restart(cluster.replicas()[2])
    cluster.advance(5)
    assert cluster[fallback].node.hints.pending == 0
    assert values(cluster) == [[b"v"]] * 3
