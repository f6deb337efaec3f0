"""Tests of encoding and decoding pipeline frames."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvclient._routing import kinds
from kvclient._routing.operation import GET_EXPLAIN, Operation
from kvclient._routing.retry import Code
from kvclient._transport import codec
from kvclient.results import Confidence
from kvproto import kv_pb2 as pb


def put(number: int, *, keyspace: str = "default", kind: kinds.Kind = kinds.PUT) -> Operation:
    operation = Operation(keyspace, b"k%d" % number, kind, value=b"v")
    operation.id, operation.deadline = number, 5.0
    operation.write_id, operation.timestamp = b"w" * 16, 77
    return operation


def get(number: int, *, flags: int = 0) -> Operation:
    operation = Operation("default", b"k%d" % number, kinds.GET, flags=flags)
    operation.id, operation.deadline = number, 5.0
    return operation


def frame_of(*operations: Operation) -> pb.PipelineRequest:
    return pb.PipelineRequest.FromString(
        codec.encode_frame(operations, epoch=3, keyspace_epoch=lambda _: 0, now=1.0)
    )


def test_a_column_of_defaults_stays_empty() -> None:
    request = frame_of(put(1), put(2), get(3))
    assert (request.format, request.epoch, list(request.keyspaces)) == (1, 3, ["default"])
    for column in ("keyspace", "context", "expires_ms", "w", "flags"):
        assert not getattr(request.puts, column)
    for column in ("keyspace", "context", "watermark", "r", "flags"):
        assert not getattr(request.gets, column)


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.booleans(), st.sampled_from(["a", "b"]), st.sampled_from([kinds.PUT, kinds.DELETE])
        ),
        min_size=1,
        max_size=20,
    )
)
def test_a_column_is_empty_or_as_long_as_id(rows: list[tuple[bool, str, kinds.Kind]]) -> None:
    operations = [
        put(number, keyspace=keyspace, kind=kind) if is_put else get(number)
        for number, (is_put, keyspace, kind) in enumerate(rows)
    ]
    request = frame_of(*operations)
    for columns in (request.gets, request.puts):
        for field in columns.DESCRIPTOR.fields:
            assert len(getattr(columns, field.name)) in (0, len(columns.id))
    names = list(request.keyspaces)
    for at, operation in enumerate(o for o in operations if o.is_put):
        place = request.puts.keyspace[at] if request.puts.keyspace else 0
        assert names[place] == operation.keyspace


@pytest.mark.parametrize(
    ("left_s", "expected_ms"), [(5.0, 4980), (0.1, 90), (0.0005, 1), (-1.0, 1)]
)
def test_node_timeout_is_slightly_below_the_time_left(left_s: float, expected_ms: int) -> None:
    assert codec.time_left_ms(left_s) == expected_ms


def test_empty_response_columns_decode_as_defaults() -> None:
    waiting = {1: get(1), 2: get(2)}
    answered = codec.read_gets(pb.GetResults(id=[1, 2], value=[b"a", b""]), waiting)
    assert [operation.value for operation in answered] == [b"a", b""]
    assert not waiting


def test_an_absent_key_is_not_an_empty_value() -> None:
    results = pb.GetResults(id=[1, 2], value=[b"", b""], found=[1, 0])
    first, second = codec.read_gets(results, {1: get(1), 2: get(2)})
    assert (first.value, second.value) == (b"", None)


def test_response_to_an_unknown_id_is_ignored() -> None:
    assert codec.read_gets(pb.GetResults(id=[9], value=[b"x"]), {}) == []
    assert codec.read_puts(pb.PutResults(id=[9]), {}) == []


def test_inconsistent_response_raises_and_completes_no_operation() -> None:
    unanswered = {1: get(1), 2: get(2), 3: put(3), 4: put(4)}
    with pytest.raises(codec.DECODE_ERRORS):
        codec.read_gets(pb.GetResults(id=[1, 2], value=[b"x"]), unanswered)
    with pytest.raises(codec.DECODE_ERRORS):
        codec.read_puts(pb.PutResults(id=[3, 4], context=[b"x"]), unanswered)
    assert list(unanswered) == [1, 2, 3, 4], "else nobody would ask again"


def test_record_includes_siblings_votes_and_confidence() -> None:
    operation = get(1, flags=GET_EXPLAIN)
    results = pb.GetResults(id=[1], value=[b"a"], confidence=[pb.VOTED])
    detail = results.details.add(id=1, repair_failed=True)
    detail.siblings.add(actor=1, counter=2, value=b"a", won=True)
    detail.siblings.add(actor=255, counter=3, value=b"b")
    detail.votes.add(node="n1", sibling=0)
    detail.votes.add(node="n2", sibling=9)
    detail.explain.replicas.add(node="n1", answer="record", latency_ms=1.5, proven=True)
    codec.read_gets(results, {1: operation})
    record = codec.record_of(operation)
    assert record is not None
    assert record.confidence is Confidence.VOTED
    assert [sibling.dot for sibling in record.siblings] == [
        "0000000000000001:2",
        "00000000000000ff:3",
    ]
    assert record.votes == {"n1": "0000000000000001:2"}
    assert record.repair_failed
    assert record.explain is not None
    assert record.explain.replicas[0].latency_ms == 1.5


def siblings(*found: pb.Sibling) -> Operation:
    """Return a get whose response has siblings for the client to merge."""
    operation = get(1)
    results = pb.GetResults(id=[1], value=[b"the winner's"], confidence=[pb.SIBLINGS])
    results.details.add(id=1, siblings=found)
    codec.read_gets(results, {1: operation})
    return operation


def test_tombstone_sibling_is_reported_but_needs_no_merge() -> None:
    operation = siblings(pb.Sibling(value=b"the winner's"), pb.Sibling(tombstone=True))
    assert codec.live_values(operation) == ()
    record = codec.record_of(operation)
    assert record is not None
    assert [one.value for one in record.siblings] == [b"the winner's", None]


def test_omitted_sibling_value_is_none_and_not_empty() -> None:
    found = [codec.sibling_of(pb.Sibling(left_out=is_left_out)) for is_left_out in (True, False)]
    assert [(one.value, one.is_tombstone) for one in found] == [(None, False), (b"", False)]


def test_values_to_merge_are_distinct_and_newest_first() -> None:
    found = [pb.Sibling(value=value, timestamp=at) for at, value in enumerate((b"a", b"b", b"a"))]
    assert codec.live_values(siblings(*found)) == (b"a", b"b")
    assert codec.live_values(siblings(found[0], found[2])) == ()


def test_owner_with_several_votes_counts_for_the_newest_version() -> None:
    versions = [(3, 9, 5), (1, 10, 5), (1, 9, 5), (2, 1, 4)]
    siblings = [
        codec.sibling_of(pb.Sibling(actor=actor, counter=counter, timestamp=stamp))
        for actor, counter, stamp in versions
    ]
    cast = {"n1": (3, 0), "n2": (0, 3), "n3": (2, 1), "n4": (1, 2)}
    votes = [pb.Vote(node=node, sibling=at) for node, places in cast.items() for at in places]
    actor = "000000000000000"
    newest = {"n1": "3:9", "n2": "3:9", "n3": "1:10", "n4": "1:10"}
    assert codec.votes_of(votes, siblings) == {n: actor + dot for n, dot in newest.items()}


def test_acked_node_numbers_decode_from_two_bytes_each() -> None:
    assert codec.acked_numbers(b"\x01\x00\x00\x01") == (1, 256)


def test_a_failure_of_an_unknown_code_counts_as_internal() -> None:
    refusal = codec.refusal_of(pb.Failure(code=99, outcome=pb.UNCERTAIN_OUTCOME))  # type: ignore[arg-type]
    assert refusal.code is Code.INTERNAL
    assert refusal.is_uncertain


def read_of(*siblings: pb.Sibling, context: bytes = b"shown", merged: bytes = b"") -> Operation:
    """Return a finished get whose value is that of the first sibling."""
    detail = pb.Detail(id=1, siblings=siblings, merged=merged)
    results = pb.GetResults(id=[1], value=[siblings[0].value], context=[context], details=[detail])
    (operation,) = codec.read_gets(results, {1: get(1)})
    return operation


def test_record_has_separate_contexts_for_its_value_and_for_all_siblings() -> None:
    operation = read_of(pb.Sibling(value=b"a"), pb.Sibling(value=b"b"), merged=b"all")
    record = codec.record_of(operation)
    assert record is not None
    assert (record.context, record.merged) == (b"shown", b"all")
    assert operation.seen == b"all"  # the session records the context of all siblings


def test_merged_context_does_not_cover_an_omitted_sibling() -> None:
    operation = read_of(pb.Sibling(value=b"a"), pb.Sibling(left_out=True), merged=b"all")
    record = codec.record_of(operation)
    assert record is not None
    assert record.merged == record.context == b"shown"


def test_merged_context_defaults_to_the_records_context() -> None:
    for operation in (get(1), read_of(pb.Sibling(value=b"a"), pb.Sibling(value=b"b"))):
        if not operation.value:
            results = pb.GetResults(id=[1], value=[b"a"], context=[b"shown"])
            (operation,) = codec.read_gets(results, {1: operation})
        record = codec.record_of(operation)
        assert record is not None
        assert record.merged == record.context == b"shown"
