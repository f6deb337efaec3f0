"""The writes of a commit that have the same replicas are stored in one turn, or not at all."""

from __future__ import annotations

from collections import defaultdict
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import Mock

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Failure,
    Outcome,
    PeerSuspect,
    PutResult,
    ReplicaRead,
    ReplicaWrite,
)
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.settings import Limits
from kvnode.core.versions.hlc import timestamp
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from tests.support.core.cluster import Cluster
from tests.unit.core.builders import WALL_MS

KEYS = [encode_key("default", b"%d" % number) for number in range(300)]
TOUCH = Touch(WALL_MS + 1_000_000)


def commit(cluster, keys, first=None):
    """Return a commit of puts. `first` replaces the operation of the first key."""
    operations = [first or Put(b"new"), *[Put(b"new")] * (len(keys) - 1)]
    return [
        cluster.write_request(operation, key, commit=7)
        for operation, key in zip(operations, keys, strict=True)
    ]


def watch(cluster):
    """Return, for each node, the keys of each later turn that stores records."""
    batches = defaultdict(list)

    def on_turn(number, turn):
        if keys := {key for family, key, _ in turn.batch.changes if family == Family.RECORDS}:
            batches[number].append(keys)

    cluster.on_turn = on_turn
    return batches


def run(cluster, writes, to=1):
    cluster.send(*writes, to=to)
    cluster.deliver()
    return [cluster.results[write.id] for write in writes]


def with_same_replicas(cluster):
    """Return keys with the same replicas in different orders, the replicas, and the other nodes."""
    groups = defaultdict(list)
    for key in KEYS:
        groups[frozenset(cluster.replicas(key))].append(key)
    keys = max(groups.values(), key=lambda each: len({*map(cluster.replicas, each)}))
    assert len({*map(cluster.replicas, keys)}) > 1
    replicas = cluster.replicas(keys[0])
    return keys, replicas, [node for node in cluster.hosts if node not in replicas]


def forwards_from(cluster, sender):
    """Return the keys of the writes that a node has forwarded, by receiver."""
    found = defaultdict(list)
    for each in cluster.sent:
        if each.sender == sender and type(each.message) is ClientWrite:
            found[each.receiver].append(each.message.key)
    return found


@pytest.mark.parametrize(
    ("before", "first"),
    [(Put(b"old"), Delete()), (Put(b"old"), TOUCH), (Increment(b"1"), Put(b"new"))],
)
def test_each_replica_stores_a_commit_in_one_turn_also_after_a_read(before, first):
    cluster = Cluster(3)
    cluster.run(cluster.write_request(before, KEYS[0]))
    batches = watch(cluster)
    assert {*map(type, run(cluster, commit(cluster, KEYS, first)))} == {PutResult}
    assert batches == {node: [{*KEYS}] for node in (1, 2, 3)}


def test_touch_of_an_absent_key_does_not_stop_its_commit():
    cluster = Cluster(3)
    batches = watch(cluster)
    touched, _, _ = run(cluster, commit(cluster, KEYS[:3], TOUCH))
    assert touched.number == b"0"
    assert batches == {node: [{*KEYS[1:3]}] for node in (1, 2, 3)}


def test_failed_read_refuses_the_whole_commit():
    cluster = Cluster(3)
    cluster.put(KEYS[0], b"old")
    batches, writes = watch(cluster), commit(cluster, KEYS[:3], TOUCH)
    cluster.drops = lambda sender, receiver, message: type(message) is ReplicaRead
    cluster.send(*writes, to=1)
    cluster.advance(6)
    assert {cluster.results[write.id].outcome for write in writes} == {Outcome.NOT_APPLIED}
    assert not batches


@pytest.mark.parametrize("cause", ["deadline", "skew", "quorum", "invalid"])
def test_one_refused_write_refuses_the_whole_commit(cause):
    cluster = Cluster(3)
    writes = commit(cluster, KEYS[:3])
    if cause == "deadline":
        writes = [write._replace(deadline_us=cluster.now) for write in writes]
    elif cause == "skew":
        writes[-1] = writes[-1]._replace(timestamp=timestamp(WALL_MS + 100_000))
    elif cause == "quorum":
        cluster.stop(3)
        writes[-1] = writes[-1]._replace(w=3)
    else:
        cluster.put(KEYS[2], b"old")
        writes[-1] = writes[-1]._replace(operation=Put(bytes(33 << 20), is_explicit=True))
    batches = watch(cluster)
    assert {each.outcome for each in run(cluster, writes)} == {Outcome.NOT_APPLIED}
    assert not batches


