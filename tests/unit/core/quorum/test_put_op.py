"""Tests for one write: when it succeeds or is uncertain, and which context it returns."""

from __future__ import annotations

from typing import Any

from kvnode.core.constants import CONTEXT_ENTRIES_MAX, WRITER_DOTS_MAX
from kvnode.core.messages import (
    ErrorCode,
    Failure,
    Instant,
    Outcome,
    PutResult,
    ReplicaWrite,
    ReplyReport,
    WriteKind,
)
from kvnode.core.quorum.write_op import WriteOp, WriteQuorum, by_need, lacking, latest
from kvnode.core.versions.dvvset import Context, Dot, Record, covers
from kvnode.core.versions.record import encode
from tests.unit.core.builders import (
    KEY,
    NOW,
    at,
    context,
    dot,
    put,
    record,
    stamp,
    version,
    write_id,
)

OWNERS = (1, 2, 3)
MINE = version("a1", ms=5)


def write(w: int = 2, state: Record | None = None, **request: Any) -> WriteOp:
    held = record(MINE) if state is None else state
    return WriteOp(
        put(w=w, **request),
        ReplicaWrite(8, KEY, encode(KEY, held), at(5_000_000), WriteKind.WRITE, 0),
        MINE,
        held,
        origin=0,
        holders=OWNERS,
        started_us=NOW,
        epoch=1,
    )


def failed(answer: Failure | PutResult | None) -> Failure:
    assert isinstance(answer, Failure)
    return answer


# ---- three outcomes -----------------------------------------------------------------------------


def test_write_succeeds_at_w_acknowledgements_and_lists_the_replicas() -> None:
    op = write(w=2)
    assert op.on_ack(1, None, at(10)) is None
    assert op.on_ack(3, None, at(20)) == PutResult(8, b"", (1, 3), 0)


def test_write_with_w_of_one_succeeds_at_the_first_acknowledgement() -> None:
    assert write(w=1).on_ack(2, None, at(10)) == PutResult(8, b"", (2,), 0)


def test_duplicate_acknowledgement_counts_once() -> None:
    op = write(w=2)
    assert op.on_ack(1, None, at(10)) is None
    assert op.on_ack(1, None, at(20)) is None


def test_reconnected_replica_counts_only_after_acknowledging_again() -> None:
    op = write(w=3)
    op.on_ack(1, None, at(10))
    op.on_ack(2, None, at(10))
    assert op.recall(2)
    assert not op.recall(2)
    assert op.is_awaiting(2)
    assert op.on_ack(3, None, at(20)) is None
    assert op.on_ack(2, None, at(30)) == PutResult(8, b"", (1, 3, 2), 0)


def test_coordinator_counts_only_once_returned_state_is_durably_merged() -> None:
    op = write(w=2)
    op.expect_merge(1)
    assert op.on_ack(2, None, at(10)) is None
    assert op.on_ack(1, None, at(20)) is None
    assert op.on_merged() == PutResult(8, b"", (2, 1), 0)


def test_write_does_not_wait_for_the_local_merge_if_w_other_replicas_acknowledge() -> None:
    op = write(w=2)
    op.expect_merge(1)
    assert op.on_ack(2, None, at(10)) is None
    assert op.on_ack(3, None, at(20)) == PutResult(8, b"", (2, 3), 0)


def test_responses_from_non_replicas_do_not_count() -> None:
    op = write(w=1)
    assert op.on_ack(9, None, at(10)) is None
    assert op.on_failure(9, "unreached", at(10)) is None
    assert not op.is_awaiting(9)


def test_a_write_is_uncertain_as_soon_as_w_is_out_of_reach() -> None:
    op = write(w=2)
    op.on_ack(1, None, at(10))
    assert op.on_failure(2, "unreached", at(20)) is None
    failure = failed(op.on_failure(3, "refused: abstained", at(30)))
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
    failure = op.on_deadline(at(5_000))
    assert failure.outcome is Outcome.UNCERTAIN
    assert failure.message == (
        "write quorum not met: 1 of 2 required replicas acknowledged; the deadline passed"
    )
    assert failure.replies[1:] == (
        ReplyReport(2, "pending", 5_000),
        ReplyReport(3, "pending", 5_000),
    )


