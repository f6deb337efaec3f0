"""Tests for one read: the nodes it queries, its quorum, its repairs and its result.

The tests feed events to a read, and `Effects` records its actions. There is no node, clock or
store.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest

from kvnode.core.constants import CONTEXT_ENTRIES_MAX, SIBLINGS_MAX, SILENT_MS
from kvnode.core.messages.events import (
    ErrorCode,
    Failure,
    Instant,
    NodeNumber,
    Outcome,
    ReplicaReadReply,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.requests.quorum.read import Phase, ReadOp
from kvnode.core.requests.quorum.read_effects import ReadEffects
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvnode.core.versions.context import open_watermark, widen_watermark
from kvnode.core.versions.dvvset import EMPTY, Context, Record, covers
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import Encoded, decode, encode, metadata_of
from kvnode.core.versions.resolve import Confidence, Decision
from kvproto.formats.reasons import Reason
from tests.unit.core.builders import (
    KEY,
    NEWEST,
    NOW,
    SECOND_US,
    SIBLINGS,
    WALL_MS,
    at,
    context,
    dot,
    get,
    names,
    record,
    tombstone,
    version,
)

LIMITS = Limits()
WIDEN_US = LIMITS.widen_after_ms * 1_000
CONFLICT_US = LIMITS.conflict_wait_ms * 1_000
REPAIR_US = LIMITS.repair_wait_ms * 1_000
DEADLINE_US = 5 * SECOND_US

OLD = record(version("a1", ms=1))
NEW = record(version("b1", ms=2), seen=context("a1", "b1"))
RIVAL = record(version("c1", ms=3))


@dataclass
class Effects(ReadEffects):
    """Records the effects that a read requests."""

    contacted: list[NodeNumber] = field(default_factory=list)
    repaired: dict[NodeNumber, Record] = field(default_factory=dict)
    wakes: list[int] = field(default_factory=list)
    answers: list[tuple[Decision, Record]] = field(default_factory=list)
    failures: list[Failure] = field(default_factory=list)
    now_ms: int = WALL_MS
    spare: Sequence[NodeNumber] = ()
    """The fallback nodes."""
    suspects: Sequence[NodeNumber] = ()
    down: set[NodeNumber] = field(default_factory=set)
    second_row: Sequence[NodeNumber] = ()
    usual_us: int = WIDEN_US
    budget: int = 99

    def request_read(self, op: ReadOp, node: NodeNumber) -> None:
        self.contacted.append(node)

    def repair(self, op: ReadOp, node: NodeNumber, record: Encoded) -> None:
        self.repaired[node] = decode(op.request.key, record)

    def wake(self, op: ReadOp, at: Instant) -> None:
        self.wakes.append(at - NOW)

    def fallbacks(self, op: ReadOp) -> Sequence[NodeNumber]:
        return self.spare

    def others(self, op: ReadOp) -> Sequence[NodeNumber]:
        return self.second_row

    def is_healthy(self, node: NodeNumber) -> bool:
        return node not in self.suspects and node not in self.down

    def is_suspect(self, node: NodeNumber) -> bool:
        return node in self.suspects

    def note_late(self, node: NodeNumber, weight: float) -> None:
        pass

    def hedge_delay_us(self, op: ReadOp) -> int:
        return self.usual_us

    def pay_for_one_more(self) -> bool:
        self.budget -= 1
        return self.budget >= 0

    def finish(self, op: ReadOp, decision: Decision, merged: Record) -> None:
        self.answers.append((decision, merged))

    def fail(self, op: ReadOp, failure: Failure) -> None:
        self.failures.append(failure)

    def wall_ms(self) -> int:
        return self.now_ms

    @property
    def is_open(self) -> bool:
        return not self.answers and not self.failures

    @property
    def decision(self) -> Decision:
        [(decision, _)] = self.answers
        return decision

    @property
    def value(self) -> bytes | None:
        winner = self.decision.winner
        return None if winner is None else winner.value

    @property
    def failure(self) -> Failure:
        [failure] = self.failures
        return failure


class Reading:
    """A started read with its effects, and helpers that feed it events."""

    def __init__(
        self,
        *,
        owners: Sequence[NodeNumber] = (1, 2, 3),
        reachable: Sequence[NodeNumber] | None = None,
        limits: Limits = LIMITS,
        usual_us: int = WIDEN_US,
        budget: int = 99,
        fallbacks: Sequence[NodeNumber] = (),
        suspects: Sequence[NodeNumber] = (),
        **request: object,
    ) -> None:
        self.fx = Effects(usual_us=usual_us, budget=budget, spare=fallbacks, suspects=suspects)
        self.fx.down = set() if reachable is None else {*owners} - {*reachable}
        self.op = ReadOp(
            40,
            get(**request),
            origin=0,
            owners=owners,
            reachable=owners if reachable is None else reachable,
            started_us=NOW,
            limits=limits,
        )
        self.op.start(self.fx)

    def receive(
        self,
        node: NodeNumber,
        state: Record | None,
        *,
        status: Status = Status.DONE,
        covers: bool = False,
        after_us: int = 10,
    ) -> None:
        data = Encoded(b"") if state is None else encode(KEY, state)
        self.receive_bytes(node, data, status=status, covers=covers, after_us=after_us)

    def receive_bytes(
        self,
        node: NodeNumber,
        data: bytes,
        *,
        status: Status = Status.DONE,
        covers: bool = False,
        after_us: int = 10,
    ) -> None:
        reply = ReplicaReadReply(40, status, Encoded(data), covers)
        self.op.on_reply(node, reply, at(after_us), self.fx)

    def refuse(self, node: NodeNumber, status: Status = Status.ABSTAINED) -> None:
        self.receive(node, None, status=status)

    def lose(self, node: NodeNumber, after_us: int = 10) -> None:
        self.op.on_unreachable(node, at(after_us), self.fx)

    def repair(
        self, node: NodeNumber, status: Status = Status.DONE, brings: Record | None = None
    ) -> None:
        data = encode(KEY, brings) if brings is not None else Encoded(b"")
        self.op.on_repaired(node, ReplicaWriteReply(7, status, data), at(30), self.fx)

    def fall_silent(self, node: NodeNumber, after_us: int = 10) -> None:
        self.op.on_suspect(node, at(after_us), self.fx)

    def wake(self, after_us: int) -> None:
        self.op.on_wake(at(after_us), self.fx)


# ---- agreement ----------------------------------------------------------------------------------


def test_read_queries_the_r_nearest_replicas() -> None:
    assert Reading(owners=(1, 2, 3), reachable=(3, 1, 2)).fx.contacted == [3, 1]


def test_matching_replies_complete_the_read_immediately() -> None:
    read = Reading()
    read.receive(1, OLD)
    assert read.fx.is_open
    read.receive(2, OLD)
    assert read.fx.value == b"a1"
    assert read.fx.decision.confidence is Confidence.AGREED
    assert (read.fx.repaired, read.op.phase) == ({}, Phase.DONE)


def core(state: Record) -> bytes:
    return metadata_of(encode(KEY, state))


def test_metadata_reply_suffices_if_it_matches_a_full_reply() -> None:
    read = Reading()
    read.receive_bytes(2, core(OLD))
    read.receive(1, OLD)
    assert read.fx.value == b"a1"
    assert (read.fx.contacted, read.fx.repaired) == ([1, 2], {})


def test_full_record_is_requested_if_a_metadata_reply_matches_no_other() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive_bytes(2, core(NEW))
    assert read.fx.is_open
    assert (read.fx.contacted, read.op.needs_payloads) == ([1, 2, 2], True)
    read.receive(2, NEW)
    read.repair(1)
    assert read.fx.value == b"b1"


def test_metadata_replies_alone_do_not_complete_a_read() -> None:
    read = Reading()
    read.refuse(1)
    read.receive_bytes(2, core(OLD))
    read.receive_bytes(3, core(OLD))
    assert read.fx.is_open
    assert read.fx.contacted == [1, 2, 3, 2, 3]
    read.receive(3, OLD)
    read.receive(2, OLD)
    assert read.fx.value == b"a1"


def test_conflict_requests_full_records_because_metadata_has_no_votes() -> None:
    held = record(version("a1", ms=1), votes=((1, "a1"),))
    rival = record(version("c1", ms=3), votes=((3, "c1"),))
    read = Reading(r=3)
    read.receive(1, held)
    read.receive_bytes(2, core(held))
    read.receive(3, rival)
    assert read.fx.contacted == [1, 2, 3, 2]
    read.receive(2, record(version("a1", ms=1), votes=((1, "a1"), (2, "a1"))))
    for node in (1, 2, 3):
        read.repair(node)
    assert read.fx.value == b"a1"


def test_siblings_are_fetched_in_full_with_their_votes() -> None:
    both = record(version("a1"), version("c1"), votes=((2, "c1"),))
    read = Reading(keyspace=SIBLINGS)
    read.receive(1, record(version("a1"), version("c1")))
    read.receive_bytes(2, core(both))
    assert read.fx.contacted == [1, 2, 2]
    read.receive(2, both)
    ((_, merged),) = read.fx.answers
    assert merged.votes == both.votes


def test_one_replica_is_enough_for_r_of_one() -> None:
    read = Reading(r=1)
    read.receive(1, OLD)
    assert read.fx.value == b"a1"
    assert read.fx.contacted == [1]


def test_key_absent_on_r_replicas_is_returned_as_absent() -> None:
    read = Reading()
    read.receive(1, None)
    read.receive(2, None)
    assert read.fx.decision.winner is None
    assert read.fx.answers[0][1] == EMPTY


def test_differing_votes_do_not_trigger_read_repair() -> None:
    read = Reading()
    read.receive(1, record(version("a1"), votes=((1, "a1"),)))
    read.receive(2, record(version("a1"), votes=((1, "a1"), (2, "a1"))))
    assert read.fx.value == b"a1"
    assert read.fx.repaired == {}


def test_explained_read_includes_the_votes_of_all_replies() -> None:
    read = Reading(explain=True)
    read.receive(1, record(version("a1"), votes=((1, "a1"),)))
    read.receive(2, record(version("a1"), votes=((2, "a1"),)))
    assert read.fx.is_open
    assert read.fx.contacted == [1, 2, 3]
    read.receive(3, record(version("a1"), votes=((3, "a1"),)))
    assert [vote.owner for vote in read.fx.answers[0][1].votes] == [1, 2, 3]


def test_explained_read_stops_waiting_for_a_slow_replica_at_the_hedge_delay() -> None:
    read = Reading(explain=True)
    read.receive(1, OLD)
    read.receive(2, OLD)
    assert read.fx.is_open
    read.wake(WIDEN_US)
    assert read.fx.value == b"a1"


def test_duplicate_replies_and_replies_from_non_replicas_are_ignored() -> None:
    read = Reading()
    read.receive(9, OLD)
    read.receive(1, OLD)
    read.receive(1, NEW)
    assert read.fx.is_open
    assert list(read.op.replies.answered) == [1]


def test_events_after_the_read_completed_are_ignored() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive(2, OLD)
    read.receive(3, NEW)
    read.lose(3)
    read.repair(3)
    read.wake(DEADLINE_US)
    assert len(read.fx.answers) == 1
    assert 3 not in read.op.replies.answered


# ---- read repair ---------------------------------------------------------------------------------


def test_stale_replica_is_repaired_before_the_read_returns() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive(2, NEW)
    assert read.fx.is_open
    assert read.fx.repaired == {1: NEW}
    read.repair(1)
    assert read.fx.value == b"b1"
    assert (read.op.repaired, read.op.repair_failed) == ([1], False)


def test_replica_without_the_record_is_repaired() -> None:
    read = Reading()
    read.receive(1, None)
    read.receive(2, OLD)
    assert read.fx.repaired == {1: OLD}


def test_replica_that_has_reaped_the_record_is_not_reported_as_repaired() -> None:
    read = Reading()
    grave = record(tombstone("a1"))
    read.receive(1, None)
    read.receive(2, grave)
    read.repair(1, brings=Record(grave.context, (), ()))
    assert not read.fx.is_open
    assert (read.op.repaired, read.op.repair_failed) == ([], False)


def test_replicas_with_different_siblings_are_both_repaired_with_the_merge() -> None:
    read = Reading(keyspace=SIBLINGS)
    read.receive(1, OLD)
    read.receive(2, RIVAL)
    assert read.fx.repaired == {1: sync(OLD, RIVAL), 2: sync(OLD, RIVAL)}
    read.repair(2)
    assert read.fx.is_open
    read.repair(1)
    assert read.fx.decision.confidence is Confidence.SIBLINGS
    assert read.op.repaired == [2, 1]


def test_read_returns_and_reports_failure_if_the_repair_times_out() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive(2, NEW)
    assert read.fx.wakes[-1] == 10 + REPAIR_US
    read.wake(10 + REPAIR_US)
    assert read.fx.value == b"b1"
    assert (read.op.repair_failed, read.op.repaired) == (True, [])


def test_read_waits_for_a_repair_no_longer_than_its_deadline() -> None:
    read = Reading(deadline_us=at(1_000))
    read.receive(1, OLD)
    read.receive(2, NEW)
    assert read.fx.wakes[-1] == 1_000
    read.wake(1_000)
    assert read.fx.value == b"b1"


@pytest.mark.parametrize("status", [Status.REFUSED_FULL, Status.ABSTAINED, Status.REFUSED_LATE])
def test_read_returns_and_reports_failure_if_the_repair_is_refused(status: Status) -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive(2, NEW)
    read.repair(1, status)
    assert read.fx.value == b"b1"
    assert (read.op.repair_failed, read.op.repaired) == (True, [])


def test_read_returns_and_reports_failure_if_the_repaired_replica_disconnects() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive(2, NEW)
    assert read.op.is_awaiting(1)
    read.lose(1)
    assert read.fx.value == b"b1"
    assert read.op.repair_failed


def test_only_the_replica_under_repair_can_end_the_repair_wait() -> None:
    read = Reading()
    read.repair(1)
    read.receive(1, OLD)
    read.receive(2, NEW)
    read.repair(3)
    read.lose(3)
    read.receive(3, NEW)
    assert read.fx.is_open


def test_early_wakeup_during_repair_keeps_waiting() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive(2, NEW)
    read.wake(11)
    assert read.fx.is_open
    assert read.fx.wakes[-1] == 10 + REPAIR_US


def test_merge_beyond_the_sibling_limit_is_returned_without_repair() -> None:
    half = SIBLINGS_MAX // 2 + 1
    left = record(*(version(f"a{n}") for n in range(1, half + 1)))
    right = record(*(version(f"b{n}") for n in range(1, half + 1)))
    read = Reading(keyspace=SIBLINGS)
    read.receive(1, left)
    read.receive(2, right)
    assert read.fx.answers[0][1] == sync(left, right)
    assert (read.fx.repaired, read.op.repair_failed) == ({}, True)


def after_many_actors(first: int) -> Record:
    """Return a record whose context is full."""
    others = dict.fromkeys(range(first, first + CONTEXT_ENTRIES_MAX - 1), 1)
    return record(version("c1"), seen=Context({dot("c1").actor: 1, **others}))


@pytest.mark.parametrize("repair", ["late", "lost", "never"])
def test_replaced_value_of_a_dropped_actor_is_never_returned(repair) -> None:
    current = after_many_actors(10)
    read = Reading(keyspace=SIBLINGS)
    read.receive(1, OLD)
    read.receive(2, current)
    read.repair(1)
    read.wake(100 + REPAIR_US)
    assert read.fx.is_open
    if repair == "late":
        read.repair(2, brings=Record(sync(OLD, current).context, current.versions, ()))
        assert read.fx.answers[0][1].versions == current.versions
    elif repair == "lost":
        read.lose(2)
        assert (read.fx.failure.code, read.fx.answers) == (ErrorCode.UNAVAILABLE, [])
    else:
        read.wake(read.op.request.deadline_us - NOW)
        assert (read.fx.failure.code, read.fx.answers) == (ErrorCode.TIMEOUT, [])


def test_sibling_of_a_recent_actor_needs_no_repair_although_the_context_is_full() -> None:
    recent = version(f"{chr(1_000)}1")  # The letter gives the actor's id.
    read = Reading(keyspace=SIBLINGS)
    read.receive(1, record(recent))
    read.receive(2, after_many_actors(10))
    read.wake(100 + REPAIR_US)
    assert read.fx.decision.confidence is Confidence.SIBLINGS


def test_oversized_merged_context_keeps_the_newest_actors() -> None:
    read = Reading()
    for number, first in ((1, 10), (2, 10 + CONTEXT_ENTRIES_MAX // 2)):
        lives = (1, *range(first, first + CONTEXT_ENTRIES_MAX - 1))
        read.receive(number, record(version("a1"), seen=Context(dict.fromkeys(lives, 1))))
    read.repair(1)
    read.repair(2)
    visible = read.fx.answers[0][1]
    assert len(visible.context.vector) == CONTEXT_ENTRIES_MAX
    assert covers(visible.context, dot("a1"))


def test_result_includes_newer_state_returned_by_a_repair() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive(2, record(version("a1", ms=1), version("d1", b"a1", ms=1)))
    assert read.fx.repaired.keys() == {1}
    read.repair(1, brings=record(tombstone("b2", ms=5), seen=context("a1", "b2", "d1")))
    assert read.fx.decision.winner is not None
    assert read.fx.decision.winner.is_tombstone
    assert names(read.fx.answers[0][1]) == ["b2"]


def test_damaged_or_stale_repair_response_does_not_change_the_result() -> None:
    for brings in (b"\x01garbage", encode(KEY, OLD)):
        read = Reading()
        read.receive(1, OLD)
        read.receive(2, NEW)
        read.op.on_repaired(1, ReplicaWriteReply(7, Status.DONE, Encoded(brings)), at(30), read.fx)
        assert read.fx.value == b"b1"


# ---- conflicts ----------------------------------------------------------------------------------


def test_conflict_is_decided_only_after_all_replicas_are_queried() -> None:
    read = Reading()
    read.receive(1, record(version("a1", ms=1), votes=((1, "a1"),)))
    read.receive(2, record(version("c1", ms=3), votes=((2, "c1"),)))
    assert read.fx.contacted == [1, 2, 3]
    assert (read.op.phase, read.fx.wakes[-1]) == (Phase.VOTING, 10 + CONFLICT_US)
    read.receive(3, record(version("a1", ms=1), votes=((3, "a1"),)))
    for node in (1, 2, 3):
        read.repair(node)
    assert read.fx.value == b"a1"
    assert read.fx.decision.confidence is Confidence.VOTED


def test_conflict_is_decided_immediately_if_all_replicas_have_replied() -> None:
    read = Reading(r=3)
    for node, state in ((1, OLD), (2, RIVAL), (3, OLD)):
        read.receive(node, state)
    assert read.op.phase is Phase.REPAIRING


@pytest.mark.parametrize("order", list(itertools.permutations((1, 2, 3))))
def test_the_winner_does_not_depend_on_the_order_of_replies(order: tuple[int, ...]) -> None:
    held = {
        1: record(version("a1", ms=1), votes=((1, "a1"),)),
        2: record(version("a1", ms=1), votes=((1, "a1"), (2, "a1"))),
        3: record(version("c1", ms=3), votes=((3, "c1"),)),
    }
    read = Reading(r=3)
    for node in order:
        read.receive(node, held[node])
    for node in order:
        read.repair(node)
    assert read.fx.value == b"a1"
    assert read.fx.decision.rule == "most votes: 2 to 1"


def test_conflict_result_is_provisional_if_a_replica_does_not_reply_in_time() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive(2, RIVAL)
    read.wake(10 + CONFLICT_US)
    read.repair(1)
    read.repair(2)
    assert read.fx.decision.confidence is Confidence.PROVISIONAL
    assert read.fx.decision.rule.endswith("1 of 3 replicas did not respond")


def test_conflict_read_waits_for_votes_no_longer_than_its_deadline() -> None:
    read = Reading(deadline_us=at(1_000))
    read.receive(1, OLD)
    read.receive(2, RIVAL)
    assert read.fx.wakes[-1] == 1_000


def test_conflict_is_decided_when_the_last_awaited_replica_goes_down() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive(2, RIVAL)
    read.lose(3)
    assert read.op.phase is Phase.REPAIRING
    read.repair(1)
    read.repair(2)
    assert read.fx.decision.confidence is Confidence.PROVISIONAL


def test_conflict_is_decided_when_the_last_awaited_replica_abstains() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive(2, RIVAL)
    read.refuse(3)
    assert read.op.phase is Phase.REPAIRING


def test_vote_continues_while_a_replica_has_not_replied() -> None:
    read = Reading(owners=(1, 2, 3, 4))
    read.receive(1, OLD)
    read.receive(2, RIVAL)
    read.receive(3, OLD)
    assert read.op.phase is Phase.VOTING


def test_unproven_replica_leaves_a_vote_provisional() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.receive(2, RIVAL)
    read.receive(3, OLD, status=Status.UNPROVEN)
    for node in (1, 2, 3):
        read.repair(node)
    assert read.fx.decision.confidence is Confidence.PROVISIONAL


@pytest.mark.parametrize("keyspace", [NEWEST, SIBLINGS])
def test_conflict_queries_all_replicas_only_with_majority_resolution(keyspace: object) -> None:
    read = Reading(keyspace=keyspace)
    read.receive(1, OLD)
    read.receive(2, RIVAL)
    assert read.fx.contacted == [1, 2]
    assert read.op.phase is Phase.REPAIRING


def test_version_that_expires_during_the_vote_is_still_treated_as_live() -> None:
    read = Reading()
    read.receive(1, record(tombstone("a1", ms=1)))
    read.receive(2, record(version("c1", ms=3, expires_ms=WALL_MS + 1)))
    assert read.op.phase is Phase.VOTING
    read.fx.now_ms += 1_000
    read.lose(3)
    read.repair(1)
    read.repair(2)
    assert read.op.expiry_time_ms == WALL_MS
    assert read.fx.value == b"c1"


# ---- damaged, abstaining and unproven replicas ---------------------------------------------------


def test_another_replica_is_queried_if_one_abstains() -> None:
    read = Reading()
    read.refuse(1)
    assert read.fx.contacted == [1, 2, 3]
    read.receive(2, OLD)
    read.receive(3, OLD)
    assert read.fx.value == b"a1"


def test_read_with_abstaining_replicas_fails_instead_of_returning_absent() -> None:
    read = Reading()
    read.refuse(1)
    read.refuse(2)
    read.receive(3, None)
    assert read.fx.failure.code is ErrorCode.CORRUPT_DATA
    assert read.fx.failure.outcome is Outcome.NONE
    assert read.fx.failure.message == (
        "read quorum not met: 1 of 2 required replicas can respond; the record is "
        "damaged on too many replicas"
    )


def test_a_read_fails_as_soon_as_r_is_out_of_reach() -> None:
    read = Reading()
    read.refuse(1)
    assert read.fx.is_open
    read.refuse(2)
    answers = [reply.answer for reply in read.fx.failure.replies]
    assert answers == ["abstained", "abstained", "pending"]


def test_overloaded_replicas_are_not_reported_as_corrupt() -> None:
    read = Reading()
    read.refuse(1, Status.REFUSED_LOAD)
    read.refuse(2, Status.REFUSED_LOAD)
    assert read.fx.failure.code is ErrorCode.UNAVAILABLE


@pytest.mark.parametrize("other", [Status.REFUSED_LATE, Status.REFUSED_LOAD])
def test_read_times_out_if_it_needs_a_replica_that_it_reached_too_late(other: Status) -> None:
    read = Reading()
    read.refuse(1, Status.REFUSED_LATE)
    read.refuse(2, other)
    assert read.fx.failure.code is ErrorCode.TIMEOUT


def test_read_goes_on_without_a_replica_that_it_reached_too_late() -> None:
    read = Reading()
    read.refuse(1, Status.REFUSED_LATE)
    read.receive(2, NEW)
    read.receive(3, NEW)
    assert read.fx.value == b"b1"


def test_unproven_replica_does_not_count_towards_r_but_its_record_is_merged() -> None:
    read = Reading()
    read.receive(1, NEW, status=Status.UNPROVEN)
    assert read.fx.contacted == [1, 2, 3]
    read.receive(2, OLD)
    assert read.fx.is_open
    read.receive(3, OLD)
    assert read.fx.repaired == {2: NEW, 3: NEW}


def test_read_fails_if_all_replicas_are_unproven() -> None:
    read = Reading()
    for node in (1, 2, 3):
        read.receive(node, OLD, status=Status.UNPROVEN)
    assert read.fx.failure.code is ErrorCode.UNAVAILABLE
    assert read.fx.failure.message.endswith("the others are unavailable or catching up")
    assert [reply.answer for reply in read.fx.failure.replies] == ["record", "record", "pending"]


@pytest.mark.parametrize("cut", [1, 5, 40, None], ids=["byte", "head", "core", "flipped"])
@pytest.mark.parametrize("order", [(1, 2), (2, 1)], ids=["first", "last"])
def test_a_damaged_reply_counts_as_an_abstention(cut: int | None, order: tuple[int, int]) -> None:
    sound = encode(KEY, OLD)
    bad = sound[:-1] + b"#" if cut is None else sound[:cut]
    read = Reading()
    for node in order:
        read.receive_bytes(node, bad if node == 1 else encode(KEY, NEW))
    assert 1 not in read.op.replies.answered
    assert read.op.replies.failed[1].startswith("damaged: ")
    assert read.fx.contacted == [1, 2, 3]
    read.receive(3, NEW)
    assert read.fx.value == b"b1"


def test_damage_on_all_replicas_is_reported_as_corrupt_data() -> None:
    read = Reading()
    for node in (1, 2, 3):
        read.receive_bytes(node, b"\x01\x02")
    assert read.fx.failure.code is ErrorCode.CORRUPT_DATA


def test_damaged_reply_at_the_end_of_a_vote_does_not_stall_the_read() -> None:
    read = Reading(owners=(1, 2, 3, 4))
    read.receive(1, OLD)
    read.receive(2, RIVAL)
    read.receive_bytes(3, b"\x01\x02")
    read.wake(10 + CONFLICT_US)
    assert sorted(read.fx.repaired) == [1, 2]
    read.repair(1)
    read.repair(2)
    assert read.fx.decision.rule.endswith("2 of 4 replicas did not respond")


# ---- reachability --------------------------------------------------------------------------------


def test_read_fails_immediately_if_too_few_replicas_are_reachable() -> None:
    read = Reading(reachable=(3,))
    assert read.fx.contacted == []
    assert read.fx.failure.code is ErrorCode.UNAVAILABLE
    assert read.fx.failure.message == "read quorum not met: 1 of 2 required replicas are reachable"
    answers = {reply.node: reply.answer for reply in read.fx.failure.replies}
    assert answers == {1: "unreached", 2: "unreached", 3: "pending"}


def test_another_replica_is_queried_if_one_goes_down() -> None:
    read = Reading()
    read.lose(2)
    assert read.fx.contacted == [1, 2, 3]


def test_replica_that_goes_down_before_being_queried_is_never_queried() -> None:
    read = Reading()
    assert read.op.is_awaiting(3)
    read.lose(3)
    read.wake(WIDEN_US)
    assert read.fx.contacted == [1, 2]
    read.lose(2)
    assert read.fx.failure.code is ErrorCode.UNAVAILABLE
    assert read.fx.failure.message == (
        "read quorum not met: 1 of 2 required replicas can respond; the others are "
        "unavailable or catching up"
    )


def test_losing_a_replica_twice_or_after_its_reply_changes_nothing() -> None:
    read = Reading()
    read.receive(1, OLD)
    read.lose(1)
    read.lose(2)
    read.lose(2)
    assert read.fx.is_open
    assert read.fx.contacted == [1, 2, 3]


def test_reply_from_a_replica_considered_down_counts() -> None:
    read = Reading()
    read.lose(1)
    read.receive(1, OLD)
    read.receive(2, OLD)
    assert read.fx.value == b"a1"
    assert 1 not in read.op.replies.failed


# ---- time ---------------------------------------------------------------------------------------


def test_read_is_hedged_if_a_replica_is_slower_than_usual() -> None:
    read = Reading(usual_us=7_000)
    assert read.fx.wakes == [7_000]
    read.wake(7_000)
    assert read.fx.contacted == [1, 2, 3]
    assert read.fx.wakes[-1] == DEADLINE_US
    read.receive(3, OLD)
    read.receive(2, OLD)
    assert read.fx.value == b"a1"


def test_read_is_hedged_to_one_more_replica_at_a_time() -> None:
    read = Reading(owners=(1, 2, 3, 4), usual_us=7_000)
    read.wake(7_000)
    assert read.fx.contacted == [1, 2, 3]
    assert read.fx.wakes[-1] == 7_000 + WIDEN_US
    read.wake(7_000 + WIDEN_US)
    assert read.fx.contacted == [1, 2, 3, 4]


def test_hedge_is_postponed_until_the_budget_allows_it() -> None:
    read = Reading(usual_us=7_000, budget=0)
    read.wake(7_000)
    assert read.fx.contacted == [1, 2]
    assert read.fx.wakes[-1] == 7_000 + WIDEN_US
    read.fx.budget = 1
    read.wake(7_000 + WIDEN_US)
    assert read.fx.contacted == [1, 2, 3]


def test_no_hedge_budget_is_spent_if_no_replica_is_left() -> None:
    read = Reading(usual_us=7_000, budget=5, r=3)
    read.wake(7_000)
    assert (read.fx.contacted, read.fx.budget) == ([1, 2, 3], 5)


def test_no_hedge_budget_is_spent_on_a_suspect_replica() -> None:
    read = Reading(usual_us=7_000, budget=5, suspects=(3,))
    read.wake(7_000)
    assert (read.fx.contacted, read.fx.budget) == ([1, 2], 5)


def test_wakeup_before_the_hedge_delay_keeps_waiting() -> None:
    read = Reading()
    read.wake(WIDEN_US - 1)
    assert read.fx.contacted == [1, 2]
    assert read.fx.wakes == [WIDEN_US, WIDEN_US]


def test_deadline_before_the_hedge_delay_is_the_first_wakeup() -> None:
    assert Reading(deadline_us=at(20)).fx.wakes == [20]


def test_read_times_out_at_its_deadline_and_lists_each_replicas_response() -> None:
    read = Reading()
    read.receive(1, None, after_us=30)
    read.wake(WIDEN_US)
    read.wake(DEADLINE_US)
    failure = read.fx.failure
    assert (failure.code, failure.outcome) == (ErrorCode.TIMEOUT, Outcome.NONE)
    assert (
        failure.message
        == "read quorum not met: 1 of 2 required replicas responded; the deadline passed"
    )
    assert [(reply.node, reply.answer, reply.after_us) for reply in failure.replies] == [
        (1, "absent", 30),
        (2, "pending", DEADLINE_US),
        (3, "pending", DEADLINE_US),
    ]


# ---- sessions -----------------------------------------------------------------------------------


def test_session_read_queries_more_replicas_until_its_context_is_covered() -> None:
    read = Reading(seen=context("b1"))
    read.receive(1, OLD)
    read.receive(2, OLD)
    assert read.fx.is_open
    assert read.fx.contacted == [1, 2, 3]
    read.receive(3, NEW)
    assert read.fx.repaired == {1: NEW, 2: NEW}


def test_session_read_fails_if_no_replica_covers_its_context() -> None:
    read = Reading(seen=context(single=("b1",)))
    for node in (1, 2, 3, 1, 2, 3):
        read.receive(node, OLD)
    assert read.fx.failure.code is ErrorCode.UNAVAILABLE
    assert read.fx.failure.message == (
        "no reachable replica has all the writes that this session has seen"
    )


def test_session_read_is_unavailable_if_its_context_is_uncovered_at_the_deadline() -> None:
    read = Reading(seen=context("b1"))
    read.receive(1, OLD)
    read.receive(2, OLD)
    read.wake(WIDEN_US)
    read.wake(DEADLINE_US)
    assert read.fx.failure.code is ErrorCode.UNAVAILABLE


def test_session_read_does_not_return_absent_for_its_own_write() -> None:
    read = Reading(seen=context("a1"))
    read.receive(1, None)
    read.receive(2, None)
    assert read.fx.is_open
    read.receive(3, OLD)
    assert read.fx.repaired == {1: OLD, 2: OLD}


def test_watermark_is_covered_if_one_replica_has_passed_it() -> None:
    read = Reading(watermark=bytes(16))
    read.receive(1, OLD)
    read.receive(2, OLD)
    assert read.fx.is_open
    read.receive(3, OLD, covers=True)
    assert read.fx.value == b"a1"


def test_covered_session_read_completes_immediately() -> None:
    read = Reading(seen=context("a1"))
    read.receive(1, NEW)
    read.receive(2, NEW)
    assert read.fx.value == b"b1"


def test_session_read_needs_both_its_context_and_its_watermark_covered() -> None:
    read = Reading(seen=context("a1"), watermark=bytes(16))
    read.receive(1, NEW)
    read.receive(2, NEW)
    assert read.fx.is_open
    assert read.op.outstanding() == [3]


def test_silent_lists_the_queried_nodes_that_have_not_replied() -> None:
    read = Reading()
    assert read.op.outstanding() == [1, 2]
    read.receive(1, OLD)
    assert read.op.outstanding() == [2]


# ---- explained reads -----------------------------------------------------------------------------


def test_explained_read_queries_and_waits_for_all_replicas() -> None:
    read = Reading(explain=True)
    assert read.fx.contacted == [1, 2, 3]
    read.receive(1, OLD)
    read.receive(2, OLD)
    assert read.fx.is_open
    read.receive(3, OLD)
    assert read.fx.value == b"a1"


def test_explained_read_returns_at_the_hedge_delay_without_the_last_reply() -> None:
    read = Reading(explain=True)
    read.receive(1, OLD)
    read.receive(2, OLD)
    read.wake(WIDEN_US)
    assert read.fx.value == b"a1"


def test_explained_read_does_not_repair_a_replica_whose_reply_was_damaged() -> None:
    read = Reading(explain=True)
    read.receive(1, OLD)
    read.receive_bytes(2, encode(KEY, OLD)[:-1] + b"#")
    read.receive(3, None)
    assert read.fx.repaired == {3: OLD}
    assert read.op.replies.failed[2].startswith("damaged: ")


# ---- fallbacks -----------------------------------------------------------------------------------


def test_fallbacks_are_not_queried_while_there_are_enough_replicas() -> None:
    read = Reading(fallbacks=(4, 5))
    read.wake(WIDEN_US)
    assert read.fx.contacted == [1, 2, 3]


def test_fallbacks_are_queried_immediately_if_too_few_replicas_are_reachable() -> None:
    read = Reading(reachable=(3,), fallbacks=(4, 5))
    assert read.fx.contacted == [3, 4]
    read.receive(3, OLD)
    assert read.fx.is_open
    read.receive(4, OLD)
    read.receive(5, OLD)
    assert read.fx.value == b"a1"


def test_read_fails_immediately_with_too_few_replicas_and_fallbacks() -> None:
    read = Reading(r=3, reachable=(3,), fallbacks=(4,))
    assert read.fx.contacted == []
    assert read.fx.failure.message == "read quorum not met: 2 of 3 required replicas are reachable"


def test_fallback_without_a_hint_does_not_count_and_another_is_queried() -> None:
    read = Reading(reachable=(3,), fallbacks=(4, 5))
    read.receive(4, None)
    assert read.fx.contacted == [3, 4, 5]
    read.receive(3, OLD)
    assert read.fx.is_open
    read.receive(5, OLD)
    assert read.fx.value == b"a1"


def test_fallbacks_cannot_confirm_that_a_key_is_absent() -> None:
    read = Reading(reachable=(3,), fallbacks=(4, 5))
    read.receive(3, None)
    read.receive(4, None)
    read.receive(5, None)
    assert read.fx.failure.code is ErrorCode.UNAVAILABLE
    answers = {reply.node: reply.answer for reply in read.fx.failure.replies}
    assert answers == {
        1: "unreached", 2: "unreached", 3: "absent", 4: "keeps nothing", 5: "keeps nothing"
    }  # fmt: skip


def test_result_that_needed_fallbacks_is_marked_in_its_confidence() -> None:
    read = Reading(reachable=(3,), fallbacks=(4,))
    read.receive(3, OLD)
    read.receive(4, OLD)
    assert read.fx.decision.confidence is Confidence.STAND_INS
    assert read.fx.decision.rule.endswith("fallback nodes completed the quorum")


def test_result_from_r_replicas_is_not_marked_as_needing_fallbacks() -> None:
    read = Reading(fallbacks=(4,))
    read.receive(1, OLD)
    read.fall_silent(2)
    read.fall_silent(3)
    assert read.fx.contacted == [1, 2, 3, 4]
    read.receive(2, OLD)
    assert read.fx.decision.confidence is Confidence.AGREED


def test_conflict_involving_a_fallback_keeps_provisional_confidence() -> None:
    read = Reading(reachable=(3,), fallbacks=(4,))
    read.receive(3, RIVAL)
    read.receive(4, OLD)
    read.repair(3)
    assert read.fx.decision.confidence is Confidence.PROVISIONAL
    assert read.fx.decision.rule.endswith("fallback nodes completed the quorum")


def test_replica_is_repaired_from_a_hint_but_the_fallback_is_never_repaired() -> None:
    read = Reading(reachable=(3,), fallbacks=(4,))
    read.receive(3, OLD)
    read.receive(4, record(version("b1", ms=2)))
    assert read.fx.repaired == {3: NEW}
    read.repair(3)
    assert read.fx.value == b"b1"


def test_suspect_replica_is_substituted_immediately_but_its_reply_still_counts() -> None:
    read = Reading(fallbacks=(4,))
    read.fall_silent(1)
    assert read.fx.contacted == [1, 2, 3]
    read.receive(1, OLD)
    read.receive(2, OLD)
    assert read.fx.value == b"a1"


def test_replica_suspected_twice_is_substituted_once() -> None:
    read = Reading(fallbacks=(4, 5))
    read.fall_silent(1)
    read.fall_silent(1)
    assert read.fx.contacted == [1, 2, 3]


def test_replica_that_replied_before_becoming_suspect_is_not_substituted() -> None:
    read = Reading(fallbacks=(4,))
    read.receive(1, OLD)
    read.fall_silent(1)
    assert read.fx.contacted == [1, 2]


def test_read_still_accepts_replies_after_all_replicas_become_suspect() -> None:
    read = Reading()
    for node in (1, 2, 3):
        read.fall_silent(node)
    assert read.fx.is_open
    read.receive(1, OLD)
    read.receive(3, OLD)
    assert read.fx.value == b"a1"


def test_read_that_depends_only_on_suspect_replicas_fails_early() -> None:
    read = Reading()
    read.receive(1, OLD)
    for node in (2, 3):
        read.fall_silent(node)
    read.wake(1_000 * (SILENT_MS - 1))
    assert read.fx.is_open
    read.wake(1_000 * (SILENT_MS + 100))
    (failure,) = read.fx.failures
    assert failure.code is ErrorCode.UNAVAILABLE
    assert "read quorum not met: 1 of 2 required replicas responded" in failure.message
    assert failure.reason is Reason.NOT_RESPONDING


def test_no_wakeup_is_scheduled_in_the_past_after_suspect_replicas_reply() -> None:
    read = Reading(seen=context("z1"))
    for node in (1, 2, 3):
        read.fall_silent(node)
    read.receive(1, OLD)
    read.receive(2, OLD)
    read.wake(1_000 * (SILENT_MS + 100))
    assert read.fx.is_open
    assert read.fx.wakes[-1] > 1_000 * (SILENT_MS + 100)


def test_extra_node_is_queried_from_the_start_for_each_suspect_replica() -> None:
    assert Reading(suspects=(1,), fallbacks=(4,)).fx.contacted == [1, 2, 3]
    assert Reading(suspects=(1, 2), fallbacks=(4,)).fx.contacted == [1, 2, 3, 4]


def test_suspect_substitute_is_not_relied_on_for_the_quorum() -> None:
    read = Reading(suspects=(3,), fallbacks=(4,))
    read.receive(1, OLD)
    read.fall_silent(2)
    assert read.fx.contacted == [1, 2, 3, 4]
    read.receive(4, None)
    read.wake(1_000 * (SILENT_MS - 1))
    assert read.fx.is_open
    read.wake(1_000 * (SILENT_MS + 100))
    assert "read quorum not met: 1 of 2 required replicas responded" in read.fx.failure.message


def test_reply_from_a_suspect_substitute_counts() -> None:
    read = Reading(suspects=(3,))
    read.receive(1, OLD)
    read.fall_silent(2)
    read.receive(3, OLD)
    assert read.fx.value == b"a1"


def test_vote_queries_suspect_replicas_but_no_fallbacks() -> None:
    read = Reading(fallbacks=(4,))
    read.fx.suspects = (3,)
    read.receive(1, OLD)
    read.receive(2, RIVAL)
    assert read.fx.contacted == [1, 2, 3]


@pytest.mark.parametrize("is_known_before", [True, False])
def test_session_read_waits_briefly_for_suspects_then_checks_node_clocks(
    *, is_known_before: bool
) -> None:
    read = Reading(seen=context("b1"), fallbacks=(4,), suspects=(3,) if is_known_before else ())
    read.receive(1, OLD)
    read.receive(2, OLD)
    assert read.fx.contacted == [1, 2, 3, 4]
    read.receive(4, None)
    if not is_known_before:
        read.fall_silent(3)
    read.wake(1_000 * (SILENT_MS - 1))
    assert read.fx.contacted == [1, 2, 3, 4]
    read.wake(1_000 * (SILENT_MS + 100))
    assert read.fx.contacted == [1, 2, 3, 4, 1, 2, 3, 4]
    for node in (1, 2):
        read.receive(node, OLD, after_us=1_000 * (SILENT_MS + 101))
    read.receive(4, None, after_us=1_000 * (SILENT_MS + 101))
    assert read.fx.failure.code is ErrorCode.UNAVAILABLE
    assert "has all the writes that this session has seen" in read.fx.failure.message


def test_session_read_is_satisfied_by_a_suspect_replica_that_replies_in_time() -> None:
    read = Reading(seen=context("b1"), suspects=(3,))
    read.receive(1, OLD)
    read.receive(2, OLD)
    read.receive(3, NEW)
    assert set(read.fx.repaired) == {1, 2}


def test_fallbacks_replace_down_or_abstaining_replicas_once_no_replica_is_left() -> None:
    read = Reading(fallbacks=(4, 5))
    read.lose(1)
    read.refuse(2)
    assert read.fx.contacted == [1, 2, 3, 4]
    read.lose(4)
    assert read.fx.contacted == [1, 2, 3, 4, 5]
    read.refuse(5)
    assert read.fx.failure.code is ErrorCode.CORRUPT_DATA


def test_session_read_queries_fallbacks_for_writes_that_the_replicas_lack() -> None:
    read = Reading(seen=context("b1"), fallbacks=(4, 5))
    for node in (1, 2):
        read.receive(node, OLD)
    assert read.fx.contacted == [1, 2, 3, 4, 5]
    read.receive(3, OLD)
    assert read.fx.is_open
    read.receive(4, NEW)
    assert set(read.fx.repaired) == {1, 2, 3}


def test_session_read_fails_if_neither_replicas_nor_fallbacks_cover_its_context() -> None:
    read = Reading(seen=context("b1"), fallbacks=(4,))
    for node in (1, 2, 3):
        read.receive(node, OLD)
    assert read.fx.is_open
    read.receive(4, None)
    for node in (1, 2, 3):
        read.receive(node, OLD)
    read.receive(4, None)
    assert "has all the writes that this session has seen" in read.fx.failure.message


def test_strict_read_never_queries_a_fallback() -> None:
    strict = Keyspace(name="default", sloppy=False)
    assert Reading(keyspace=strict, reachable=(3,), fallbacks=(4, 5)).fx.contacted == []
    read = Reading(keyspace=strict, fallbacks=(4, 5), seen=context("b1"))
    read.fall_silent(1)
    read.fall_silent(2)
    read.lose(3)
    assert read.fx.contacted == [1, 2, 3]


def test_replica_that_returns_during_a_read_is_queried_before_a_fallback_counts() -> None:
    read = Reading(reachable=(3,), fallbacks=(4,))
    read.receive(3, OLD)
    read.fx.down.remove(1)
    read.receive(4, OLD)
    assert (read.op.phase, read.fx.contacted) == (Phase.WAITING, [3, 4, 1])
    read.receive(1, NEW)
    assert read.fx.repaired == {3: NEW}


def test_all_fallbacks_are_queried_before_one_of_them_counts() -> None:
    read = Reading(reachable=(2, 3), r=2, fallbacks=(4, 5))
    read.fx.suspects = {2}
    read.fall_silent(2)
    assert read.fx.contacted == [2, 3, 4]
    read.receive(3, RIVAL)
    read.receive(4, OLD)
    assert (read.op.phase, read.fx.contacted) == (Phase.WAITING, [2, 3, 4, 5])
    read.receive(5, OLD)
    assert read.op.phase is Phase.VOTING


# --- one dot, several payloads ------------------------------------------------------------------

RIGHT, WRONG = record(version("a1", b"right")), record(version("a1", b"wrong"))


@pytest.mark.parametrize("third", [RIGHT, WRONG])
@pytest.mark.parametrize("keyspace", [NEWEST, SIBLINGS, Keyspace(name="default")])
def test_dot_with_two_payloads_queries_all_replicas_and_returns_the_majority_payload(
    third: Record, keyspace: Keyspace
) -> None:
    reading = Reading(keyspace=keyspace)
    reading.receive(1, RIGHT)
    reading.receive(2, WRONG)
    assert reading.op.phase is Phase.VOTING
    assert reading.fx.contacted == [1, 2, 3]
    reading.receive(3, third)
    loser = 2 if third is RIGHT else 1
    assert reading.fx.repaired == {loser: third}
    refused = ReplicaWriteReply(40, Status.REFUSED_INVALID, Encoded(b""))
    reading.op.on_repaired(loser, refused, at(20), reading.fx)
    assert reading.fx.value == third.versions[0].value
    assert reading.op.repair_failed


def test_tied_payload_dispute_returns_the_greater_payload() -> None:
    values = []
    for first, second in ((RIGHT, WRONG), (WRONG, RIGHT)):
        reading = Reading(reachable=(1, 2))
        reading.receive(1, first)
        reading.receive(2, second)
        ((node, _),) = reading.fx.repaired.items()
        refused = ReplicaWriteReply(40, Status.REFUSED_INVALID, Encoded(b""))
        reading.op.on_repaired(node, refused, at(20), reading.fx)
        values.append(reading.fx.value)
    assert values == [max(RIGHT, WRONG).versions[0].value] * 2


def test_session_read_of_a_reaped_delete_succeeds_once_a_node_clock_covers_it() -> None:
    read = Reading(seen=context("a1", "b1"))
    for node in (1, 2, 3):
        read.receive(node, EMPTY)
    assert read.fx.is_open
    assert read.fx.contacted == [1, 2, 3, 1, 2, 3]
    assert open_watermark(read.op.request.watermark) == {1: 1, 2: 1}
    read.receive(1, EMPTY)
    assert read.fx.is_open
    read.receive(2, EMPTY, covers=True)
    assert read.fx.value is None
    assert not read.fx.is_open


@pytest.mark.parametrize(("again", "is_open"), [(OLD, False), (EMPTY, True)], ids=["kept", "gone"])
def test_node_clocks_must_cover_only_the_writes_that_no_record_covers(again, is_open) -> None:
    read = Reading(seen=context("a1", "b1"))
    for node in (1, 2, 3):
        read.receive(node, OLD)
    assert open_watermark(read.op.request.watermark) == {2: 1}
    for node in (1, 2, 3):
        read.receive(node, again, covers=True)
    assert read.fx.is_open == is_open
    assert open_watermark(read.op.request.watermark) == ({1: 1, 2: 1} if is_open else {2: 1})


def test_late_reply_to_the_first_watermark_does_not_cover_the_wider_one_of_the_retry() -> None:
    read = Reading(seen=context("b1"), watermark=widen_watermark(b"", context("c1")))
    read.receive(1, OLD)
    read.receive(2, OLD)
    read.fall_silent(3)
    read.wake(1_000 * (SILENT_MS + 100))
    assert read.fx.contacted == [1, 2, 3, 1, 2, 3]
    read.receive(3, OLD, covers=True)
    read.receive(1, OLD)
    read.receive(2, OLD)
    assert read.fx.failure.code is ErrorCode.UNAVAILABLE


def test_session_read_fails_if_no_node_clock_covers_its_context() -> None:
    read = Reading(seen=context("b1"))
    for _ in range(2):
        for node in (1, 2, 3):
            read.receive(node, EMPTY)
    assert read.fx.failure.code is ErrorCode.UNAVAILABLE


def test_replica_that_becomes_suspect_during_a_vote_is_not_substituted() -> None:
    read = Reading(fallbacks=(4,))
    read.receive(1, OLD)
    read.receive(2, RIVAL)
    assert read.op.phase is Phase.VOTING
    read.fall_silent(3)
    assert read.fx.contacted == [1, 2, 3]
