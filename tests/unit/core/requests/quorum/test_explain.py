"""Tests for the explanation and the contexts that a read returns."""

from __future__ import annotations

import pytest

from kvnode.core.constants import CONTEXT_ENTRIES_MAX
from kvnode.core.messages.events import Detail, ReplicaReadReply, ReplicaReport, Status
from kvnode.core.requests.quorum.explain import answer, describe, name_dot, sibling_reports
from kvnode.core.requests.quorum.read import ReadOp
from kvnode.core.ring.topology import Keyspace, Resolve
from kvnode.core.settings import Limits
from kvnode.core.versions.context import open_context
from kvnode.core.versions.dvvset import Context, Dot, Record, covers
from kvnode.core.versions.record import Encoded, encode
from kvnode.core.versions.resolve import Confidence, Decision, decide
from kvnode.core.versions.types.counter import COUNTER, CounterBase, CounterState, WriterTotal
from kvnode.core.versions.types.counter import encode as encode_count
from tests.unit.core.builders import (
    CLUSTER_KEY,
    DEFAULT,
    KEY,
    NOW,
    SIBLINGS,
    WALL_MS,
    context,
    get,
    record,
    stamp,
    tombstone,
    version,
    write_id,
)

A1 = "0000000000000001:1"
B1 = "0000000000000002:1"
MERGED = record(
    version("a1", ms=1), tombstone("b1", ms=2), votes=((1, "a1"), (2, "a1"), (2, "b1"), (3, "a1"))
)
DECISION = Decision(MERGED.versions[0], Confidence.VOTED, "most votes: 2 to 1")


def reply(state: Record | None, status: Status = Status.DONE) -> ReplicaReadReply:
    data = Encoded(b"") if state is None else encode(KEY, state)
    return ReplicaReadReply(1, status, data, False)


def read(*, explain: bool = True) -> ReadOp:
    """Return a read of three replicas that has no responses yet."""
    return ReadOp(
        1,
        get(explain=explain),
        origin=0,
        owners=(1, 2, 3),
        reachable=(1, 2, 3),
        started_us=NOW,
        limits=Limits(),
    )


def report_of(op: ReadOp, node: int) -> ReplicaReport:
    [found] = [each for each in describe(op, DECISION, MERGED).replicas if each.node == node]
    return found


def with_replies(op: ReadOp, node: int, answer: ReplicaReadReply, after_us: int = 250) -> ReadOp:
    op.contacted.append(node)
    op.replies.add(node, answer, after_us)
    return op


def test_dot_is_formatted_as_hex_actor_and_decimal_counter() -> None:
    assert name_dot(Dot(0xAB, 12)) == "00000000000000ab:12"


def test_siblings_are_reported_in_full_and_the_winner_is_marked() -> None:
    first, second = sibling_reports(MERGED, DECISION, WALL_MS)
    assert (first.actor, first.counter, first.timestamp) == (1, 1, stamp(1))
    assert (first.value, first.is_tombstone, first.won) == (b"a1", False, True)
    assert first.write_id == write_id("a1")
    assert (second.value, second.is_tombstone, second.won) == (b"", True, False)


def test_expired_sibling_is_reported_as_a_tombstone_without_its_value() -> None:
    state = record(version("a1", expires_ms=WALL_MS + 5))
    for now_ms, visible in ((WALL_MS + 4, (b"a1", False)), (WALL_MS + 5, (b"", True))):
        (found,) = sibling_reports(state, None, now_ms)
        assert (found.value, found.is_tombstone) == visible
        assert found.expires_ms == WALL_MS + 5
    op = read()
    op.expiry_time_ms = WALL_MS + 5
    (found,) = describe(op, Decision(None, Confidence.AGREED, ""), state).siblings
    assert found.is_tombstone


@pytest.mark.parametrize("decision", [None, Decision(None, Confidence.AGREED, "nothing")])
def test_without_a_winner_no_sibling_is_marked(decision: Decision | None) -> None:
    assert [each.won for each in sibling_reports(MERGED, decision, WALL_MS)] == [False, False]


def test_votes_refer_to_siblings_by_index() -> None:
    assert describe(read(), DECISION, MERGED).votes == ((1, 0), (2, 0), (2, 1), (3, 0))


def test_counter_is_reported_as_its_merged_value_with_its_expiry() -> None:
    ends = WALL_MS + 60
    counts = [
        CounterState().add(1, WriterTotal(1, 5)),
        CounterState(CounterBase(1, bytes(16), None, ends)),
    ]
    mine, other = (encode_count(count) for count in counts)
    both = record(
        version("a1", mine, type_tag=COUNTER.tag), version("b1", other, type_tag=COUNTER.tag)
    )
    winner = decide(both, owners=(1, 2, 3), unanswered=0, now_ms=WALL_MS, resolve=Resolve.MAJORITY)
    (visible,) = describe(read(), winner, both).siblings
    assert (visible.value, visible.expires_ms, visible.won) == (b"5", ends, True)


