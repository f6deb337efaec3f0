"""When the cleanup job may discard the writers of a counter, on the in-memory cluster."""

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import COUNTER_WRITERS_KEPT
from kvnode.core.jobs.integrity.scrub import FIRST_US
from kvnode.core.messages.background import RootsRequest
from kvnode.core.messages.events import ReplicaRead, ReplicaWrite
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Delete
from kvproto.formats.conditional import Action, Condition
from kvproto.policy.counter_writers import first_writer_id
from tests.support.core.cluster import Cluster, nothing
from tests.support.core.conditional import call
from tests.unit.core.builders import DEFAULT, KEY, SECOND_US, topology

LIMITS = Limits(max_skew_ms=500, cleanup_grace_ms=1_000, exchange_interval_ms=1_000)
WRITER_LIFE_S, GRACE_S = 1, 2
DUE_S = WRITER_LIFE_S + GRACE_S + 1.5
"""The time from an increment until a round has certainly found its writer ended."""


def start(*jobs):
    """Return a cluster in which no anti-entropy exchange repairs a record or proves a replica."""
    first = replace(topology(keyspaces=[DEFAULT]), has_conditional_writes=True)
    cluster = Cluster(first, LIMITS, jobs=[JobName.REAPING, JobName.ANTI_ENTROPY, *jobs])
    cluster.hold(lambda _s, _r, message: type(message) is RootsRequest and bool(message.lines))
    return cluster


def add_one_each(cluster, writers, to=None):
    first = first_writer_id(cluster.wall_ms + 1_000 * WRITER_LIFE_S)
    for writer in writers:
        write_id = (first + writer).to_bytes(8) + (1).to_bytes(8)
        cluster.run(cluster.write_request(Increment(b"1"), write_id=write_id), to=to)


def with_deleted_counter(*jobs):
    cluster = start(*jobs)
    add_one_each(cluster, [0])
    cluster.run(cluster.write_request(Delete()))
    return cluster


def writers(cluster):
    """Return how many writers the counter has on each node."""
    records = (host.record() for host in cluster.hosts.values())
    return [len(COUNTER.state_of(each.versions).totals.of) for each in records]


def test_a_deleted_counter_keeps_its_writer_for_the_grace_period_and_then_starts_from_zero():
    cluster = with_deleted_counter()
    cluster.advance(WRITER_LIFE_S + GRACE_S - 0.1)
    assert writers(cluster) == [1] * 3
    cluster.advance(1.5)
    assert writers(cluster) == [0] * 3
    assert cluster.get(KEY).value is None
    add_one_each(cluster, [0])
    assert cluster.get(KEY).value == b"1"


def test_a_fold_includes_an_increment_that_only_one_other_replica_has():
    cluster = start()
    add_one_each(cluster, range(1, COUNTER_WRITERS_KEPT + 1))
    last = cluster.replicas()[2]
    cluster.drops = lambda _s, _r, message: type(message) is ReplicaWrite
    add_one_each(cluster, [0], to=last)
    cluster.stop(last)  # Its coordinator would otherwise send the increment again.
    cluster.drops = nothing
    cluster.restart(last)
    cluster.advance(DUE_S)
    assert writers(cluster) == [0] * 3
    assert cluster.get(KEY).value == b"%d" % (COUNTER_WRITERS_KEPT + 1)


def test_a_fold_keeps_the_timestamp_that_readers_see():
    cluster = start()
    add_one_each(cluster, range(COUNTER_WRITERS_KEPT))
    written = cluster.get(KEY).timestamp
    cluster.advance(DUE_S)
    assert (writers(cluster), cluster.get(KEY).timestamp) == ([0] * 3, written)


def test_a_fold_keeps_the_version_of_a_conditional_write_over_a_deleted_counter():
    cluster = start()
    add_one_each(cluster, range(COUNTER_WRITERS_KEPT))
    cluster.run(cluster.write_request(Delete()))
    cluster.advance(0.01)
    version = call(cluster, Action.PUT, Condition.ABSENT, b"text").version
    cluster.advance(DUE_S)
    assert writers(cluster) == [0] * 3
    call(cluster, Action.PUT, Condition.VERSION, b"next", version=version)
    assert cluster.get(KEY).value == b"next"


def test_nothing_is_cleaned_up_until_every_replica_has_returned_its_record():
    cluster = with_deleted_counter()
    last = cluster.replicas()[2]
    cluster.drops = lambda _, receiver, message: receiver == last and type(message) is ReplicaRead
    cluster.advance(DUE_S + 5)
    assert writers(cluster) == [1] * 3
    cluster.drops = nothing
    cluster.advance(6)
    assert writers(cluster) == [0] * 3


@pytest.mark.parametrize("position", [0, 2], ids=["the cleaning replica", "another replica"])
def test_nothing_is_cleaned_up_if_a_replica_becomes_unproven_during_the_round(position):
    cluster = with_deleted_counter()
    host = cluster[cluster.replicas()[position]]

    def lose_proofs(_sender, _receiver, message):
        if type(message) is ReplicaRead:
            with host.editing(wall_ms=cluster.wall_ms) as replica:
                replica.mark_unproven(replica.proofs.owned())

    cluster.drops = lose_proofs  # It runs before each message, and drops none.
    cluster.advance(DUE_S)
    assert not host.replica.proofs.is_whole
    assert writers(cluster) == [1] * 3


def test_the_scrub_has_a_counter_cleaned_up_that_was_stored_without_a_queue_entry():
    cluster = with_deleted_counter(JobName.SCRUBBING)
    for host in cluster.hosts.values():
        batch = WriteBatch()
        [name] = host.stored(Family.TOMBSTONES)
        batch.delete(Family.TOMBSTONES, name)
        host.engine.write(batch)
    cluster.advance(DUE_S)
    assert writers(cluster) == [1] * 3
    cluster.advance(FIRST_US / SECOND_US)
    assert writers(cluster) == [0] * 3
