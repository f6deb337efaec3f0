"""Tests that a coordinator sends operations to the right nodes and completes each exactly once.

Node 1 coordinates, in a cluster of three nodes, or five if it must not be a replica. The tests
supply the responses of other nodes. Messages to itself are delivered only where a test does so.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.constants import SIBLINGS_MAX
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Failure,
    GetResult,
    NodeNumber,
    Outcome,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.fallback import Fallback
from kvnode.core.requests.quorum.operations import INTERNAL_MARK
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.context import open_context
from kvnode.core.versions.dvvset import Context, Vote
from kvnode.core.versions.record import Encoded, decode, encode
from kvnode.core.versions.resolve import Confidence
from tests.support.core.coordinator import FIRST_ID, ME, SESSION, CoordinatorRig
from tests.unit.core.builders import (
    CLUSTER_KEY,
    DEFAULT,
    KEY,
    NOW,
    SECOND_US,
    SIBLINGS,
    WALL_MS,
    at,
    context,
    coordinator_of,
    dot,
    get,
    owned_by,
    put,
    record,
    stamp,
    tombstone,
    topology,
    version,
)

DEADLINE_US = 5 * SECOND_US
OWNERS = [member.number for member in topology().owners(partition_of_key(KEY, 4), 3)]


def elsewhere(**limits: int) -> tuple[CoordinatorRig, StorageKey]:
    """Return node 1 of five and a key that it does not replicate."""
    rig = CoordinatorRig(5, **limits)
    return rig, owned_by(rig.replica.topology, ME, is_owner=False)


# ---- writes -------------------------------------------------------------------------------------


def test_write_is_applied_locally_and_sent_to_the_other_replicas_immediately() -> None:
    rig = CoordinatorRig()
    rig.put()
    for node in (2, 3):
        [message] = rig.out.peers[node]
        assert isinstance(message, ReplicaWrite)
        assert (message.id, message.kind, message.version) == (FIRST_ID + 1, WriteKind.WRITE, 0)
        state = decode(KEY, message.record)
        assert state.versions[0].dot == dot("a1")
        assert state.votes == (Vote(ME, dot("a1")),)


def test_local_acknowledgement_waits_for_the_wal_sync() -> None:
    rig = CoordinatorRig()
    rig.put()
    own = ReplicaWriteReply(FIRST_ID + 1, Status.DONE, Encoded(b""))
    assert rig.out.held_peers == {ME: [own]}


def test_write_succeeds_after_w_acknowledgements_with_a_signed_context() -> None:
    rig = CoordinatorRig()
    rig.put(seen=context("b4"))
    rig.receive_write(2)
    assert rig.answers == []
    rig.receive_write(ME)
    result = rig.result()
    assert (result.id, result.acked, result.newer) == (8, (2, ME), 0)
    assert open_context(CLUSTER_KEY, KEY, result.context) == context("a1", "b4")
    assert rig.coordinator.in_flight == 0


def test_response_after_the_operation_completed_is_ignored() -> None:
    rig = CoordinatorRig()
    rig.put(w=1)
    rig.receive_write(2)
    assert rig.answers
    rig.receive_write(3)
    assert rig.answers == []


def test_sibling_returned_by_a_replica_is_merged_locally_and_reported_as_newer() -> None:
    rig = CoordinatorRig()
    rig.put()
    [message] = rig.out.peers[2]
    assert isinstance(message, ReplicaWrite)
    mine = decode(KEY, message.record).versions[0]
    state = record(mine, version("b1", ms=9))
    rig.receive_write(2, state=state)
    [repair] = rig.sent(ME)
    assert isinstance(repair, ReplicaWrite)
    assert (repair.kind, repair.record) == (WriteKind.REPAIR, encode(KEY, state))
    assert repair.id == message.id
    rig.receive_write(ME)
    assert rig.answers == []
    rig.receive_write(ME)
    assert rig.result().newer == stamp(9)
    sealed = rig.result().context
    assert open_context(CLUSTER_KEY, KEY, sealed) == Context({}, frozenset((dot("a1"),)))


def test_coordinator_does_not_count_towards_w_if_it_cannot_store_returned_state() -> None:
    rig = CoordinatorRig()
    rig.put()
    rig.receive_write(ME)
    rig.receive_write(2, state=record(version("b1", ms=9)))
    rig.receive_write(ME, Status.REFUSED_FULL)
    assert rig.answers == []
    rig.receive_write(3)
    assert rig.result().acked == (2, 3)


def test_an_acknowledgement_whose_record_is_damaged_still_counts() -> None:
    rig = CoordinatorRig(away=(3,))
    rig.put()
    rig.receive_write(2, data=b"\x01\x02")
    assert rig.sent(ME) == []
    rig.receive_write(ME)
    assert rig.result().acked == (2, ME)


@pytest.mark.parametrize(
    ("status", "answer"),
    [(Status.REFUSED_FULL, "refused: refused_full"), (Status.ABSTAINED, "refused: abstained")],
)
def test_refusals_make_a_write_uncertain_once_w_is_out_of_reach(
    status: Status, answer: str
) -> None:
    rig = CoordinatorRig()
    rig.put()
    rig.receive_write(2, status)
    assert rig.answers == []
    rig.receive_write(3, status)
    failure = rig.failure()
    assert (failure.code, failure.outcome) == (ErrorCode.UNCERTAIN, Outcome.UNCERTAIN)
    assert [reply.answer for reply in failure.replies].count(answer) == 2
    assert rig.coordinator.in_flight == 0


def test_write_is_refused_unapplied_if_too_few_replicas_are_reachable() -> None:
    rig = CoordinatorRig(away=(2, 3))
    rig.put()
    failure = rig.failure()
    assert (failure.code, failure.outcome) == (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)
    assert failure.message == (
        "write quorum not met: 1 of 2 required replicas are reachable; n2 and n3 are down"
    )
    assert (rig.out.peers, rig.out.held_peers) == ({}, {})


def test_write_does_not_wait_for_an_unreachable_replica() -> None:
    rig = CoordinatorRig(away=(2,))
    rig.put()
    assert list(rig.out.peers) == [3]
    rig.receive_write(3, Status.ABSTAINED)
    answers = {reply.node: reply.answer for reply in rig.failure().replies}
    assert answers == {ME: "pending", 2: "unreached", 3: "refused: abstained"}


def test_write_is_uncertain_when_the_connections_to_its_replicas_break() -> None:
    rig = CoordinatorRig()
    rig.put()
    rig.lose(2)
    assert rig.answers == []
    rig.lose(3)
    assert rig.failure().outcome is Outcome.UNCERTAIN
    assert rig.coordinator.reachable == set()


def test_losing_a_replica_after_its_acknowledgement_does_not_fail_the_write() -> None:
    rig = CoordinatorRig()
    rig.put(w=3)
    rig.receive_write(2)
    rig.lose(2)
    assert rig.answers == []
    assert rig.coordinator.in_flight == 1


def test_a_write_is_uncertain_at_its_deadline_and_not_before() -> None:
    rig = CoordinatorRig()
    rig.put()
    for second in range(1, 5):
        rig.wait(second * SECOND_US + 5_000)
        assert rig.answers == []
    rig.wait(DEADLINE_US + 5_000)
    assert rig.failure().message == (
        "write quorum not met: 0 of 2 required replicas acknowledged; the deadline passed"
    )
    assert rig.coordinator.next_wake() is None


def test_timer_of_a_completed_write_is_released_after_about_a_second() -> None:
    rig = CoordinatorRig()
    rig.put(w=1, deadline_us=at(600 * SECOND_US))
    rig.receive_write(ME)
    rig.wait(SECOND_US + 150_000)
    assert rig.coordinator.next_wake() is None


def test_retry_of_a_locally_stored_write_is_resent_with_its_original_dot() -> None:
    rig = CoordinatorRig()
    first = record(version("b1", write_id=put("w").write_id))
    rig.held[KEY] = encode(KEY, first)
    rig.put(name="w")
    [message] = rig.out.peers[2]
    assert isinstance(message, ReplicaWrite)
    assert [v.dot for v in decode(KEY, message.record).versions] == [dot("b1")]


# ---- refusals -----------------------------------------------------------------------------------


def test_operations_beyond_the_in_flight_limit_are_refused_with_a_retry_delay() -> None:
    rig = CoordinatorRig(operations_in_flight=16)
    for _ in range(16):
        rig.put()
    rig.put()
    failure = rig.failure()
    assert (failure.code, failure.outcome) == (ErrorCode.OVERLOADED, Outcome.NOT_APPLIED)
    assert failure.message == "node overloaded: 16 operations are in progress"
    assert failure.retry_after_ms > 0
    rig.get()
    assert (rig.failure().code, rig.failure().outcome) == (ErrorCode.OVERLOADED, Outcome.NONE)
    assert rig.coordinator.in_flight == 16


def test_an_operation_whose_deadline_has_passed_is_never_begun() -> None:
    rig = CoordinatorRig()
    rig.put(deadline_us=NOW)
    assert (rig.failure().code, rig.failure().outcome) == (
        ErrorCode.UNAVAILABLE,
        Outcome.NOT_APPLIED,
    )
    rig.get(deadline_us=NOW)
    assert (rig.failure().code, rig.failure().outcome) == (ErrorCode.TIMEOUT, Outcome.NONE)
    assert rig.out.peers == {}


def test_node_with_clock_skew_coordinates_neither_reads_nor_writes() -> None:
    rig = CoordinatorRig()
    rig.coordinator.on_wrong_clocks(frozenset({rig.replica.number}))
    rig.put()
    assert rig.failure().outcome is Outcome.NOT_APPLIED
    rig.get()
    assert rig.failure().code is ErrorCode.UNAVAILABLE


def test_write_with_a_future_timestamp_is_refused_with_the_skew_and_the_limit() -> None:
    rig = CoordinatorRig()
    rig.put(ms=60_001)
    failure = rig.failure()
    assert (failure.code, failure.outcome) == (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)
    assert failure.message == (
        "the write's timestamp is 60,001 ms ahead of this node's clock; max_skew_ms allows 60,000"
    )


def test_write_beyond_the_sibling_limit_is_refused_with_an_explanation() -> None:
    rig = CoordinatorRig()
    many = (version(f"b{n}", ms=9) for n in range(1, SIBLINGS_MAX + 1))
    rig.held[KEY] = encode(KEY, record(*many))
    rig.put()
    failure = rig.failure()
    assert (failure.code, failure.outcome) == (ErrorCode.INVALID_REQUEST, Outcome.NOT_APPLIED)
    assert failure.message.startswith("the write would give the key 129 siblings")
    assert rig.coordinator.in_flight == 0


# ---- forwarded writes ----------------------------------------------------------------------------


def sent_on(rig: CoordinatorRig) -> tuple[NodeNumber, ClientWrite]:
    [(owner, [message])] = rig.out.peers.items()
    assert isinstance(message, ClientWrite)
    return owner, message


def test_non_replica_forwards_a_write_to_one_replica() -> None:
    rig, key = elsewhere()
    rig.put(key=key)
    owner, message = sent_on(rig)
    assert rig.coordinator.owns(key, 3) is False
    assert owner != ME
    assert message == put(key=key, id=FIRST_ID + 1)
    rig.receive_forward(owner, PutResult(FIRST_ID + 1, b"sealed there", (owner,), 7))
    assert rig.result() == PutResult(8, b"sealed there", (owner,), 7)
    assert rig.coordinator.in_flight == 0


def test_failure_of_a_forwarded_write_is_returned_unchanged() -> None:
    rig, key = elsewhere()
    rig.put(key=key)
    owner, _ = sent_on(rig)
    there = Failure(
        FIRST_ID + 1, ErrorCode.OVERLOADED, Outcome.NOT_APPLIED, "too busy", 0, replies=()
    )
    rig.receive_forward(owner, there)
    assert rig.failure() == there._replace(id=8)


def test_write_is_never_forwarded_twice() -> None:
    rig, key = elsewhere()
    rig.put(key=key, origin=-3)
    [message] = rig.out.peers[3]
    assert isinstance(message, Failure)
    assert (message.id, message.outcome) == (8, Outcome.NOT_APPLIED)
    assert message.message == "the key belongs to other nodes, which are reachable"


def test_result_of_a_forwarded_write_goes_to_the_forwarding_node() -> None:
    rig = CoordinatorRig()
    rig.put(w=1, origin=-3)
    rig.receive_write(ME)
    [message] = rig.out.peers[3]
    assert isinstance(message, PutResult)
    assert rig.out.clients == {}


def test_write_is_not_applied_if_no_replica_is_reachable() -> None:
    rig, key = elsewhere()
    rig.coordinator.reachable.clear()
    rig.put(key=key)
    assert (rig.failure().code, rig.failure().outcome) == (
        ErrorCode.UNAVAILABLE,
        Outcome.NOT_APPLIED,
    )


def test_forwarded_write_is_uncertain_when_the_last_connection_breaks() -> None:
    rig, key = elsewhere()
    rig.put(key=key)
    owner, _ = sent_on(rig)
    for other in sorted({2, 3, 4, 5} - {owner}):
        rig.lose(other)
    assert rig.answers == []
    rig.lose(owner)
    failure = rig.failure()
    assert (failure.id, failure.outcome) == (8, Outcome.UNCERTAIN)
    assert failure.message.endswith("but the connection to it was lost")


def test_forwarded_write_is_uncertain_at_its_deadline() -> None:
    rig, key = elsewhere()
    rig.put(key=key, deadline_us=at(500_000))
    rig.wait(400_000)
    assert rig.answers == []
    rig.wait(510_000)
    assert rig.failure().outcome is Outcome.UNCERTAIN
    assert rig.failure().message.endswith("but the deadline passed")


def test_node_with_a_full_disk_forwards_puts_but_coordinates_deletes() -> None:
    rig = CoordinatorRig()
    rig.replica.refuses = Status.REFUSED_FULL
    rig.put()
    assert sent_on(rig)[0] in (2, 3)
    rig.put(is_delete=True)
    for node in rig.contacted(ReplicaRead):
        rig.receive_read(node)
    assert rig.contacted(ReplicaWrite) == [2, 3]


def test_isolated_node_with_a_full_disk_reports_storage_full() -> None:
    rig = CoordinatorRig(away=(2, 3))
    rig.replica.refuses = Status.REFUSED_FULL
    rig.put()
    assert (rig.failure().code, rig.failure().outcome) == (
        ErrorCode.STORAGE_FULL,
        Outcome.NOT_APPLIED,
    )


def test_node_that_cannot_read_the_key_forwards_the_write() -> None:
    rig = CoordinatorRig()
    rig.unreadable.add(KEY)
    rig.put()
    assert sent_on(rig)[1].id == FIRST_ID + 1


def test_isolated_node_that_cannot_read_the_key_reports_corrupt_data() -> None:
    rig = CoordinatorRig(away=(2, 3))
    rig.held[KEY] = b"\x01garbage"
    rig.put(w=1)
    assert (rig.failure().code, rig.failure().outcome) == (
        ErrorCode.CORRUPT_DATA,
        Outcome.NOT_APPLIED,
    )


@pytest.mark.parametrize("is_explicit", [False, True])
def test_plain_put_can_overwrite_a_damaged_unreplicated_record(is_explicit: bool) -> None:
    """An explicit put cannot, because it must know which versions its context covers."""
    rig = CoordinatorRig(1)
    rig.held[KEY] = encode(KEY, record(version("b1")))[:-1] + b"?"
    rig.put(w=1, keyspace=replace(DEFAULT, n=1, r=1, w=1), is_explicit=is_explicit)
    if is_explicit:
        assert rig.failure().code is ErrorCode.CORRUPT_DATA
    else:
        [answer] = rig.out.held_peers[ME]
        assert isinstance(answer, ReplicaWriteReply)
        assert answer.status is Status.DONE


@pytest.mark.parametrize("kind", ["get", "put"])
def test_response_of_the_wrong_kind_does_not_complete_an_operation(kind: str) -> None:
    rig = CoordinatorRig()
    if kind == "get":
        rig.held.clear()
        rig.get()
        rig.receive_write(2)
    else:
        rig.put()
        rig.receive_read(2, None)
    rig.receive_forward(2, PutResult(FIRST_ID + 1, b"", (), 0))
    assert rig.answers == []
    assert rig.coordinator.in_flight == 1


def test_responses_for_an_unknown_operation_are_ignored() -> None:
    rig = CoordinatorRig()
    rig.receive_write(2, op_id=9)
    rig.receive_read(2, None, op_id=9)
    rig.receive_forward(2, PutResult(9, b"", (), 0))
    assert rig.answers == []


# ---- reads --------------------------------------------------------------------------------------

STATE = record(version("b1"), votes=((2, "b1"),))


def test_read_uses_the_local_record_directly_and_sends_a_request_to_one_replica() -> None:
    rig = CoordinatorRig()
    rig.held[KEY] = encode(KEY, STATE)
    rig.get()
    [(node, [request])] = rig.out.peers.items()
    assert node != ME
    assert request == ReplicaRead(FIRST_ID + 1, KEY, at(DEADLINE_US), b"")
    rig.receive_read(node, STATE)
    value = rig.value()
    assert (value.id, value.value, value.timestamp) == (7, b"b1", stamp())
    assert (value.confidence, value.detail) == (Confidence.AGREED, None)
    assert open_context(CLUSTER_KEY, KEY, value.context) == context("b1")


@pytest.mark.parametrize(
    ("size", "explain", "will_do"), [(9_000, False, True), (9_000, True, False), (9, False, False)]
)
def test_read_of_a_large_local_record_requests_only_metadata_from_other_replicas(
    size: int, explain: bool, will_do: bool
) -> None:
    rig = CoordinatorRig()
    rig.held[KEY] = encode(KEY, record(version("b1", bytes(size))))
    rig.get(explain=explain)
    requests = [request for requests in rig.out.peers.values() for request in requests]
    assert {request.metadata_only for request in requests if isinstance(request, ReplicaRead)} == {
        will_do
    }


def test_read_with_r_of_one_completes_within_the_turn() -> None:
    rig = CoordinatorRig()
    rig.held[KEY] = encode(KEY, STATE)
    rig.get(r=1)
    assert rig.value().value == b"b1"
    assert rig.out.peers == {}
    assert rig.coordinator.in_flight == 0


def test_node_that_has_not_met_a_peer_since_starting_refuses_consistent_reads() -> None:
    """Its store may have been wiped or rolled back, which only a peer can detect."""
    everywhere = Keyspace(name="default", w=3)
    rig = CoordinatorRig(away=(2, 3))
    rig.held[KEY] = encode(KEY, STATE)
    rig.get(r=1, keyspace=everywhere)
    assert rig.failure().code is ErrorCode.UNAVAILABLE

    rig.coordinator.on_peer_up(2)
    rig.coordinator.on_peer_down(2)
    rig.get(r=1, keyspace=everywhere)
    assert rig.value().value == b"b1"


def test_node_that_has_not_met_a_peer_since_starting_serves_eventual_reads() -> None:
    rig = CoordinatorRig(away=(2, 3))
    rig.held[KEY] = encode(KEY, STATE)
    rig.get(r=1)
    assert rig.value().value == b"b1"


def test_sole_replica_serves_reads_without_having_met_a_peer() -> None:
    alone = Keyspace(name="default", n=1, r=1, w=1)
    rig = CoordinatorRig(away=(2, 3))
    bits, owners = topology().partition_bits, topology().owner_numbers
    keys = (encode_key("default", b"%d" % count) for count in range(100))
    key = next(key for key in keys if owners[partition_of_key(key, bits)][0] == ME)
    rig.held = {key: encode(key, record(version("b1", key=key)))}
    rig.get(key=key, r=1, keyspace=alone)
    assert rig.value().value == b"b1"


def test_read_of_an_unsynced_local_write_waits_until_it_is_durable() -> None:
    rig = CoordinatorRig()
    rig.begin().on_writes(SESSION, [put()])
    rig.coordinator.on_get(SESSION, get(r=1))
    rig.end()
    assert rig.answers == []
    replies = [each for each in rig.out.held_peers[ME] if isinstance(each, ReplicaReadReply)]
    assert [reply.id for reply in replies] == [FIRST_ID + 2]


def test_absent_key_has_neither_value_nor_context() -> None:
    rig = CoordinatorRig()
    rig.get(r=1)
    assert rig.value() == GetResult(7, None, b"", 0, Confidence.AGREED, None)


def test_deleted_key_is_absent_but_has_a_context() -> None:
    rig = CoordinatorRig()
    rig.held[KEY] = encode(KEY, record(tombstone("b1")))
    rig.get(r=1)
    assert rig.value().value is None
    assert open_context(CLUSTER_KEY, KEY, rig.value().context) == context("b1")


def test_expiry_is_judged_by_physical_time_not_by_the_hybrid_clock() -> None:
    rig = CoordinatorRig()
    rig.replica.clock.observe(stamp(5), WALL_MS)
    for expires_ms, value in ((WALL_MS + 1, b"b1"), (WALL_MS, None)):
        rig.held[KEY] = encode(KEY, record(version("b1", expires_ms=expires_ms)))
        rig.get(r=1)
        assert rig.value().value == value


def test_conflict_read_returns_the_winners_context_and_advances_the_clock_past_losers() -> None:
    rig = CoordinatorRig(away=(2, 3))
    votes = ((1, "b1"), (2, "b1"), (3, "c1"))
    state = record(version("b1", ms=1), version("c1", ms=7_000), votes=votes)
    rig.held[KEY] = encode(KEY, state)
    rig.get(r=1)
    value = rig.value()
    assert value.value == b"b1"
    assert open_context(CLUSTER_KEY, KEY, value.context) == context("b1")
    assert value.detail is not None
    assert open_context(CLUSTER_KEY, KEY, value.detail.merged) == context("b1", "c1")
    assert rig.replica.clock.read(WALL_MS) >= stamp(7_000)


def test_siblings_are_returned_in_the_result_detail() -> None:
    rig = CoordinatorRig()
    rig.held[KEY] = encode(KEY, record(version("b1", ms=1), version("c1", ms=2)))
    rig.get(r=1, keyspace=SIBLINGS)
    detail = rig.value().detail
    assert detail is not None
    assert [each.value for each in detail.siblings] == [b"b1", b"c1"]
    assert detail.replicas == ()


def test_explained_read_reports_every_replica() -> None:
    rig = CoordinatorRig()
    rig.get(r=1, explain=True)
    for node in list(rig.out.peers):
        rig.receive_read(node, None)
    detail = rig.value().detail
    assert detail is not None
    assert [each.node for each in detail.replicas] == OWNERS


def test_stale_replica_is_repaired_before_the_read_returns() -> None:
    rig = CoordinatorRig()
    rig.get()
    [node] = rig.out.peers
    rig.receive_read(node, STATE)
    [repair] = rig.sent(ME)
    assert isinstance(repair, ReplicaWrite)
    assert (repair.id, repair.kind) == (FIRST_ID + 1, WriteKind.REPAIR)
    assert decode(KEY, repair.record) == STATE
    assert rig.answers == []
    rig.receive_write(ME)
    assert rig.value().value == b"b1"


def test_failed_read_repair_is_reported() -> None:
    rig = CoordinatorRig()
    rig.get()
    [node] = rig.out.peers
    rig.receive_read(node, STATE)
    rig.receive_write(ME, Status.REFUSED_FULL)
    detail = rig.value().detail
    assert detail is not None
    assert detail.repair_failed


def test_read_returns_if_its_repair_times_out() -> None:
    rig = CoordinatorRig()
    rig.get()
    [node] = rig.out.peers
    rig.receive_read(node, STATE)
    rig.wait(60_000)
    assert rig.value().value == b"b1"


def test_read_fails_when_the_connections_to_its_replicas_break() -> None:
    rig = CoordinatorRig()
    rig.get()
    rig.lose(2)
    rig.lose(3)
    assert rig.failure().code is ErrorCode.UNAVAILABLE
    assert rig.coordinator.in_flight == 0


def test_read_on_a_non_replica_queries_r_replicas() -> None:
    rig, key = elsewhere()
    rig.get(key=key)
    assert len(rig.out.peers) == 2
    assert ME not in rig.out.peers


def test_read_sends_a_request_to_itself_if_the_record_was_not_prefetched() -> None:
    rig = CoordinatorRig()
    rig.held.clear()
    rig.get(r=1)
    assert rig.sent(ME) == [ReplicaRead(FIRST_ID + 1, KEY, at(DEADLINE_US), b"")]


def test_locally_unreadable_record_is_read_from_the_other_replicas() -> None:
    rig = CoordinatorRig()
    rig.unreadable.add(KEY)
    rig.get()
    assert list(rig.out.peers) == [node for node in OWNERS if node != ME]


def test_every_read_is_answered_by_its_deadline() -> None:
    rig = CoordinatorRig()
    rig.held.clear()
    rig.get()
    rig.wait(110_000)
    assert rig.answers == []
    rig.wait(DEADLINE_US + 5_000)
    assert rig.failure().code is ErrorCode.TIMEOUT
    assert rig.coordinator.in_flight == 0


def test_slow_read_is_hedged_and_completes_without_the_slow_replica() -> None:
    rig = CoordinatorRig()
    [slow, other] = [node for node in OWNERS if node != ME]
    for number in range(1, 9):  # Establish the normal latency.
        rig.get()
        rig.receive_read(slow, STATE, op_id=FIRST_ID + number)
        rig.receive_write(ME, op_id=FIRST_ID + number)
    rig.get()
    rig.wait(2_000)
    assert rig.out.peers == {}
    rig.wait(10_000)
    assert list(rig.out.peers) == [other]
    rig.receive_read(other, STATE, op_id=FIRST_ID + 9)
    rig.receive_write(ME, op_id=FIRST_ID + 9)
    assert rig.value().value == b"b1"


def test_hedged_reads_are_limited_to_a_share_of_all_reads() -> None:
    rig, requested = CoordinatorRig(), 0
    for number in range(1_000):
        start = 200_000 * number
        rig.get(at(start), deadline_us=at(start + 150_000))
        # No replica has responded, so the read is hedged if the budget allows.
        rig.wait(start + 120_000)
        requested += len(rig.out.peers)
        rig.wait(start + 190_000)
    assert 45 <= requested <= 1_000 * rig.limits.hedge_share + 1
    assert rig.coordinator.hedges == requested
    assert rig.coordinator.in_flight == 0


# ---- ids ----------------------------------------------------------------------------------------


def test_operation_ids_wrap_around_and_skip_the_id_of_unawaited_repairs() -> None:
    rig = CoordinatorRig()
    rig.coordinator = coordinator_of(
        rig.replica,
        Fallback(rig.replica, rig.hints),
        rig.limits,
        cluster_key=CLUSTER_KEY,
        first_id=INTERNAL_MARK - 2,
    )
    rig.held.clear()
    taken = []
    for _ in range(2):
        rig.get(r=1)
        [request] = rig.sent(ME)
        assert isinstance(request, ReplicaRead)
        taken.append(request.id)
    assert taken == [INTERNAL_MARK - 1, 1]


@pytest.mark.parametrize("sickness", ["late", "unproven"])
def test_reads_stop_going_to_a_replica_that_is_late_or_catching_up(sickness) -> None:
    rig = CoordinatorRig()
    sick, healthy = rig.others
    asked = []
    for now_us in range(0, 1_000_000, 200_000):
        rig.get(at(now_us))
        asked += [node for node in rig.contacted(ReplicaRead) if node != ME]
        request = rig.last
        rig.receive_read(ME)
        if asked[-1] == sick and sickness == "late":
            rig.wait(now_us + 150_000)
        elif asked[-1] == sick:
            rig.receive_read(sick, status=Status.UNPROVEN)
        rig.receive_read(healthy, op_id=request)
    assert (asked[0], asked[-1]) == (sick, healthy)


def test_reads_of_a_hot_key_ask_both_other_replicas() -> None:
    rig = CoordinatorRig()
    asked: list[int] = []
    for _ in range(600):
        rig.get()
        asked += rig.out.peers
    assert len({*asked[:100]}) == 1
    assert [asked.count(node) > 200 for node in {*asked}] == [True, True]