def test_replica_reports_are_omitted_unless_explain_is_requested() -> None:
    op = with_replies(read(explain=False), 1, reply(MERGED))
    op.repaired.append(2)
    op.repair_failed = True
    assert describe(op, DECISION, MERGED) == Detail(
        siblings=sibling_reports(MERGED, DECISION, WALL_MS),
        votes=((1, 0), (2, 0), (2, 1), (3, 0)),
        rule="most votes: 2 to 1",
        replicas=(),
        repaired=(2,),
        repair_failed=True,
        is_explained=False,
    )


def test_responding_replica_is_reported_with_its_versions_and_counted_vote() -> None:
    op = with_replies(read(), 2, reply(MERGED))
    assert report_of(op, 2) == ReplicaReport(
        2, "record", 250, (A1, B1), B1, is_proven=True, is_primary=True, checksum="ok"
    )


def test_replica_without_a_record_is_reported_as_absent() -> None:
    report = report_of(with_replies(read(), 1, reply(None)), 1)
    assert (report.answer, report.versions, report.vote) == ("absent", (), A1)


def test_unproven_replica_is_reported_as_unproven() -> None:
    assert report_of(with_replies(read(), 1, reply(MERGED, Status.UNPROVEN)), 1).is_proven is False


def test_pending_response_is_distinguished_from_a_replica_not_queried() -> None:
    op = read()
    op.contacted.append(1)
    assert [report_of(op, node).answer for node in (1, 2)] == ["pending", "not asked"]
    assert report_of(op, 1).checksum == "unknown"


@pytest.mark.parametrize(
    ("answer", "checksum"),
    [
        ("abstained", "failed"),
        ("damaged: the record's header does not match its checksum", "failed"),
        ("unreached", "unknown"),
        ("refused_late", "unknown"),
    ],
)
def test_only_damage_is_reported_as_a_failed_checksum(answer: str, checksum: str) -> None:
    op = read()
    op.replies.failed[3] = answer
    report = report_of(op, 3)
    assert (report.answer, report.checksum, report.versions) == (answer, checksum, ())


def test_late_damaged_reply_is_reported_without_versions() -> None:
    op = with_replies(read(), 3, ReplicaReadReply(1, Status.DONE, Encoded(b"\x01\x02"), False))
    assert report_of(op, 3).versions == ()


def test_all_replicas_are_reported_in_order() -> None:
    visible = describe(with_replies(read(), 2, reply(MERGED)), DECISION, MERGED).replicas
    assert [each.node for each in visible] == [1, 2, 3]


# ---- the contexts returned to the reader ---------------------------------------------------------


def given(state: Record, *, keyspace: Keyspace = DEFAULT) -> tuple[Context, Context | None]:
    """Return the context of a read won by the first version, and its merged context, if any."""
    op = read(explain=False)
    op.request = op.request._replace(keyspace=keyspace)
    op.expiry_time_ms = WALL_MS
    result = answer(op, Decision(state.versions[0], Confidence.VOTED, ""), state, CLUSTER_KEY)
    merged = b"" if result.detail is None else result.detail.merged
    opened = open_context(CLUSTER_KEY, KEY, merged) if merged else None
    return open_context(CLUSTER_KEY, KEY, result.context), opened


def test_context_of_the_winning_value_excludes_the_other_siblings() -> None:
    state = record(version("a5"), version("b3"), tombstone("c1"), seen=context("a5", "b4", "c1"))
    assert given(state) == (context("a5", "b2"), context("a5", "b4", "c1"))


def test_context_covers_siblings_that_equal_the_returned_value() -> None:
    state = record(version("a1", b"same"), version("b1", b"same"), version("c1", b"other"))
    assert given(state) == (context("a1", "b1"), context("a1", "b1", "c1"))
    assert given(record(*state.versions[:2])) == (context("a1", "b1"), None)


def test_context_covers_all_siblings_if_all_are_returned() -> None:
    assert given(record(version("a1"), version("b1")), keyspace=SIBLINGS) == (
        context("a1", "b1"),
        None,
    )


def test_context_of_a_single_version_covers_all_superseded_versions() -> None:
    assert given(record(version("a1"), seen=context("a1", "b4"))) == (context("a1", "b4"), None)


def test_context_at_its_size_limit_still_covers_only_the_returned_version() -> None:
    lives = dict.fromkeys(range(100, 100 + CONTEXT_ENTRIES_MAX - 1), 9)
    state = record(version("a7"), version("a5"), seen=Context({1: 7, **lives}))
    op_context, merged = given(record(state.versions[1], seen=state.context))
    assert (len(op_context.vector), merged) == (CONTEXT_ENTRIES_MAX, None)
    shown, merged = given(Record(state.context, state.versions[::-1], ()))
    assert covers(shown, Dot(1, 7))
    assert not covers(shown, Dot(1, 5))
    assert len(shown.vector) + len(shown.dots) == CONTEXT_ENTRIES_MAX
    assert merged == state.context
