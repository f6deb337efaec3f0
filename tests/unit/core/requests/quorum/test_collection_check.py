"""A delete that names a collection instead of a key is refused, and changes nothing."""

from __future__ import annotations

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ErrorCode, Outcome, PutResult, ReplicaRead, ReplicaWrite
from kvnode.core.messages.scans import SliceRequest
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.writes.put import Delete, Put
from kvproto.formats.reasons import Reason
from tests.support.core.cluster import Cluster, nothing

NAME = encode_key("default", b"orders")


def entry(name):
    return encode_key("default", b"orders", name)


def delete(cluster):
    return cluster.write_request(Delete(may_name_collection=True), NAME)


def is_refused(result):
    return (result.reason, result.outcome) == (Reason.IS_COLLECTION, Outcome.NOT_APPLIED)


def missing_writes(cluster):
    """Let the first replica miss all writes, and return another one."""
    first, second, _ = cluster.replicas(NAME)
    cluster.drops = lambda _, to, message: to == first and isinstance(message, ReplicaWrite)
    return second


@pytest.fixture
def cluster():
    return Cluster(4, jobs=())


def test_every_node_refuses_to_delete_a_collection_by_name(cluster):
    cluster.put(entry(b"1"), b"figs")
    assert all(is_refused(cluster.run(delete(cluster), to=node)) for node in cluster.hosts)
    assert cluster.get(entry(b"1")).value == b"figs"
    assert cluster.get(NAME).timestamp == 0


@pytest.mark.parametrize(
    "other", [NAME, entry(MEMBER_MARK + b"hfield"), encode_key("default", b"orders2", b"1")]
)
def test_an_ordinary_delete_reads_no_other_replica(cluster, other):
    cluster.put(other, b"v")
    assert isinstance(cluster.run(delete(cluster)), PutResult)
    assert not cluster.messages(ReplicaRead | SliceRequest)


def test_a_key_beside_a_collection_is_deleted_once_and_the_retry_succeeds(cluster):
    cluster.put(entry(b"1"), b"figs")
    cluster.put(NAME, b"v")
    write = delete(cluster)
    for node in cluster.replicas(NAME):
        cluster.results.clear()
        assert isinstance(cluster.run(write, to=node), PutResult)
    assert (cluster.get(NAME).value, cluster.get(entry(b"1")).value) == (None, b"figs")
    assert is_refused(cluster.run(delete(cluster)))


def test_an_entry_is_found_behind_members_and_many_tombstones(cluster):
    cluster.put(entry(MEMBER_MARK + b"hfield"), b"v")
    for number in range(600):
        cluster.run(cluster.write_request(Delete(), entry(b"%03d" % number)))
    assert isinstance(cluster.run(delete(cluster)), PutResult)
    cluster.put(entry(b"last"), b"figs")
    assert is_refused(cluster.run(delete(cluster)))


def test_expired_entries_and_an_expired_key_count_as_absent(cluster):
    cluster.run(cluster.write_request(Put(b"v", cluster.wall_ms + 1_000), NAME))
    cluster.run(cluster.write_request(Put(b"v", cluster.wall_ms + 3_000), entry(b"1")))
    cluster.advance(2)
    assert is_refused(cluster.run(delete(cluster)))
    cluster.advance(2)
    assert isinstance(cluster.run(delete(cluster)), PutResult)


def test_a_coordinator_that_has_missed_the_key_deletes_it(cluster):
    cluster.put(entry(b"1"), b"figs")
    cluster.put(NAME, b"v", to=missing_writes(cluster))
    cluster.drops = nothing
    assert isinstance(cluster.run(delete(cluster)), PutResult)
    assert cluster.get(NAME).value is None


def test_a_coordinator_that_has_missed_the_clearing_does_not_refuse(cluster):
    cluster.put(entry(b"1"), b"figs")
    cluster.run(cluster.write_request(Delete(), entry(b"1")), to=missing_writes(cluster))
    cluster.drops = nothing
    assert isinstance(cluster.run(delete(cluster)), PutResult)


def test_a_coordinator_that_awaits_its_hints_asks_for_the_entries(cluster):
    cluster.put(entry(b"1"), b"figs", to=missing_writes(cluster))
    cluster.drops = nothing
    cluster[cluster.replicas(NAME)[0]].node.replica.is_behind = True
    assert is_refused(cluster.run(delete(cluster)))


def test_without_a_read_quorum_only_a_suspicious_delete_fails(cluster):
    first, *others = cluster.replicas(NAME)
    cluster.put(entry(b"1"), b"figs")
    cluster.stop(*others)
    write = delete(cluster)
    cluster.send(write, to=first)
    cluster.advance(5)
    assert cluster.results[write.id].code is ErrorCode.UNAVAILABLE
    assert cluster.results[write.id].outcome is Outcome.NOT_APPLIED