def test_started_write_never_fails_as_not_applied() -> None:
    op = write(w=3)
    assert failed(op.on_failure(2, "unreached", at(1))).outcome is Outcome.UNCERTAIN
    assert op.on_deadline(Instant(NOW)).outcome is Outcome.UNCERTAIN


def test_a_failure_counts_once_and_an_acknowledgement_after_it_counts() -> None:
    op = write(w=2)
    assert op.on_failure(2, "unreached", at(1)) is None
    assert op.on_failure(2, "unreached", at(2)) is None
    assert op.on_ack(2, None, at(3)) is None
    assert op.on_failure(3, "unreached", at(4)) is None
    assert op.on_ack(1, None, at(5)) == PutResult(8, b"", (2, 1), 0)


def test_a_failure_after_the_acknowledgement_is_ignored() -> None:
    op = write(w=3)
    op.on_ack(1, None, at(1))
    assert op.on_failure(1, "unreached", at(2)) is None


def test_replica_is_awaited_until_it_answers_or_fails() -> None:
    op = write()
    op.on_ack(1, None, at(1))
    op.on_failure(2, "unreached", at(1))
    assert [op.is_awaiting(node) for node in OWNERS] == [False, False, True]


# ---- the returned context ------------------------------------------------------------------------


def test_result_context_covers_versions_superseded_on_the_coordinator() -> None:
    op = write(state=record(MINE, seen=context("a1", "b4")))
    assert op.result_context() == context("a1", "b4")


def test_result_context_covers_versions_superseded_on_other_replicas() -> None:
    op = write(state=record(MINE, seen=context("a1", "b4")))
    op.on_ack(2, record(MINE, seen=context("a1", "b2", "c7")), at(1))
    assert op.result_context() == context("a1", "b4", "c7")


def test_result_context_excludes_a_surviving_sibling() -> None:
    op = write(state=record(MINE, version("b4", ms=9)), seen=context("c2"))
    assert op.result_context() == Context({3: 2}, context(single=("a1",)).dots)


def test_result_context_covers_every_stored_attempt_of_the_write() -> None:
    earlier = version("b4", ms=5, write_id=MINE.write_id)
    op = write(w=2)
    op.on_ack(2, record(MINE, earlier), at(10))
    assert op.result_context() == context(single=("a1", "b4"))


def test_result_context_excludes_a_sibling_on_another_replica() -> None:
    op = write()
    op.on_ack(2, record(MINE, version("b4", ms=9)), at(1))
    assert op.result_context() == context(single=("a1",))


def test_result_context_excludes_the_version_that_superseded_the_write() -> None:
    op = write()
    op.on_ack(2, record(version("b4", ms=9), seen=context("a1", "b4")), at(1))
    assert op.result_context() == context(single=("a1",))


def test_result_context_keeps_only_the_latest_dots_while_a_sibling_stays_unseen() -> None:
    seen = context()
    for number in range(1, 2 * CONTEXT_ENTRIES_MAX):
        op = write(state=record(MINE, version("b4", ms=9)), seen=seen)
        op._own = frozenset((Dot(1, number),))
        seen = op.result_context()
        assert covers(seen, Dot(1, number))
        assert len(seen.dots) <= WRITER_DOTS_MAX + 1
    assert not covers(seen, dot("b4"))


def test_merged_result_context_stays_within_the_size_limit() -> None:
    mine = record(MINE, seen=Context(dict.fromkeys(range(1, CONTEXT_ENTRIES_MAX), 1)))
    theirs = record(MINE, seen=Context(dict.fromkeys(range(200, 700), 1)))
    op = write(state=mine)
    op.on_ack(2, theirs, at(1))
    assert len(op.result_context().vector) == CONTEXT_ENTRIES_MAX
    assert covers(op.result_context(), MINE.dot)


# ---- newer concurrent versions -------------------------------------------------------------------


def test_result_reports_the_timestamp_of_a_newer_sibling_on_the_coordinator() -> None:
    op = write(w=1, state=record(MINE, version("b4", ms=9)))
    assert op.on_ack(1, None, at(1)) == PutResult(8, b"", (1,), stamp(9))


