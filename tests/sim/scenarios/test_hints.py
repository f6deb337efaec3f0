"""Sloppy quorums and hinted handoff in whole clusters."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import NodeNumber, ReplicaWriteReply
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.dvvset import Record
from tests.sim.checks.checker import NOT_APPLIED, OK
from tests.sim.scenarios.clusters import (
    KEY,
    NAME,
    deliver_hints,
    held,
    kept_for,
    pending,
    places,
    sloppy_cluster_of,
)
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow

A_WHILE_US = 30_000_000


def values(record: Record) -> list[bytes]:
    return sorted(version.value for version in record.versions)


def away(cluster: Cluster, *nodes: NodeNumber) -> None:
    """Isolate nodes, and wait until all nodes have noticed."""
    for node in nodes:
        cluster.isolate(node)
    cluster.run(3_000_000)


def test_write_for_an_unreachable_replica_is_hinted_on_a_fallback_and_handed_off(seed: int) -> None:
    cluster = sloppy_cluster_of(seed)
    (a, b, c), fallbacks = places(cluster)
    away(cluster, c)
    assert Client(cluster, 1).put(KEY, b"v", at=a).outcome == OK
    cluster.run(1_000_000)
    assert [kept_for(cluster, node) for node in fallbacks].count([(c, NAME)]) == 1
    assert values(held(cluster, c)) == []
    deliver_hints(cluster)
    assert [values(held(cluster, node)) for node in (a, b, c)] == [[b"v"]] * 3


def test_hints_that_completed_a_quorum_survive_power_loss_on_the_fallbacks(seed: int) -> None:
    cluster = sloppy_cluster_of(seed)
    (a, b, c), fallbacks = places(cluster)
    away(cluster, b, c)
    assert Client(cluster, 1).put(KEY, b"v", at=a).outcome == OK
    for node in fallbacks:
        cluster.hosts[node].kill(keeps=False)
    cluster.heal()
    cluster.run(5_000_000)
    for node in fallbacks:
        cluster.hosts[node].start()
    deliver_hints(cluster)
    assert [values(held(cluster, node)) for node in (a, b, c)] == [[b"v"]] * 3


def test_fallbacks_serve_writes_and_reads_when_all_replicas_are_unreachable(seed: int) -> None:
    cluster = sloppy_cluster_of(seed)
    owners, fallbacks = places(cluster)
    away(cluster, *owners)
    writer = Client(cluster, 1)
    assert writer.put(KEY, b"v1", at=fallbacks[0]).outcome == OK
    assert writer.put(KEY, b"v2", at=fallbacks[1]).outcome == OK
    read = Client(cluster, 2).get(KEY, at=fallbacks[0])
    assert (read.outcome, read.value) == (OK, b"v2")
    deliver_hints(cluster)
    assert Client(cluster, 3).get(KEY, r=3).value == b"v2"


def test_hints_superseded_on_a_fallback_leave_no_gap_in_the_node_clocks_of_replicas(
    seed: int,
) -> None:
    """A gap would block reaping of tombstones that cover it, and fail sessions that saw it."""
    cluster = sloppy_cluster_of(seed)
    owners, fallbacks = places(cluster)
    away(cluster, *owners)
    writer = Client(cluster, 1)
    for number in range(4):
        assert writer.put(KEY, b"%d" % number, at=fallbacks[0]).outcome == OK
    incarnations = {node: host.incarnation for node, host in cluster.hosts.items()}
    writer_s = incarnations[fallbacks[0]]
    assert writer_s is not None
    deliver_hints(cluster)

    def node_clock() -> list[int]:
        partition, actor = cluster.partition_of(NAME), writer_s.replica.actor
        found = [incarnations[node] for node in owners]
        return [
            incarnation.replica.node_clock.floor(partition, actor)
            for incarnation in found
            if incarnation is not None
        ]

    assert cluster.run(A_WHILE_US, until=lambda: node_clock() == [4, 4, 4]), node_clock()


def test_strict_keyspace_rejects_a_write_without_a_quorum_of_replicas(seed: int) -> None:
    cluster = sloppy_cluster_of(seed, keyspace=Keyspace(name="default", sloppy=False))
    (a, b, c), fallbacks = places(cluster)
    away(cluster, b, c)
    writer = Client(cluster, 1)
    assert writer.put(KEY, b"v", at=a).outcome == NOT_APPLIED
    assert writer.put(KEY, b"v", at=fallbacks[0]).outcome == NOT_APPLIED
    assert pending(cluster) == 0


def test_fallback_without_a_hint_does_not_count_towards_the_read_quorum(seed: int) -> None:
    cluster = sloppy_cluster_of(seed)
    (a, b, c), _ = places(cluster)
    assert Client(cluster, 1).put(KEY, b"v", at=a).outcome == OK
    away(cluster, b, c)
    assert Client(cluster, 2).get(KEY, at=a).outcome != OK


def test_lost_acknowledgement_of_a_hint_causes_a_harmless_second_delivery(seed: int) -> None:
    cluster = sloppy_cluster_of(seed)
    (a, _, c), fallbacks = places(cluster)
    away(cluster, c)
    assert Client(cluster, 1).put(KEY, b"v", at=a).outcome == OK
    cluster.run(1_000_000)
    for node in fallbacks:
        cluster.network.links[c, node].holds = lambda message: isinstance(
            message, ReplicaWriteReply
        )
    cluster.heal()
    assert cluster.run(A_WHILE_US, until=lambda: values(held(cluster, c)) == [b"v"])
    assert pending(cluster) == 1
    for node in fallbacks:
        cluster.network.forget(c, node)
    deliver_hints(cluster)
    assert values(held(cluster, c)) == [b"v"]


def test_write_hinted_during_the_delivery_of_an_older_hint_is_delivered_too(seed: int) -> None:
    cluster = sloppy_cluster_of(seed)
    (a, _, c), fallbacks = places(cluster)
    away(cluster, c)
    writer = Client(cluster, 1)
    assert writer.put(KEY, b"v1", at=a).outcome == OK
    cluster.run(1_000_000)
    for node in fallbacks:
        cluster.network.links[c, node].holds = lambda message: isinstance(
            message, ReplicaWriteReply
        )
    for node in fallbacks:
        cluster.reconnect(node, c)
    assert cluster.run(A_WHILE_US, until=lambda: values(held(cluster, c)) == [b"v1"])
    assert writer.put(KEY, b"v2", at=a).outcome == OK
    cluster.run(1_000_000)
    for node in fallbacks:
        cluster.network.release(c, node)
    deliver_hints(cluster)
    assert values(held(cluster, c)) == [b"v2"]


def test_session_reads_its_write_from_a_fallback_just_after_a_partition_heals(seed: int) -> None:
    cluster = sloppy_cluster_of(seed)
    (a, b, c), fallbacks = places(cluster)
    assert Client(cluster, 1).put(KEY, b"old", at=a).outcome == OK
    away(cluster, a, b, c)
    session = Client(cluster, 2)
    assert session.put(KEY, b"new", at=fallbacks[0]).outcome == OK
    for node in fallbacks:
        for owner in (a, b, c):
            cluster.network.links[node, owner].holds = lambda message: True
    cluster.heal()
    cluster.run(20_000)
    for node in fallbacks:
        for owner in (a, b, c):
            cluster.network.release(node, owner)
    assert session.get(KEY, at=a).value == b"new"
