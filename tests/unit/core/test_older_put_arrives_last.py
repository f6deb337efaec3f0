"""Tests for a plain put that reaches the replicas after a put with a newer timestamp.

To the replicas, a delayed concurrent put looks like a later put whose client has a slow clock.
They must therefore keep the put as a sibling, or an acknowledged write could vanish unlogged.
"""

from __future__ import annotations

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.versions.context import open_context
from kvnode.core.writes.put import Put
from tests.support.core.cluster import Cluster
from tests.unit.core.builders import CLUSTER_KEY, KEY, stamp, write_id

SETTLED_S = 40


def put(cluster, value, timestamp, key=KEY, *, client=None, to=None, **fields):
    identity = write_id(client or value.decode())
    request = cluster.write_request(
        Put(value, 0, False), key, timestamp=timestamp, write_id=identity, **fields
    )
    result = cluster.run(request, to=to)
    assert len(result.acked) >= 2
    return result


def logged(cluster):
    entries = (entry for host in cluster.hosts.values() for entry in host.conflict_log())
    return {entry.loser.versions[0].value for entry in entries}


@pytest.mark.parametrize(
    ("keyspace", "stored", "losers"),
    [
        ("default", {b"earlier"}, {b"later"}),
        ("newest", {b"earlier"}, {b"later"}),
        ("siblings", {b"earlier", b"later"}, set()),
    ],
)
def test_retried_put_from_a_slow_clock_is_kept_or_logged(keyspace, stored, losers) -> None:
    cluster, key = Cluster(3), encode_key(keyspace, b"k")
    put(cluster, b"earlier", stamp(0), key)
    cluster.advance(1)
    for coordinator in cluster.replicas(key)[:2]:  # The first response is lost.
        put(cluster, b"later", stamp(-1_000), key, to=coordinator)
    cluster.advance(SETTLED_S)
    for number in cluster.replicas(key):
        assert {one.value for one in cluster[number].record(key).versions} == stored
    assert logged(cluster) == losers


def test_restamped_put_replaces_the_put_that_had_the_newer_timestamp() -> None:
    cluster = Cluster(3)
    put(cluster, b"new", stamp(0))
    first = put(cluster, b"old", stamp(-5))
    assert first.newer == stamp(0)
    seen = open_context(CLUSTER_KEY, KEY, first.context)
    put(cluster, b"old", first.newer + 1, client="restamped", seen=seen)
    cluster.advance(SETTLED_S)
    assert cluster.get(KEY, r=3).value == b"old"
    assert logged(cluster) == set()


def test_older_put_outvotes_a_newer_one_that_a_fallback_acknowledged() -> None:
    cluster = Cluster(5)
    first, second, third = cluster.replicas(KEY)
    near, far = (number for number in cluster.hosts if number not in (first, second, third))
    for number in (third, far):
        cluster.disconnect(number, first, second, near)
    put(cluster, b"new", stamp(0), to=third)
    cluster.heal()
    cluster.advance(3)
    put(cluster, b"old", stamp(-5), to=first)
    cluster.advance(SETTLED_S)
    assert cluster.get(KEY, r=3).value == b"old"
    assert logged(cluster) == {b"new"}