def test_commit_may_exceed_the_operations_in_flight_but_is_refused_whole_at_that_limit():
    cluster = Cluster(3, Limits(operations_in_flight=16))
    cluster.put(KEYS[0], b"old")
    assert {*map(type, run(cluster, commit(cluster, KEYS[:40], TOUCH)))} == {PutResult}
    cluster.send(*commit(cluster, KEYS[:40]), to=1)
    assert {each.code for each in run(cluster, commit(cluster, KEYS[40:]))} == {
        ErrorCode.OVERLOADED
    }


def test_coordinator_that_cannot_read_one_record_forwards_the_whole_commit():
    cluster = Cluster(3, jobs=())
    cluster.put(KEYS[5], b"old")
    cluster[1].damage(KEYS[5])
    batches = watch(cluster)
    assert {*map(type, run(cluster, commit(cluster, KEYS[:9])))} == {PutResult}
    assert batches == {2: [{*KEYS[:9]}], 3: [{*KEYS[:9]}]}


def test_on_five_nodes_no_turn_stores_a_part_of_the_writes_with_the_same_replicas():
    cluster = Cluster(5)
    cluster.put(KEYS[0], b"old")
    batches = watch(cluster)
    assert {*map(type, run(cluster, commit(cluster, KEYS, TOUCH)))} == {PutResult}
    replicas = {key: frozenset(cluster.replicas(key)) for key in KEYS}
    for node in cluster.hosts:
        assert set().union(*batches[node]) == {k for k in KEYS if node in replicas[k]}
        for keys in batches[node]:
            sets = {replicas[key] for key in keys}
            assert keys == {key for key in KEYS if replicas[key] in sets}


@pytest.mark.parametrize("fault", ["down", "suspect", "refusal", "stale"])
def test_second_try_forwards_all_writes_to_one_node_in_one_turn(fault):
    cluster = Cluster(5)
    keys, replicas, (sender, _) = with_same_replicas(cluster)
    writes = commit(cluster, keys)
    cluster.send(*writes, to=sender)
    (first,) = forwards_from(cluster, sender)
    forwarded = cluster.messages(ClientWrite)
    cluster.network.clear()
    cluster.sent.clear()
    if fault == "down":
        cluster.stop(first)
    elif fault == "suspect":
        cluster.turn(sender, PeerSuspect(first))
    else:
        code = ErrorCode.UNAVAILABLE if fault == "refusal" else ErrorCode.STALE_EPOCH
        if fault == "stale":
            cluster.install(replace(cluster.topology, epoch=cluster.topology.epoch + 1))
        for write in forwarded:
            assert not forwards_from(cluster, sender)
            cluster.receive(first, sender, Failure(write.id, code, Outcome.NOT_APPLIED, "", 0, ()))
    ((second, sent),) = forwards_from(cluster, sender).items()
    assert second in replicas and sent == keys
    cluster.deliver()
    assert {type(cluster.results[write.id]) for write in writes} == {PutResult}


@pytest.mark.parametrize("down", [1, 3])
def test_each_fallback_node_gets_all_writes_with_the_same_replicas(down):
    cluster = Cluster(5)
    keys, replicas, others = with_same_replicas(cluster)
    cluster.stop(*replicas[-down:])
    results = run(cluster, commit(cluster, keys), to=replicas[0] if down == 1 else others[0])
    assert {*map(type, results)} == {PutResult}
    hinted = defaultdict(list)
    for _, receiver, message in cluster.sent:
        if type(message) is ReplicaWrite and message.fallback_for:
            hinted[receiver, message.fallback_for].append(message.key)
    assert [*hinted.values()] == [keys]


def timed(cluster, keys, first=None, number=7):
    """Return a commit that must leave its node within a second."""
    by_us = cluster.now + 1_000_000
    return [x._replace(commit=number, starts_by_us=by_us) for x in commit(cluster, keys, first)]


