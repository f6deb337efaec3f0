"""A put that keeps its key's expiry takes it from the replicas, and not from its client."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import ReplicaWrite
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from kvproto.formats.mergeable import mergeable_id
from kvproto.policy.counter_writers import first_writer_id
from tests.support.core.cluster import Cluster, nothing
from tests.unit.core.builders import KEY


@pytest.fixture
def cluster():
    return Cluster(3, jobs=())


def write(cluster, operation, to=None, **fields):
    return cluster.run(cluster.write_request(operation, KEY, **fields), to=to)


@pytest.mark.parametrize("ttl_ms", [5_000, 600_000, None])
@pytest.mark.parametrize("is_counter", [False, True])
def test_a_touch_that_the_coordinator_has_missed_stays_in_effect(cluster, is_counter, ttl_ms):
    read_ms, touched_ms = cluster.wall_ms + 60_000, cluster.wall_ms + ttl_ms if ttl_ms else 0
    stale = cluster.replicas()[-1]
    write(cluster, Put(b"1", read_ms))
    if is_counter:
        writer = first_writer_id(cluster.wall_ms + 600_000)
        write(cluster, Increment(b"1"), write_id=writer.to_bytes(8) + (1).to_bytes(8))
    cluster.drops = lambda _, to, message: to == stale and type(message) is ReplicaWrite
    write(cluster, Touch(touched_ms))
    cluster.drops = nothing
    write(cluster, Put(b"new", read_ms, keeps_expiry=True), to=stale)
    found = cluster.get(KEY)
    assert (found.value, found.expires_ms) == (b"new", touched_ms)


def test_a_renewed_key_outlives_the_expiry_that_the_client_has_read(cluster):
    write(cluster, Put(b"old", read_ms := cluster.wall_ms + 1_000))
    write(cluster, Touch(cluster.wall_ms + 60_000))
    cluster.advance(2)
    write(cluster, Put(b"new", read_ms, keeps_expiry=True))
    assert cluster.get(KEY).value == b"new"


def test_a_key_that_a_touch_has_ended_stays_absent(cluster):
    write(cluster, Put(b"old", read_ms := cluster.wall_ms + 60_000))
    write(cluster, Touch(cluster.wall_ms + 100))
    cluster.advance(1)
    write(cluster, Put(b"new", read_ms, keeps_expiry=True))
    assert cluster.get(KEY).value is None


def test_the_clients_expiry_applies_to_a_deleted_key(cluster):
    write(cluster, Put(b"old"))
    write(cluster, Delete())
    write(cluster, Put(b"new", read_ms := cluster.wall_ms + 60_000, keeps_expiry=True))
    assert cluster.get(KEY).expires_ms == read_ms


def test_the_clients_expiry_applies_without_a_read_quorum(cluster):
    write(cluster, Put(b"old"))
    cluster.stop(*cluster.replicas()[1:])
    write(cluster, Put(b"new", read_ms := cluster.wall_ms + 60_000, keeps_expiry=True), w=1)
    assert cluster.get(KEY, r=1).expires_ms == read_ms


def test_an_update_keeps_the_latest_expiry_of_concurrent_values(cluster):
    late_ms = cluster.wall_ms + 60_000
    write(cluster, Put(b"a", late_ms, is_explicit=True))
    write(cluster, Put(b"b", cluster.wall_ms + 5_000, is_explicit=True))
    write(cluster, Put(b"ab", 1, keeps_expiry=True), write_id=mergeable_id(b"u" * 16))
    assert cluster.get(KEY).expires_ms == late_ms
