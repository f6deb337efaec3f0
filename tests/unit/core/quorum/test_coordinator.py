"""Tests that a coordinator sends operations to the right nodes and completes each exactly once.

Node 1 coordinates, in a cluster of three nodes, or five if it must not be a replica. The tests
supply the responses of other nodes. Messages to itself are delivered only where a test does so.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvnode.core.constants import SIBLINGS_MAX
from kvnode.core.handoff.fallback import Fallback
from kvnode.core.handoff.hints import Hints
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.messages import (
    ClientWrite,
    ErrorCode,
    Failure,
    GetResult,
    Instant,
    NodeNumber,
    Outbox,
    Outcome,
    PeerMessage,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Result,
    Status,
    WriteKind,
)
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.quorum.operations import OPERATION_ID_MAX
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvnode.core.versions.context import open_context
from kvnode.core.versions.dvvset import Context, Record, Vote
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded, decode, encode
from kvnode.core.versions.resolve import Confidence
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

ME = 1
SESSION = 4
FIRST_ID = 100
DEADLINE_US = 5 * SECOND_US
OWNERS = [member.number for member in topology().owners(partition_of_key(KEY, 4), 3)]


class Desk:
    """A coordinator with its local replica. Each call is one turn, whose outbox is kept."""

    def __init__(
        self, members: int = 3, *, reachable: tuple[int, ...] = (2, 3), **limits: int
    ) -> None:
        self.limits = replace(Limits(), **limits)
        self.replica = Replica(
            ME, 1, topology(members), HybridClock(max_skew_ms=self.limits.max_skew_ms), NodeClock()
        )
        self.hints = Hints(bytes_max=self.limits.hint_bytes)
        self.desk = coordinator_of(
            self.replica,
            Fallback(self.replica, self.hints),
            self.limits,
            cluster_key=CLUSTER_KEY,
            first_id=FIRST_ID,
        )
        for node in reachable:
            self.desk.on_peer_up(node)
        self.held: dict[StorageKey, bytes | None] = {KEY: None}
        self.unreadable: set[StorageKey] = set()
        self.out = Outbox()

    def begin(self, now: Instant = NOW) -> Coordinator:
        self.out = Outbox()
        self.replica.begin(self.held, self.unreadable, WALL_MS)
        self.hints.begin({}, frozenset(), self.replica.batch, WALL_MS)
        self.desk.begin(self.out, now, WALL_MS)
        return self.desk

    def end(self) -> None:
        self.desk.end()
        self.replica.end()

    def get(self, now: Instant = NOW, origin: int = SESSION, **changes: Any) -> None:
        self.begin(now).on_get(origin, get(**changes))
        self.end()

    def put(self, now: Instant = NOW, origin: int = SESSION, **changes: Any) -> None:
        self.begin(now).on_writes(origin, [put(**changes)])
        self.end()

    def receive_write(
        self,
        node: NodeNumber,
        status: Status = Status.DONE,
        state: Record | None = None,
        *,
        op_id: int = FIRST_ID + 1,
        data: bytes = b"",
    ) -> None:
        data = data if state is None else encode(KEY, state)
        reply = ReplicaWriteReply(op_id, status, Encoded(data))
        self.begin(at(10)).on_write_reply(node, reply)
        self.end()

    def receive_read(
        self,
        node: NodeNumber,
        state: Record | None,
        status: Status = Status.DONE,
        *,
        op_id: int = FIRST_ID + 1,
    ) -> None:
        data = b"" if state is None else encode(KEY, state)
        reply = ReplicaReadReply(op_id, status, Encoded(data), False)
        self.begin(at(10)).on_read_reply(node, reply)
        self.end()

    def receive_forward(self, node: NodeNumber, reply: PutResult | Failure) -> None:
        self.begin(at(10)).on_forward_reply(node, reply)
        self.end()

    def lose(self, node: NodeNumber) -> None:
        self.begin(at(10)).on_peer_down(node)
        self.end()

    def wait(self, after_us: int) -> None:
        self.begin(at(after_us))
        self.end()

    def sent(self, node: NodeNumber) -> list[PeerMessage]:
        return self.out.peers.get(node, []) + self.out.held_peers.get(node, [])

    @property
    def answers(self) -> list[Result]:
        return self.out.clients.get(SESSION, [])  # type: ignore[call-overload, no-any-return]

    def failure(self) -> Failure:
        [answer] = self.answers
        assert isinstance(answer, Failure)
        return answer

    def result(self) -> PutResult:
        [answer] = self.answers
        assert isinstance(answer, PutResult)
        return answer

    def value(self) -> GetResult:
        [answer] = self.answers
        assert isinstance(answer, GetResult)
        return answer


def elsewhere(**limits: int) -> tuple[Desk, StorageKey]:
    """Return node 1 of five and a key that it does not replicate."""
    desk = Desk(5, reachable=(2, 3, 4, 5), **limits)
    return desk, owned_by(desk.replica.topology, ME, is_owner=False)


# ---- writes -------------------------------------------------------------------------------------


def test_write_is_applied_locally_and_sent_to_the_other_replicas_immediately() -> None:
    desk = Desk()
    desk.put()
    for node in (2, 3):
        [message] = desk.out.peers[node]
        assert isinstance(message, ReplicaWrite)
        assert (message.id, message.kind, message.version) == (FIRST_ID + 1, WriteKind.WRITE, 0)
        state = decode(KEY, message.record)
        assert state.versions[0].dot == dot("a1")
        assert state.votes == (Vote(ME, dot("a1")),)


def test_local_acknowledgement_waits_for_the_wal_sync() -> None:
    desk = Desk()
    desk.put()
    own = ReplicaWriteReply(FIRST_ID + 1, Status.DONE, Encoded(b""))
    assert desk.out.held_peers == {ME: [own]}


def test_write_succeeds_after_w_acknowledgements_with_a_signed_context() -> None:
    desk = Desk()
    desk.put(seen=context("b4"))
    desk.receive_write(2)
    assert desk.answers == []
    desk.receive_write(ME)
    result = desk.result()
    assert (result.id, result.acked, result.newer) == (8, (2, ME), 0)
    assert open_context(CLUSTER_KEY, KEY, result.context) == context("a1", "b4")
    assert desk.desk.in_flight == 0


def test_response_after_the_operation_completed_is_ignored() -> None:
    desk = Desk()
    desk.put(w=1)
    desk.receive_write(2)
    assert desk.answers
    desk.receive_write(3)
    assert desk.answers == []


def test_sibling_returned_by_a_replica_is_merged_locally_and_reported_as_newer() -> None:
    desk = Desk()
    desk.put()
    [message] = desk.out.peers[2]
    assert isinstance(message, ReplicaWrite)
    mine = decode(KEY, message.record).versions[0]
    state = record(mine, version("b1", ms=9))
    desk.receive_write(2, state=state)
    [repair] = desk.sent(ME)
    assert isinstance(repair, ReplicaWrite)
    assert (repair.kind, repair.record) == (WriteKind.REPAIR, encode(KEY, state))
    assert repair.id == message.id
    desk.receive_write(ME)
    assert desk.answers == []
    desk.receive_write(ME)
    assert desk.result().newer == stamp(9)
    sealed = desk.result().context
    assert open_context(CLUSTER_KEY, KEY, sealed) == Context({}, frozenset((dot("a1"),)))


def test_coordinator_does_not_count_towards_w_if_it_cannot_store_returned_state() -> None:
    desk = Desk()
    desk.put()
    desk.receive_write(ME)
    desk.receive_write(2, state=record(version("b1", ms=9)))
    desk.receive_write(ME, Status.REFUSED_FULL)
    assert desk.answers == []
    desk.receive_write(3)
    assert desk.result().acked == (ME, 2, 3)


def test_an_acknowledgement_whose_record_is_damaged_still_counts() -> None:
    desk = Desk(reachable=(2,))
    desk.put()
    desk.receive_write(2, data=b"\x01\x02")
    assert desk.sent(ME) == []
    desk.receive_write(ME)
    assert desk.result().acked == (2, ME)


@pytest.mark.parametrize(
    ("status", "answer"),
    [(Status.REFUSED_FULL, "refused: refused_full"), (Status.ABSTAINED, "refused: abstained")],
)
def test_refusals_make_a_write_uncertain_once_w_is_out_of_reach(
    status: Status, answer: str
) -> None:
    desk = Desk()
    desk.put()
    desk.receive_write(2, status)
    assert desk.answers == []
    desk.receive_write(3, status)
    failure = desk.failure()
    assert (failure.code, failure.outcome) == (ErrorCode.UNCERTAIN, Outcome.UNCERTAIN)
    assert [reply.answer for reply in failure.replies].count(answer) == 2
    assert desk.desk.in_flight == 0


def test_write_is_refused_unapplied_if_too_few_replicas_are_reachable() -> None:
    desk = Desk(reachable=())
    desk.put()
    failure = desk.failure()
    assert (failure.code, failure.outcome) == (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)
    assert failure.message == (
        "write quorum not met: 1 of 2 required replicas are reachable; n2 and n3 are down"
    )
    assert (desk.out.peers, desk.out.held_peers) == ({}, {})


def test_write_does_not_wait_for_an_unreachable_replica() -> None:
    desk = Desk(reachable=(3,))
    desk.put()
    assert list(desk.out.peers) == [3]
    desk.receive_write(3, Status.ABSTAINED)
    answers = {reply.node: reply.answer for reply in desk.failure().replies}
    assert answers == {ME: "pending", 2: "unreached", 3: "refused: abstained"}


def test_write_is_uncertain_when_the_connections_to_its_replicas_break() -> None:
    desk = Desk()
    desk.put()
    desk.lose(2)
    assert desk.answers == []
    desk.lose(3)
    assert desk.failure().outcome is Outcome.UNCERTAIN
    assert desk.desk.reachable == set()


def test_losing_a_replica_after_its_acknowledgement_does_not_fail_the_write() -> None:
    desk = Desk()
    desk.put(w=3)
    desk.receive_write(2)
    desk.lose(2)
    assert desk.answers == []
    assert desk.desk.in_flight == 1


def test_a_write_is_uncertain_at_its_deadline_and_not_before() -> None:
    desk = Desk()
    desk.put()
    for second in range(1, 5):
        desk.wait(second * SECOND_US + 5_000)
        assert desk.answers == []
    desk.wait(DEADLINE_US + 5_000)
    assert desk.failure().message == (
        "write quorum not met: 0 of 2 required replicas acknowledged; the deadline passed"
    )
    assert desk.desk.next_wake() is None


def test_timer_of_a_completed_write_is_released_after_about_a_second() -> None:
    desk = Desk()
    desk.put(w=1, deadline_us=at(600 * SECOND_US))
    desk.receive_write(ME)
    desk.wait(SECOND_US + 150_000)
    assert desk.desk.next_wake() is None


def test_retry_of_a_locally_stored_write_is_resent_with_its_original_dot() -> None:
    desk = Desk()
    first = record(version("b1", write_id=put("w").write_id))
    desk.held[KEY] = encode(KEY, first)
    desk.put(name="w")
    [message] = desk.out.peers[2]
    assert isinstance(message, ReplicaWrite)
    assert [v.dot for v in decode(KEY, message.record).versions] == [dot("b1")]


# ---- refusals -----------------------------------------------------------------------------------


def test_operations_beyond_the_in_flight_limit_are_refused_with_a_retry_delay() -> None:
    desk = Desk(operations_in_flight=16)
    for _ in range(16):
        desk.put()
    desk.put()
    failure = desk.failure()
    assert (failure.code, failure.outcome) == (ErrorCode.OVERLOADED, Outcome.NOT_APPLIED)
    assert failure.message == "node overloaded: 16 operations are in progress"
    assert failure.retry_after_ms > 0
    desk.get()
    assert (desk.failure().code, desk.failure().outcome) == (ErrorCode.OVERLOADED, Outcome.NONE)
    assert desk.desk.in_flight == 16


def test_an_operation_whose_deadline_has_passed_is_never_begun() -> None:
    desk = Desk()
    desk.put(deadline_us=NOW)
    assert (desk.failure().code, desk.failure().outcome) == (
        ErrorCode.UNAVAILABLE,
        Outcome.NOT_APPLIED,
    )
    desk.get(deadline_us=NOW)
    assert (desk.failure().code, desk.failure().outcome) == (ErrorCode.TIMEOUT, Outcome.NONE)
    assert desk.out.peers == {}


def test_node_with_clock_skew_coordinates_neither_reads_nor_writes() -> None:
    desk = Desk()
    desk.desk.clock_is_off = True
    desk.put()
    assert desk.failure().outcome is Outcome.NOT_APPLIED
    desk.get()
    assert desk.failure().code is ErrorCode.UNAVAILABLE


def test_write_with_a_future_timestamp_is_refused_with_the_skew_and_the_limit() -> None:
    desk = Desk()
    desk.put(ms=60_001)
    failure = desk.failure()
    assert (failure.code, failure.outcome) == (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)
    assert failure.message == (
        "the write's timestamp is 60,001 ms ahead of this node's clock; max_skew_ms allows 60,000"
    )


def test_write_beyond_the_sibling_limit_is_refused_with_an_explanation() -> None:
    desk = Desk()
    many = (version(f"b{n}", ms=9) for n in range(1, SIBLINGS_MAX + 1))
    desk.held[KEY] = encode(KEY, record(*many))
    desk.put()
    failure = desk.failure()
    assert (failure.code, failure.outcome) == (ErrorCode.INVALID_REQUEST, Outcome.NOT_APPLIED)
    assert failure.message.startswith("the write would give the key 129 siblings")
    assert desk.desk.in_flight == 0


# ---- forwarded writes ----------------------------------------------------------------------------


def sent_on(desk: Desk) -> tuple[NodeNumber, ClientWrite]:
    [(owner, [message])] = desk.out.peers.items()
    assert isinstance(message, ClientWrite)
    return owner, message


def test_non_replica_forwards_a_write_to_one_replica() -> None:
    desk, key = elsewhere()
    desk.put(key=key)
    owner, message = sent_on(desk)
    assert desk.desk.owns(key, 3) is False
    assert owner != ME
    assert message == put(key=key, id=FIRST_ID + 1)
    desk.receive_forward(owner, PutResult(FIRST_ID + 1, b"sealed there", (owner,), 7))
    assert desk.result() == PutResult(8, b"sealed there", (owner,), 7)
    assert desk.desk.in_flight == 0


def test_failure_of_a_forwarded_write_is_returned_unchanged() -> None:
    desk, key = elsewhere()
    desk.put(key=key)
    owner, _ = sent_on(desk)
    there = Failure(
        FIRST_ID + 1, ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED, "too few", 0, replies=()
    )
    desk.receive_forward(owner, there)
    assert desk.failure() == there._replace(id=8)


def test_write_is_never_forwarded_twice() -> None:
    desk, key = elsewhere()
    desk.put(key=key, origin=-3)
    [message] = desk.out.peers[3]
    assert isinstance(message, Failure)
    assert (message.id, message.outcome) == (8, Outcome.NOT_APPLIED)
    assert message.message == "the key belongs to other nodes, which are reachable"


def test_result_of_a_forwarded_write_goes_to_the_forwarding_node() -> None:
    desk = Desk()
    desk.put(w=1, origin=-3)
    desk.receive_write(ME)
    [message] = desk.out.peers[3]
    assert isinstance(message, PutResult)
    assert desk.out.clients == {}


def test_write_is_not_applied_if_no_replica_is_reachable() -> None:
    desk, key = elsewhere()
    desk.desk.reachable.clear()
    desk.put(key=key)
    assert (desk.failure().code, desk.failure().outcome) == (
        ErrorCode.UNAVAILABLE,
        Outcome.NOT_APPLIED,
    )


def test_forwarded_write_is_uncertain_when_the_last_connection_breaks() -> None:
    desk, key = elsewhere()
    desk.put(key=key)
    owner, _ = sent_on(desk)
    for other in sorted({2, 3, 4, 5} - {owner}):
        desk.lose(other)
    assert desk.answers == []
    desk.lose(owner)
    failure = desk.failure()
    assert (failure.id, failure.outcome) == (8, Outcome.UNCERTAIN)
    assert failure.message.endswith("but the connection to it was lost")


def test_forwarded_write_is_uncertain_at_its_deadline() -> None:
    desk, key = elsewhere()
    desk.put(key=key, deadline_us=at(500_000))
    desk.wait(400_000)
    assert desk.answers == []
    desk.wait(510_000)
    assert desk.failure().outcome is Outcome.UNCERTAIN
    assert desk.failure().message.endswith("but the deadline passed")


def test_node_with_a_full_disk_forwards_puts_but_coordinates_deletes() -> None:
    desk = Desk()
    desk.replica.refuses = Status.REFUSED_FULL
    desk.put()
    assert sent_on(desk)[0] in (2, 3)
    desk.put(is_delete=True)
    assert isinstance(desk.out.peers[2][0], ReplicaWrite)


def test_isolated_node_with_a_full_disk_reports_storage_full() -> None:
    desk = Desk(reachable=())
    desk.replica.refuses = Status.REFUSED_FULL
    desk.put()
    assert (desk.failure().code, desk.failure().outcome) == (
        ErrorCode.STORAGE_FULL,
        Outcome.NOT_APPLIED,
    )


def test_node_that_cannot_read_the_key_forwards_the_write() -> None:
    desk = Desk()
    desk.unreadable.add(KEY)
    desk.put()
    assert sent_on(desk)[1].id == FIRST_ID + 1


def test_isolated_node_that_cannot_read_the_key_reports_corrupt_data() -> None:
    desk = Desk(reachable=())
    desk.held[KEY] = b"\x01garbage"
    desk.put(w=1)
    assert (desk.failure().code, desk.failure().outcome) == (
        ErrorCode.CORRUPT_DATA,
        Outcome.NOT_APPLIED,
    )


@pytest.mark.parametrize("is_explicit", [False, True])
def test_plain_put_can_overwrite_a_damaged_unreplicated_record(is_explicit: bool) -> None:
    """An explicit put cannot, because it must know which versions its context covers."""
    desk = Desk(1, reachable=())
    desk.held[KEY] = encode(KEY, record(version("b1")))[:-1] + b"?"
    desk.put(w=1, keyspace=replace(DEFAULT, n=1, r=1, w=1), is_explicit=is_explicit)
    if is_explicit:
        assert desk.failure().code is ErrorCode.CORRUPT_DATA
    else:
        [answer] = desk.out.held_peers[ME]
        assert isinstance(answer, ReplicaWriteReply)
        assert answer.status is Status.DONE


@pytest.mark.parametrize("kind", ["get", "put"])
def test_response_of_the_wrong_kind_does_not_complete_an_operation(kind: str) -> None:
    desk = Desk()
    if kind == "get":
        desk.held.clear()
        desk.get()
        desk.receive_write(2)
    else:
        desk.put()
        desk.receive_read(2, None)
    desk.receive_forward(2, PutResult(FIRST_ID + 1, b"", (), 0))
    assert desk.answers == []
    assert desk.desk.in_flight == 1


def test_responses_for_an_unknown_operation_are_ignored() -> None:
    desk = Desk()
    desk.receive_write(2, op_id=9)
    desk.receive_read(2, None, op_id=9)
    desk.receive_forward(2, PutResult(9, b"", (), 0))
    assert desk.answers == []


# ---- reads --------------------------------------------------------------------------------------

STATE = record(version("b1"), votes=((2, "b1"),))


def test_read_uses_the_local_record_directly_and_sends_a_request_to_one_replica() -> None:
    desk = Desk()
    desk.held[KEY] = encode(KEY, STATE)
    desk.get()
    [(node, [request])] = desk.out.peers.items()
    assert node != ME
    assert request == ReplicaRead(FIRST_ID + 1, KEY, at(DEADLINE_US), b"")
    desk.receive_read(node, STATE)
    value = desk.value()
    assert (value.id, value.value, value.timestamp) == (7, b"b1", stamp())
    assert (value.confidence, value.detail) == (Confidence.AGREED, None)
    assert open_context(CLUSTER_KEY, KEY, value.context) == context("b1")


@pytest.mark.parametrize(
    ("size", "explain", "will_do"), [(9_000, False, True), (9_000, True, False), (9, False, False)]
)
def test_read_of_a_large_local_record_requests_only_metadata_from_other_replicas(
    size: int, explain: bool, will_do: bool
) -> None:
    desk = Desk()
    desk.held[KEY] = encode(KEY, record(version("b1", bytes(size))))
    desk.get(explain=explain)
    requests = [request for requests in desk.out.peers.values() for request in requests]
    assert {request.metadata_only for request in requests if isinstance(request, ReplicaRead)} == {
        will_do
    }


def test_read_with_r_of_one_completes_within_the_turn() -> None:
    desk = Desk()
    desk.held[KEY] = encode(KEY, STATE)
    desk.get(r=1)
    assert desk.value().value == b"b1"
    assert desk.out.peers == {}
    assert desk.desk.in_flight == 0


def test_node_that_has_not_met_a_peer_since_starting_refuses_consistent_reads() -> None:
    """Its store may have been wiped or rolled back, which only a peer can detect."""
    everywhere = Keyspace(name="default", w=3)
    desk = Desk(reachable=())
    desk.held[KEY] = encode(KEY, STATE)
    desk.get(r=1, keyspace=everywhere)
    assert desk.failure().code is ErrorCode.UNAVAILABLE

    desk.desk.on_peer_up(2)
    desk.desk.on_peer_down(2)
    desk.get(r=1, keyspace=everywhere)
    assert desk.value().value == b"b1"


def test_node_that_has_not_met_a_peer_since_starting_serves_eventual_reads() -> None:
    desk = Desk(reachable=())
    desk.held[KEY] = encode(KEY, STATE)
    desk.get(r=1)
    assert desk.value().value == b"b1"


def test_sole_replica_serves_reads_without_having_met_a_peer() -> None:
    alone = Keyspace(name="default", n=1, r=1, w=1)
    desk = Desk(reachable=())
    bits, owners = topology().partition_bits, topology().owner_numbers
    keys = (encode_key("default", b"%d" % count) for count in range(100))
    key = next(key for key in keys if owners[partition_of_key(key, bits)][0] == ME)
    desk.held = {key: encode(key, record(version("b1", key=key)))}
    desk.get(key=key, r=1, keyspace=alone)
    assert desk.value().value == b"b1"


def test_read_of_an_unsynced_local_write_waits_until_it_is_durable() -> None:
    desk = Desk()
    desk.begin().on_writes(SESSION, [put()])
    desk.desk.on_get(SESSION, get(r=1))
    desk.end()
    assert desk.answers == []
    replies = [each for each in desk.out.held_peers[ME] if isinstance(each, ReplicaReadReply)]
    assert [reply.id for reply in replies] == [FIRST_ID + 2]


def test_absent_key_has_neither_value_nor_context() -> None:
    desk = Desk()
    desk.get(r=1)
    assert desk.value() == GetResult(7, None, b"", 0, Confidence.AGREED, None)


def test_deleted_key_is_absent_but_has_a_context() -> None:
    desk = Desk()
    desk.held[KEY] = encode(KEY, record(tombstone("b1")))
    desk.get(r=1)
    assert desk.value().value is None
    assert open_context(CLUSTER_KEY, KEY, desk.value().context) == context("b1")


def test_expiry_is_judged_by_physical_time_not_by_the_hybrid_clock() -> None:
    desk = Desk()
    desk.replica.clock.observe(stamp(5), WALL_MS)
    for expires_ms, value in ((WALL_MS + 1, b"b1"), (WALL_MS, None)):
        desk.held[KEY] = encode(KEY, record(version("b1", expires_ms=expires_ms)))
        desk.get(r=1)
        assert desk.value().value == value


def test_conflict_read_returns_the_winners_context_and_advances_the_clock_past_losers() -> None:
    desk = Desk(reachable=())
    votes = ((1, "b1"), (2, "b1"), (3, "c1"))
    state = record(version("b1", ms=1), version("c1", ms=7_000), votes=votes)
    desk.held[KEY] = encode(KEY, state)
    desk.get(r=1)
    value = desk.value()
    assert value.value == b"b1"
    assert open_context(CLUSTER_KEY, KEY, value.context) == context("b1")
    assert value.detail is not None
    assert open_context(CLUSTER_KEY, KEY, value.detail.merged) == context("b1", "c1")
    assert desk.replica.clock.read(WALL_MS) >= stamp(7_000)


def test_siblings_are_returned_in_the_result_detail() -> None:
    desk = Desk()
    desk.held[KEY] = encode(KEY, record(version("b1", ms=1), version("c1", ms=2)))
    desk.get(r=1, keyspace=SIBLINGS)
    detail = desk.value().detail
    assert detail is not None
    assert [each.value for each in detail.siblings] == [b"b1", b"c1"]
    assert detail.replicas == ()


def test_explained_read_reports_every_replica() -> None:
    desk = Desk()
    desk.get(r=1, explain=True)
    for node in list(desk.out.peers):
        desk.receive_read(node, None)
    detail = desk.value().detail
    assert detail is not None
    assert [each.node for each in detail.replicas] == OWNERS


def test_stale_replica_is_repaired_before_the_read_returns() -> None:
    desk = Desk()
    desk.get()
    [node] = desk.out.peers
    desk.receive_read(node, STATE)
    [repair] = desk.sent(ME)
    assert isinstance(repair, ReplicaWrite)
    assert (repair.id, repair.kind) == (FIRST_ID + 1, WriteKind.REPAIR)
    assert decode(KEY, repair.record) == STATE
    assert desk.answers == []
    desk.receive_write(ME)
    assert desk.value().value == b"b1"


def test_failed_read_repair_is_reported() -> None:
    desk = Desk()
    desk.get()
    [node] = desk.out.peers
    desk.receive_read(node, STATE)
    desk.receive_write(ME, Status.REFUSED_FULL)
    detail = desk.value().detail
    assert detail is not None
    assert detail.repair_failed


def test_read_returns_if_its_repair_times_out() -> None:
    desk = Desk()
    desk.get()
    [node] = desk.out.peers
    desk.receive_read(node, STATE)
    desk.wait(60_000)
    assert desk.value().value == b"b1"


def test_read_fails_when_the_connections_to_its_replicas_break() -> None:
    desk = Desk()
    desk.get()
    desk.lose(2)
    desk.lose(3)
    assert desk.failure().code is ErrorCode.UNAVAILABLE
    assert desk.desk.in_flight == 0


def test_read_on_a_non_replica_queries_r_replicas() -> None:
    desk, key = elsewhere()
    desk.get(key=key)
    assert len(desk.out.peers) == 2
    assert ME not in desk.out.peers


def test_read_sends_a_request_to_itself_if_the_record_was_not_prefetched() -> None:
    desk = Desk()
    desk.held.clear()
    desk.get(r=1)
    assert desk.sent(ME) == [ReplicaRead(FIRST_ID + 1, KEY, at(DEADLINE_US), b"")]


def test_locally_unreadable_record_is_read_from_the_other_replicas() -> None:
    desk = Desk()
    desk.unreadable.add(KEY)
    desk.get()
    assert list(desk.out.peers) == [node for node in OWNERS if node != ME]


def test_every_read_is_answered_by_its_deadline() -> None:
    desk = Desk()
    desk.held.clear()
    desk.get()
    desk.wait(110_000)
    assert desk.answers == []
    desk.wait(DEADLINE_US + 5_000)
    assert desk.failure().code is ErrorCode.TIMEOUT
    assert desk.desk.in_flight == 0


def test_slow_read_is_hedged_and_completes_without_the_slow_replica() -> None:
    desk = Desk()
    [slow, other] = [node for node in OWNERS if node != ME]
    for number in range(1, 9):  # Establish the normal latency.
        desk.get()
        desk.receive_read(slow, STATE, op_id=FIRST_ID + number)
        desk.receive_write(ME, op_id=FIRST_ID + number)
    desk.get()
    desk.wait(2_000)
    assert desk.out.peers == {}
    desk.wait(10_000)
    assert list(desk.out.peers) == [other]
    desk.receive_read(other, STATE, op_id=FIRST_ID + 9)
    desk.receive_write(ME, op_id=FIRST_ID + 9)
    assert desk.value().value == b"b1"


def test_hedged_reads_are_limited_to_a_share_of_all_reads() -> None:
    desk, requested = Desk(), 0
    for number in range(1_000):
        start = 200_000 * number
        desk.get(at(start), deadline_us=at(start + 150_000))
        # No replica has responded, so the read is hedged if the budget allows.
        desk.wait(start + 120_000)
        requested += len(desk.out.peers)
        desk.wait(start + 190_000)
    assert 45 <= requested <= 1_000 * desk.limits.hedge_share + 1
    assert desk.desk.hedges == requested
    assert desk.desk.in_flight == 0


# ---- ids ----------------------------------------------------------------------------------------


def test_operation_ids_wrap_around_and_skip_the_id_of_unawaited_repairs() -> None:
    desk = Desk()
    desk.desk = coordinator_of(
        desk.replica,
        Fallback(desk.replica, desk.hints),
        desk.limits,
        cluster_key=CLUSTER_KEY,
        first_id=OPERATION_ID_MAX - 1,
    )
    desk.held.clear()
    taken = []
    for _ in range(2):
        desk.get(r=1)
        [request] = desk.sent(ME)
        assert isinstance(request, ReplicaRead)
        taken.append(request.id)
    assert taken == [OPERATION_ID_MAX, 1]