@contextmanager
def uplink_of(cluster, number, uplink):
    coordinator = cluster[number].node.coordinator
    usual = coordinator._writes.commits.uplink
    coordinator.connect(uplink)
    yield usual
    coordinator.connect(usual)


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("before", [Put(b"old"), Increment(b"1")])
@pytest.mark.parametrize("first", [Delete(), TOUCH])
def test_commit_that_cannot_leave_in_time_has_no_effect(nodes, before, first):
    cluster = Cluster(nodes)
    cluster.run(cluster.write_request(before, KEYS[0]))
    node = cluster[sender := cluster.replicas(KEYS[0])[0]].node
    partitions = [*map(node.replica.trees.partition_of, KEYS)]
    dots, batches = [*map(node.replica.last_own, partitions)], watch(cluster)
    writes = timed(cluster, KEYS[:200], first) + timed(cluster, KEYS[200:], number=8)

    def stalling(*_):
        cluster.now += 1_000_000
        return False

    with uplink_of(cluster, sender, stalling):
        results = run(cluster, writes, to=sender)
    assert {each.outcome for each in results} == {Outcome.NOT_APPLIED}
    assert not node.coordinator.in_flight
    cluster.advance(10)
    assert not batches
    assert [*map(node.replica.last_own, partitions)] == dots
    assert {*map(type, run(cluster, timed(cluster, KEYS, first), to=sender))} == {PutResult}


def test_timed_commits_leave_together_before_they_are_stored():
    cluster, calls = Cluster(3), []
    writes = timed(cluster, KEYS[:2]) + timed(cluster, KEYS[2:4], number=8)

    def uplink(node, messages, by_us):
        calls.append((node, len(messages), by_us, len(cluster[1].replica.batch.changes)))
        return usual(node, messages, by_us)

    with uplink_of(cluster, 1, uplink) as usual:
        assert {*map(type, run(cluster, writes))} == {PutResult}
    assert sorted(call[0] for call in calls) == [2, 3]
    assert [call[1:] for call in calls] == [(4, writes[0].starts_by_us, 0), (4, 0, 0)]


def test_earlier_write_in_the_same_partition_leaves_with_a_timed_commit():
    cluster, sent = Cluster(3), []
    partition_of = cluster[1].replica.trees.partition_of
    near = next(key for key in KEYS[2:] if partition_of(key) == partition_of(KEYS[0]))
    far = next(key for key in KEYS if partition_of(key) not in map(partition_of, KEYS[:2]))
    puts = [cluster.write_request(Put(b"v"), key) for key in (near, far)]

    def uplink(node, messages, by_us):
        sent.append([each.key for each in messages])
        return usual(node, messages, by_us)

    with uplink_of(cluster, 1, uplink) as usual:
        assert {*map(type, run(cluster, puts + timed(cluster, KEYS[:2])))} == {PutResult}
    assert sent == [[near, *KEYS[:2]]] * 2
    assert len(cluster.messages(ReplicaWrite)) == 8


def test_late_commit_is_refused_and_the_others_of_its_turn_are_stored():
    cluster = Cluster(3)
    late = [write._replace(starts_by_us=cluster.now) for write in timed(cluster, KEYS[:2])]
    batches = watch(cluster)
    results = run(cluster, late + timed(cluster, KEYS[2:4], number=8))
    assert [*map(type, results)] == [Failure, Failure, PutResult, PutResult]
    assert batches == {node: [{*KEYS[2:4]}] for node in (1, 2, 3)}


def test_timed_commits_of_one_record_follow_each_other():
    cluster = Cluster(3)
    writes = timed(cluster, KEYS[:2]) + timed(cluster, KEYS[1:3], Put(b"last"), number=8)
    assert {*map(type, run(cluster, writes))} == {PutResult}
    assert cluster.get(KEYS[1], r=3).value == b"last"
    trees = [each.replica.trees for each in cluster.hosts.values()]
    assert len({each.root(each.partition_of(KEYS[1]), 1) for each in trees}) == 1


def test_commit_with_two_writes_of_one_record_is_refused():
    cluster = Cluster(3)
    batches = watch(cluster)
    results = run(cluster, commit(cluster, [KEYS[0], KEYS[1], KEYS[0]]))
    assert {each.outcome for each in results} == {Outcome.NOT_APPLIED}
    assert not batches


def test_coordinator_that_cannot_store_a_sent_commit_abstains_and_retires_its_actor(monkeypatch):
    cluster = Cluster(3)
    replica = cluster[1].replica
    monkeypatch.setattr(Replica, "_store_single", Mock(side_effect=UnreadableRecord))
    results = run(cluster, timed(cluster, KEYS[:2]))
    assert [{*each.acked} for each in results] == [{2, 3}, {2, 3}]
    assert replica.last_own(replica.trees.partition_of(KEYS[0])).actor != replica.actor
