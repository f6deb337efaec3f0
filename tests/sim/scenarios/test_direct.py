"""Direct (one-hop) reads: the client accepts a value only if r replicas return the same digest."""

from __future__ import annotations

import pytest

from kvclient._routing.direct_reads import DigestMatch
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import NodeNumber, ReplicaWrite
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from tests.sim.checks.checker import OK, Broken, Read
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

KEY = b"k"
NAME = encode_key("default", KEY)
QUIET = Limits(exchange_interval_ms=86_400_000)
"""Limits that effectively disable anti-entropy, so that a stale replica stays stale."""


def cluster_of(seed: int, **settings: object) -> Cluster:
    """Return a cluster of five linked nodes that support digest requests."""
    cluster = Cluster(seed, limits=QUIET, **settings)  # type: ignore[arg-type]
    cluster.supports_digests = True
    cluster.run(10_000)
    return cluster


def client_of(cluster: Cluster) -> Client:
    """Return a client that has received every node's first frame."""
    client = Client(cluster, 0)
    cluster.run(10_000)
    return client


def direct(client: Client) -> int:
    """Return the number of the client's reads that completed without a coordinator."""
    return client.engine.metrics.direct


def stale_at(cluster: Cluster, node: NodeNumber) -> Client:
    """Return a client that has written a value which replica `node` has not received."""
    owners = cluster.owners(NAME)
    for other in owners:
        cluster.network.link(other, node).holds = lambda one: isinstance(one, ReplicaWrite)
    client = client_of(cluster)
    first = next(each for each in owners if each != node)
    assert client.put(KEY, b"new", at=first).outcome == OK
    for other in owners:
        cluster.network.forget(other, node)
    return client


def test_present_and_absent_keys_are_read_in_one_hop(seed: int) -> None:
    client = client_of(cluster_of(seed))
    assert client.put(KEY, b"v", w=3).outcome == OK
    assert client.get(KEY).value == b"v"
    assert client.get(b"nothing").outcome == OK
    assert direct(client) == 2
    assert client.delete(KEY).outcome == OK
    assert client.get(KEY).value is None


def test_digest_mismatch_falls_back_to_a_coordinated_read_that_repairs_the_replica(
    seed: int,
) -> None:
    cluster = cluster_of(seed)
    first, second, _ = cluster.owners(NAME)
    client = stale_at(cluster, second)
    other = Client(cluster, 1)
    cluster.run(10_000)
    assert (other.get(KEY, at=first).value, direct(other)) == (b"new", 0)
    assert (client.get(KEY, at=second).value, direct(client)) == (b"new", 1)


def read_together(seed: int) -> tuple[list[Read], int]:
    """Read many keys in one batch through a replica that is stale for the last key.

    Returns the reads and the number of them that took one hop.
    """
    cluster = cluster_of(seed)
    _, second, _ = cluster.owners(NAME)
    stale_at(cluster, second)
    client = client_of(cluster)
    names = [b"%d" % number for number in range(40)]
    keys = [key for key in names if second in cluster.owners(encode_key("default", key))]
    for key in keys:
        assert client.put(key, key, w=3).outcome == OK
    reads: list[Read] = []
    client.prefers = second
    client.together(lambda: reads.extend(client.get(key, wait=False) for key in (*keys, KEY)))
    cluster.run(1_000_000, until=lambda: all(read.outcome for read in reads))
    assert [read.value for read in reads[:-1]] == keys
    return reads, direct(client)


def test_batch_is_read_in_one_hop_except_for_the_key_whose_digests_differ(seed: int) -> None:
    reads, in_one_hop = read_together(seed)
    assert reads[-1].value == b"new"
    assert in_one_hop == len(reads) - 1


@pytest.mark.slow
def test_checker_detects_a_batch_read_that_skips_the_digest_comparison(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DigestMatch, "may_take", lambda *_: True)
    with pytest.raises(Broken):
        read_together(seed)


@pytest.mark.slow
def test_unproven_replica_does_not_count_towards_a_direct_read(seed: int) -> None:
    cluster = cluster_of(seed)
    client = client_of(cluster)
    assert client.put(KEY, b"v", w=3).outcome == OK
    first, second, third = cluster.owners(NAME)
    cluster.hosts[second].stop()
    cluster.hosts[second].mark_unproven()
    cluster.hosts[second].start()
    cluster.run(100_000, until=lambda: cluster.is_linked(first, second))
    for other in (first, third):  # so that it cannot catch up
        cluster.cut(other, second)
    Client(cluster, 1)
    other = client_of(cluster)
    assert (other.get(KEY, at=first).value, direct(other)) == (b"v", 0)


@pytest.mark.slow
def test_direct_read_uses_another_replica_when_one_does_not_respond(seed: int) -> None:
    cluster = cluster_of(seed)
    client = client_of(cluster)
    assert client.put(KEY, b"v", w=3).outcome == OK
    first, second, _ = cluster.owners(NAME)
    cluster.hosts[second].pause()
    began_us = cluster.now_us
    assert client.get(KEY, at=first).value == b"v"
    assert cluster.now_us - began_us < 100_000
    assert direct(client) == 1


@pytest.mark.slow
def test_direct_read_with_r_3_is_not_satisfied_by_two_replicas(seed: int) -> None:
    cluster = cluster_of(seed)
    client = client_of(cluster)
    assert client.put(KEY, b"v", w=3).outcome == OK
    first, _, third = cluster.owners(NAME)
    client.cut(third)
    for _ in range(8):  # in some of these the value arrives last
        assert client.get(KEY, at=first, r=3).value == b"v"
        cluster.run(200_000)
    assert direct(client) == 0


@pytest.mark.slow
def test_read_is_coordinated_when_agreeing_replicas_lack_the_write_of_its_session(
    seed: int,
) -> None:
    cluster = cluster_of(seed, keyspace=Keyspace(name="default", n=3, r=2, w=1, sloppy=False))
    first, second, third = cluster.owners(NAME)
    client = client_of(cluster)
    for other in (first, second):
        cluster.network.link(third, other).holds = lambda one: isinstance(one, ReplicaWrite)
    assert client.put(KEY, b"v", at=third).outcome == OK
    assert client.get(KEY, at=first).value == b"v"
    assert direct(client) == 0


@pytest.mark.slow
def test_reads_are_coordinated_when_nodes_do_not_support_digests(seed: int) -> None:
    cluster = Cluster(seed)
    client = client_of(cluster)
    assert client.put(KEY, b"v").outcome == OK
    assert client.get(KEY).value == b"v"
    assert direct(client) == 0
