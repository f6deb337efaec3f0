"""A computed value of a cache loses to every write that races it, on the in-memory cluster."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.messages.events import Failure, PutResult, ReplicaWrite
from kvnode.core.replica.tombstones import ReapedRecord
from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.hlc import timestamp
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Delete, Put
from kvproto.formats.fills import fill_id
from kvproto.policy.counter_writers import first_writer_id
from tests.support.core.conditional import conditional_cluster
from tests.unit.core.builders import DEFAULT, KEY

pytestmark = pytest.mark.slow

INVALIDATIONS = {
    "delete": Delete(),
    "put": Put(b"new"),
    "put with a context": Put(b"new", is_explicit=True),
    "expired put": Put(b"new", expires_ms=1),
}


@pytest.fixture(params=Resolve, ids=lambda rule: rule.name)
def cluster(request):
    return conditional_cluster(keyspaces=[replace(DEFAULT, resolve=request.param)])


def ago(cluster, seconds):
    return timestamp(cluster.wall_ms - 1_000 * seconds)


def fill(cluster, value=b"stale", floor_s=30, **fields):
    put = Put(value, is_explicit=True)
    return cluster.write_request(put, write_id=fill_id(ago(cluster, floor_s), bytes), **fields)


def stored(cluster):
    """Return the values of all versions on all replicas."""
    return {one.value for number in cluster.running for one in cluster[number].record().versions}


@pytest.mark.parametrize("ids", [(b"aaaa", b"bbbb"), (b"bbbb", b"aaaa")])
def test_a_coordinator_keeps_the_first_of_two_fills_with_the_same_floor(cluster, ids):
    for name, expected in zip(ids, (PutResult, Failure), strict=True):
        write_id = fill_id(0, lambda _, name=name: name)
        write = cluster.write_request(Put(name, is_explicit=True), write_id=write_id)
        assert isinstance(cluster.run(write, to=cluster.replicas()[0]), expected)
    assert stored(cluster) == {ids[0]}


def race(cluster, first, second):
    """Run two writes at coordinators that do not know of the other write."""
    cluster.hold(lambda _sender, _receiver, message: isinstance(message, ReplicaWrite))
    for write, number in zip((first, second), cluster.replicas(), strict=False):
        cluster.run(write, to=number)
    cluster.release()
    cluster.deliver()
    assert all(isinstance(cluster.results[write.id], PutResult) for write in (first, second))


@pytest.mark.parametrize("order", ["before", "concurrent", "after"])
@pytest.mark.parametrize("name", INVALIDATIONS)
def test_a_write_from_a_slow_clock_leaves_no_trace_of_a_fill(cluster, name, order):
    write = cluster.write_request(INVALIDATIONS[name], timestamp=ago(cluster, 20))
    if order == "concurrent":
        race(cluster, fill(cluster), write)
    else:
        for each in (write, fill(cluster)) if order == "before" else (fill(cluster), write):
            cluster.run(each)
    assert stored(cluster) == {write.operation.value}


def test_of_two_concurrent_fills_the_one_that_missed_later_stays(cluster):
    race(cluster, fill(cluster, b"fresh", floor_s=5), fill(cluster))
    assert stored(cluster) == {b"fresh"}


def test_a_write_from_before_the_miss_does_not_invalidate_a_fill(cluster):
    race(
        cluster,
        fill(cluster, b"fresh"),
        cluster.write_request(Delete(), timestamp=ago(cluster, 40)),
    )
    assert cluster.get(KEY).value == b"fresh"


def test_a_fill_does_not_reset_a_counter_that_began_after_its_miss(cluster):
    write_id = first_writer_id(cluster.wall_ms + 60_000).to_bytes(8) + (1).to_bytes(8)
    cluster.run(cluster.write_request(Increment(b"7"), write_id=write_id))
    assert isinstance(cluster.run(fill(cluster)), Failure)
    assert cluster.get(KEY).value == b"7"


def test_a_reaped_fill_still_rejects_the_writes_from_before_its_miss(cluster):
    cluster.run(fill(cluster))
    (version,) = cluster[cluster.running[0]].record().versions
    assert ReapedRecord.of([version]).stamp == ago(cluster, 30)