def test_result_reports_the_newest_sibling_timestamp_of_all_replicas() -> None:
    op = write(w=2, state=record(MINE, version("b4", ms=6)))
    op.on_ack(1, None, at(1))
    result = op.on_ack(2, record(MINE, version("c1", ms=8)), at(2))
    assert result == PutResult(8, b"", (1, 2), stamp(8))


def test_older_sibling_and_duplicate_are_not_reported_as_newer() -> None:
    duplicate = version("b1", ms=5, write_id=write_id("a1"))
    op = write(w=1, state=record(MINE, duplicate, version("c1", ms=4)))
    assert op.on_ack(1, None, at(1)) == PutResult(8, b"", (1,), 0)


def test_explicit_write_does_not_report_newer_siblings() -> None:
    mine = version("a1", ms=5, is_explicit=True)
    state = record(mine, version("b4", ms=9))
    op = WriteOp(
        put(w=1, is_explicit=True),
        ReplicaWrite(8, KEY, encode(KEY, state), at(5_000_000), WriteKind.WRITE, 0),
        mine,
        state,
        origin=0,
        holders=OWNERS,
        started_us=NOW,
        epoch=1,
    )
    assert op.on_ack(1, None, at(1)) == PutResult(8, b"", (1,), 0)


# ---- state that replicas return ------------------------------------------------------------------


def test_write_waits_until_all_returned_states_are_merged() -> None:
    op = write(w=3)
    for node in (1, 2, 3):
        op.expect_merge(1)
        assert op.on_ack(node, None, at(node)) is None
    assert op.on_merged() is None
    assert op.on_merged() is None
    assert op.on_merged() == PutResult(8, b"", (1, 2, 3), 0)


def replaced(**request: Any) -> WriteOp:
    """Return a retry of an already superseded write, which replicates the newer version."""
    newer = record(version("b4", ms=9), seen=context("a1", "b4"))
    return WriteOp(
        put(w=2, **request),
        ReplicaWrite(8, KEY, encode(KEY, newer), at(5_000_000), WriteKind.REPAIR, 0),
        newer.versions[0],
        newer,
        origin=0,
        holders=OWNERS,
        started_us=NOW,
        epoch=1,
    )


def test_retry_of_a_superseded_write_returns_only_its_original_context() -> None:
    op = replaced(seen=context("c2"))
    op.on_ack(1, None, at(1))
    op.on_ack(2, record(version("c7", ms=12), seen=context("b4", "c7")), at(2))
    assert op.result_context() == context("c2")


def test_retry_of_a_superseded_write_reports_no_newer_sibling() -> None:
    op = replaced()
    assert op.on_ack(1, None, at(1)) is None
    result = op.on_ack(2, record(version("c7", ms=12), seen=context("b4", "c7")), at(2))
    assert result == PutResult(8, b"", (1, 2), 0)


# ---- joint quorums -------------------------------------------------------------------------------


def test_each_quorum_of_a_joint_quorum_needs_its_own_w() -> None:
    rows = (WriteQuorum((1, 2, 3), 2), WriteQuorum((1, 2, 3, 4, 5), 3))
    assert lacking(rows, (1, 2), 2) == 1
    assert lacking(rows, (1, 4, 5), 2) == 1
    assert lacking(rows, (1, 2, 5), 2) == 0
    assert (lacking((), (1,), 2), lacking((), (1, 2, 3), 2)) == (1, 0)
    assert by_need(rows, (4, 1, 5, 2)) == [1, 2, 4, 5]


def test_trimmed_context_keeps_the_latest_single_dots_of_each_actor() -> None:
    seen = context("c9", single=("a1", "a2", "a3", "b1"))
    assert latest(seen, 4) is seen
    assert latest(seen, 2) == context("c9", single=("a2", "a3", "b1"))


def test_touch_context_covers_its_version_and_a_later_timestamp_is_reported() -> None:
    op = write(is_touch=True, timestamp=stamp(7))
    assert covers(op.result_context(), MINE.dot)
    assert op._newer == 0
    assert write(is_touch=True, timestamp=stamp(4))._newer == MINE.timestamp
