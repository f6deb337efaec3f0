"""Reads in one hop, step by step: what r owners tell alike is the answer, and nothing else is."""

from __future__ import annotations

import pytest

from kvclient._routing.direct_reads import DigestMatch
from kvnode.core.keys import encode_key
from kvnode.core.messages import NodeNumber, ReplicaWrite
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from tests.sim.checks import OK, Broken, Read
from tests.sim.client import Client
from tests.sim.cluster import Cluster

KEY = b"k"
NAME = encode_key("default", KEY)
QUIET = Limits(exchange_interval_ms=86_400_000)
"""Owners that compare nothing in the background: what a test holds back stays so."""


def cluster_of(seed: int, **settings: object) -> Cluster:
    """Return five nodes that have heard of each other, and tell digests."""
    cluster = Cluster(seed, limits=QUIET, **settings)  # type: ignore[arg-type]
    cluster.tells_digests = True
    cluster.run(10_000)
    return cluster


def client_of(cluster: Cluster) -> Client:
    """Return a client that all nodes have greeted."""
    client = Client(cluster, 0)
    cluster.run(10_000)
    return client


def direct(client: Client) -> int:
    """Return how many reads no node has coordinated."""
    return client.engine.metrics.direct


def stale_at(cluster: Cluster, node: NodeNumber) -> Client:
    """Return a client that has put a value which one owner has not heard of."""
    owners = cluster.owners(NAME)
    for other in owners:
        cluster.network.link(other, node).holds = lambda one: isinstance(one, ReplicaWrite)
    client = client_of(cluster)
    first = next(each for each in owners if each != node)
    assert client.put(KEY, b"new", at=first).outcome == OK
    for other in owners:
        cluster.network.forget(other, node)
    return client


def test_a_value_and_an_absence_are_read_in_one_hop(seed: int) -> None:
    client = client_of(cluster_of(seed))
    assert client.put(KEY, b"v", w=3).outcome == OK
    assert client.get(KEY).value == b"v"
    assert client.get(b"nothing").outcome == OK
    assert direct(client) == 2
    assert client.delete(KEY).outcome == OK
    assert client.get(KEY).value is None


def test_a_stale_owner_has_the_read_coordinated_and_is_mended(seed: int) -> None:
    cluster = cluster_of(seed)
    first, second, _ = cluster.owners(NAME)
    client = stale_at(cluster, second)
    other = Client(cluster, 1)
    cluster.run(10_000)
    assert (other.get(KEY, at=first).value, direct(other)) == (b"new", 0)
    assert (client.get(KEY, at=second).value, direct(client)) == (b"new", 1)


def read_together(seed: int) -> tuple[list[Read], int]:
    """Read many keys at once, led by one of their owners, which lacks the newest value of the last;
    return how many were read in one hop, too."""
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


def test_keys_of_a_batch_are_read_together_and_one_that_differs_by_itself(seed: int) -> None:
    reads, in_one_hop = read_together(seed)
    assert reads[-1].value == b"new"
    assert in_one_hop == len(reads) - 1


def test_a_batch_whose_owners_are_not_compared_is_found(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DigestMatch, "may_take", lambda *_: True)
    with pytest.raises(Broken):
        read_together(seed)


def test_an_owner_in_doubt_vouches_for_nothing(seed: int) -> None:
    cluster = cluster_of(seed)
    client = client_of(cluster)
    assert client.put(KEY, b"v", w=3).outcome == OK
    first, second, third = cluster.owners(NAME)
    cluster.hosts[second].stop()
    cluster.hosts[second].doubt()
    cluster.hosts[second].start()
    cluster.run(100_000, until=lambda: cluster.is_linked(first, second))
    for other in (first, third):  # it hears of nothing that would end its doubt
        cluster.cut(other, second)
    Client(cluster, 1)
    other = client_of(cluster)
    assert (other.get(KEY, at=first).value, direct(other)) == (b"v", 0)


def test_another_owner_tells_in_the_place_of_one_that_is_silent(seed: int) -> None:
    cluster = cluster_of(seed)
    client = client_of(cluster)
    assert client.put(KEY, b"v", w=3).outcome == OK
    first, second, _ = cluster.owners(NAME)
    cluster.hosts[second].pause()
    began_us = cluster.now_us
    assert client.get(KEY, at=first).value == b"v"
    assert cluster.now_us - began_us < 100_000
    assert direct(client) == 1


def test_two_owners_are_not_taken_for_three(seed: int) -> None:
    cluster = cluster_of(seed)
    client = client_of(cluster)
    assert client.put(KEY, b"v", w=3).outcome == OK
    first, _, third = cluster.owners(NAME)
    client.cut(third)
    for _ in range(8):  # in some of them the value comes last
        assert client.get(KEY, at=first, r=3).value == b"v"
        cluster.run(200_000)
    assert direct(client) == 0


def test_a_session_reads_what_it_has_seen_or_has_it_found(seed: int) -> None:
    cluster = cluster_of(seed, keyspace=Keyspace(name="default", n=3, r=2, w=1, sloppy=False))
    first, second, third = cluster.owners(NAME)
    client = client_of(cluster)
    for other in (first, second):
        cluster.network.link(third, other).holds = lambda one: isinstance(one, ReplicaWrite)
    assert client.put(KEY, b"v", at=third).outcome == OK
    assert client.get(KEY, at=first).value == b"v"
    assert direct(client) == 0


def test_nodes_that_tell_no_digests_are_asked_as_before(seed: int) -> None:
    cluster = Cluster(seed)
    client = client_of(cluster)
    assert client.put(KEY, b"v").outcome == OK
    assert client.get(KEY).value == b"v"
    assert direct(client) == 0
