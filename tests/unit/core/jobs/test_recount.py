"""A node's count of live bytes follows its records, however they change."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.jobs.recount import RECOUNT_BATCH
from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.replica.live_bytes import TOTALS
from kvnode.core.replica.record_sizes import live_size
from kvnode.core.ring.changes import AlterKeyspace, FlushKeyspaces, changed
from kvnode.core.tasks.failures import JobName
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from tests.support.core import increments, topologies, transfer
from tests.support.core.cluster import Cluster
from tests.unit.core import builders

KEYS = [encode_key("default", b"%04d" % number) for number in range(2 * RECOUNT_BATCH)]
A, B = KEYS[:2]


def limited(topology, max_bytes=1 << 30):
    first, *others = topology.keyspaces
    return replace(topology, keyspaces=(replace(first, max_bytes=max_bytes), *others))


def start(max_bytes=1 << 30):
    return Cluster(limited(builders.topology(3), max_bytes), jobs=[JobName.CLEANUP])


def count(cluster, node=1):
    (only,) = cluster[node].replica.live_bytes.keyspaces.values()
    return only


def write(cluster, operation, *keys):
    cluster.send(*(cluster.write_request(operation, key) for key in keys), to=1)
    cluster.deliver()


def assert_exact(cluster):
    for node in cluster.running:
        found, expected = count(cluster, node), Counter()
        for key, data in cluster[node].stored().items():
            partition = partition_of_key(key, cluster.topology.partition_bits)
            expected[partition] += live_size(key, data, found.now_ms)
        assert found.is_counted
        assert (found.total, Counter(found.partitions)) == (expected.total(), expected)


def test_keys_and_values_count_until_they_are_replaced_or_deleted():
    cluster = start()
    write(cluster, Put(bytes(96)), A, B, encode_key(builders.PERIODIC.name, b"other"))
    assert [count(cluster, node).total for node in cluster.running] == [200] * 3
    write(cluster, Put(bytes(6)), A)
    write(cluster, Delete(), B)
    assert count(cluster).total == 10


def test_siblings_and_counters_count():
    cluster = start()
    write(cluster, Put(bytes(96), is_explicit=True), A)
    write(cluster, Put(bytes(46), is_explicit=True), A)
    cluster.run(increments.increment(1_000, 123, key=B))
    assert count(cluster).total == 100 + 50 + 7
    cluster.advance(1)
    write(cluster, Delete(), B)
    assert count(cluster).total == 150


def test_an_expired_value_stops_counting_although_it_cannot_be_reaped():
    cluster = start()
    cluster.stop(3)
    write(cluster, Put(bytes(96), cluster.wall_ms + 1_000), A, B)
    write(cluster, Touch(cluster.wall_ms + 9_000), B)
    cluster.advance(1.5)
    assert count(cluster).total == 100
    write(cluster, Delete(), A)
    assert count(cluster).total == 100


def test_values_count_again_when_a_fast_clock_is_corrected():
    cluster = start()
    write(cluster, Put(bytes(96), cluster.wall_ms + 9_000), A)
    count(cluster).expire(cluster.wall_ms + 60_000)
    assert count(cluster).total == 0
    cluster.advance(1)
    assert count(cluster).total == 100


def test_the_total_is_known_at_once_after_a_crash():
    cluster = start()
    write(cluster, Put(bytes(96)), *KEYS[2:])
    cluster.hold_sync(2)
    write(cluster, Put(bytes(96)), B)
    cluster.holds_tasks = True
    cluster.restart(2)
    assert (count(cluster, 2).total, count(cluster, 2).is_counted) == (100 * len(KEYS[2:]), False)
    cluster.holds_tasks = False
    cluster.advance(1)
    assert_exact(cluster)


@pytest.mark.slow
def test_existing_records_are_counted_while_they_change():
    cluster, draw = start(max_bytes=0), random.Random(1)
    write(cluster, Put(bytes(96)), *KEYS[50:])
    cluster.holds_tasks = True
    cluster.install(limited(cluster.topology))
    rounds = 0
    while not count(cluster).is_counted:
        rounds += 1
        for operation in (Put(b"v"), Put(b"brief", cluster.wall_ms + 1_500), Delete()):
            write(cluster, operation, *draw.sample(KEYS, 40))
        cluster.now += builders.SECOND_US
        cluster.step_tasks()
        for node in cluster.running:
            cluster.turn(node)
    cluster.holds_tasks = False
    cluster.advance(0.1)
    assert rounds > 0
    assert_exact(cluster)
    cluster.advance(2)
    assert_exact(cluster)


def test_a_flush_empties_the_count_and_leaves_no_stored_total():
    cluster = start()
    write(cluster, Put(bytes(96)), A)
    cluster.install(changed(cluster.topology, [FlushKeyspaces(("default",))], b""))
    assert count(cluster).total == 0
    cluster.advance(1)
    assert_exact(cluster)
    assert not any(key.startswith(TOTALS) for key in cluster[1].stored(Family.META))


def test_a_lower_replication_factor_lowers_the_counts():
    cluster = start()
    write(cluster, Put(bytes(96)), *KEYS[:20])
    cluster.install(topologies.settled(cluster.topology, AlterKeyspace("default", {"n": 2})))
    cluster.advance(2)
    assert sum(count(cluster, node).total for node in cluster.running) == 2 * 20 * 100


@pytest.mark.slow
def test_the_bytes_of_a_moved_partition_move_with_it():
    cluster = Cluster(limited(transfer.BEFORE))
    write(cluster, Put(bytes(96), cluster.wall_ms + 3_600_000), *transfer.KEYS)
    before = count(cluster).total
    cluster.install(limited(transfer.FILLING))
    cluster.advance(90)
    assert [count(cluster, node).total for node in (1, 4)] == [0, before] != [0, 0]
    assert_exact(cluster)


def test_a_repaired_record_counts_once():
    cluster = start()
    write(cluster, Put(bytes(96)), A, B)
    cluster[1].damage(A)
    with cluster[1].editing(A) as replica:
        replica.replace_damaged(A, cluster[2].record(A))
    cluster.advance(1)
    assert count(cluster).total == 200
