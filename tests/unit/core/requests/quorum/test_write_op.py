"""Tests for the state machine of a batch of writes: when it succeeds or is uncertain."""

from __future__ import annotations

from kvnode.core.messages.events import (
    ErrorCode,
    Outcome,
    ReplyReport,
    WriteKind,
)
from kvnode.core.replica.replica import AppliedWrite
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.ring.quorums import Quorum, by_need, lacking
from kvnode.core.versions.record import encode
from tests.unit.core.builders import (
    KEY,
    NOW,
    at,
    put,
    record,
    version,
)

OWNERS = (1, 2, 3)
MINE = version("a1", ms=5)


def write(w: int = 2, count: int = 1) -> WriteOp:
    op = WriteOp(0, OWNERS, (Quorum(OWNERS, w),), started_us=NOW, epoch=1)
    op.id = 10
    op.writes = [put(w=w, id=number) for number in range(count)]
    op.applied = [AppliedWrite(encode(KEY, record(MINE)), WriteKind.WRITE, 0, None)] * count
    return op


# ---- three outcomes -----------------------------------------------------------------------------


def test_write_succeeds_at_w_acknowledgements_and_lists_the_replicas() -> None:
    op = write(w=2)
    assert not op.on_ack(1, None, at(10))
    assert op.on_ack(3, None, at(20))
    assert tuple(op.acks.acked) == (1, 3)


def test_write_with_w_of_one_succeeds_at_the_first_acknowledgement() -> None:
    op = write(w=1)
    assert op.on_ack(2, None, at(10))
    assert tuple(op.acks.acked) == (2,)


def test_duplicate_acknowledgement_counts_once() -> None:
    op = write(w=2)
    assert not op.on_ack(1, None, at(10))
    assert not op.on_ack(1, None, at(20))


def test_reconnected_replica_counts_only_after_acknowledging_again() -> None:
    op = write(w=3)
    op.on_ack(1, None, at(10))
    op.on_ack(2, None, at(10))
    assert op.discard_ack(2)
    assert not op.discard_ack(2)
    assert op.is_awaiting(2)
    assert not op.on_ack(3, None, at(20))
    assert op.on_ack(2, None, at(30))
    assert tuple(op.acks.acked) == (1, 3, 2)


def test_coordinator_counts_only_once_returned_state_is_durably_merged() -> None:
    op = write(w=2)
    op.acks.expect_merge(1)
    assert not op.on_ack(2, None, at(10))
    assert not op.on_ack(1, None, at(20))
    assert op.on_merged()
    assert tuple(op.acks.acked) == (2, 1)


def test_write_does_not_wait_for_the_local_merge_if_w_other_replicas_acknowledge() -> None:
    op = write(w=2)
    op.acks.expect_merge(1)
    assert not op.on_ack(2, None, at(10))
    assert op.on_ack(3, None, at(20))
    assert tuple(op.acks.acked) == (2, 3)


def test_responses_from_non_replicas_do_not_count() -> None:
    op = write(w=1)
    assert not op.on_ack(9, None, at(10))
    assert not op.on_failure(9, "unreached", at(10))
    assert not op.is_awaiting(9)


def test_a_write_is_uncertain_as_soon_as_w_is_out_of_reach() -> None:
    op = write(w=2)
    op.on_ack(1, None, at(10))
    assert not op.on_failure(2, "unreached", at(20))
    assert op.on_failure(3, "refused: abstained", at(30))
    failure = op.uncertain("too few replicas can still acknowledge", at(30))
    assert (failure.code, failure.outcome) == (ErrorCode.UNCERTAIN, Outcome.UNCERTAIN)
    assert failure.message == (
        "write quorum not met: 1 of 2 required replicas acknowledged; too few "
        "replicas can still acknowledge"
    )
    assert failure.replies == (
        ReplyReport(1, "acknowledged", 10),
        ReplyReport(2, "unreached", 20),
        ReplyReport(3, "refused: abstained", 30),
    )


def test_write_is_uncertain_at_its_deadline_and_lists_the_unanswered_replicas() -> None:
    op = write(w=2)
    op.on_ack(1, None, at(10))
    failure = op.uncertain("the deadline passed", at(5_000))
    assert failure.outcome is Outcome.UNCERTAIN
    assert failure.message == (
        "write quorum not met: 1 of 2 required replicas acknowledged; the deadline passed"
    )
    assert failure.replies[1:] == (
        ReplyReport(2, "pending", 5_000),
        ReplyReport(3, "pending", 5_000),
    )


def test_a_failure_counts_once_and_an_acknowledgement_after_it_counts() -> None:
    op = write(w=2)
    assert not op.on_failure(2, "unreached", at(1))
    assert not op.on_failure(2, "unreached", at(2))
    assert not op.on_ack(2, None, at(3))
    assert not op.on_failure(3, "unreached", at(4))
    assert op.on_ack(1, None, at(5))
    assert tuple(op.acks.acked) == (2, 1)


def test_a_failure_after_the_acknowledgement_is_ignored() -> None:
    op = write(w=3)
    op.on_ack(1, None, at(1))
    assert not op.on_failure(1, "unreached", at(2))


def test_replica_is_awaited_until_it_answers_or_fails() -> None:
    op = write()
    op.on_ack(1, None, at(1))
    op.on_failure(2, "unreached", at(1))
    assert [op.is_awaiting(node) for node in OWNERS] == [False, False, True]


# ---- batches -------------------------------------------------------------------------------------


def test_each_write_of_a_batch_is_sent_under_its_own_id() -> None:
    assert [message.id for message in write(count=3).messages()] == [10, 11, 12]


def test_both_parts_of_a_split_batch_keep_their_acknowledgements_and_then_diverge() -> None:
    tail = write(count=4)
    tail.on_ack(1, None, at(1))
    head = tail.split(3)
    assert [(each.id, len(each.writes)) for each in (head, tail)] == [(10, 3), (13, 1)]
    assert head.on_ack(2, None, at(2))
    assert (tuple(head.acks.acked), tuple(tail.acks.acked)) == ((1, 2), (1,))
    assert not tail.on_failure(3, "unreached", at(3))
    assert head.is_awaiting(3)


# ---- state that replicas return ------------------------------------------------------------------


def test_write_waits_until_all_returned_states_are_merged() -> None:
    op = write(w=3)
    for node in (1, 2, 3):
        op.acks.expect_merge(1)
        assert not op.on_ack(node, None, at(node))
    assert not op.on_merged()
    assert not op.on_merged()
    assert op.on_merged()
    assert tuple(op.acks.acked) == (1, 2, 3)


# ---- joint quorums -------------------------------------------------------------------------------


def test_each_quorum_of_a_joint_quorum_needs_its_own_w() -> None:
    rows = (Quorum((1, 2, 3), 2), Quorum((1, 2, 3, 4, 5), 3))
    assert lacking(rows, (1, 2)) == 1
    assert lacking(rows, (1, 4, 5)) == 1
    assert lacking(rows, (1, 2, 5)) == 0
    assert by_need(rows, (4, 1, 5, 2)) == [1, 2, 4, 5]
