"""The encoding of results into the columns of a response frame."""

from __future__ import annotations

from typing import Any

from kvnode.core.messages.events import (
    Detail,
    ErrorCode,
    Failure,
    GetResult,
    Outcome,
    PutResult,
    ReplicaReport,
    Result,
    SiblingReport,
)
from kvnode.core.versions.resolve import Confidence
from kvnode.runtime.clients.codec import (
    FORMAT,
    encode_detail,
    encode_results,
    encode_sibling,
    pack_nodes,
    unpack_nodes,
)
from kvproto import kv_pb2
from kvproto.transport.large import LARGE_BYTES
from tests.unit.runtime.builders import validator


def encode(*results: Result, explain_bytes: int = 1_000) -> kv_pb2.PipelineResponse:
    frame = kv_pb2.PipelineResponse(format=1, epoch=1, hlc=5, wall_ms=6)
    return kv_pb2.PipelineResponse.FromString(
        encode_results(frame, results, validator(), explain_bytes)
    )


def get(op_id: int, value: bytes | None = b"v", **changes: Any) -> GetResult:
    return GetResult(op_id, value, b"c%d" % op_id, 70 + op_id, 0, None)._replace(**changes)


def test_large_values_decode_correctly_in_any_mix_of_results() -> None:
    large = bytes(LARGE_BYTES)
    for values in ([large], [large, None, b"v"], [b"v", large], []):
        gets = encode(*(get(number, value) for number, value in enumerate(values))).gets
        assert [*gets.id] == [*range(len(values))]
        assert [*gets.value] == [value or b"" for value in values]
    both = encode(PutResult(1, b"c", (1,), 0), get(2, large))
    assert ([*both.puts.id], [*both.gets.value]) == ([1], [large])


def sibling(value: bytes = b"v", **changes: Any) -> SiblingReport:
    fields: dict[str, Any] = {
        "actor": 1, "counter": 2, "timestamp": 3, "value": value, "is_tombstone": False,
        "expires_ms": 0, "won": False, "write_id": b"w" * 16,
    }  # fmt: skip
    return SiblingReport(**(fields | changes))


def detail(*siblings: SiblingReport, **changes: Any) -> Detail:
    return Detail(siblings, (), "", (), (), False, False)._replace(**changes)


def test_frame_carries_its_format_epoch_and_clocks() -> None:
    frame = encode()
    assert (frame.format, frame.epoch, frame.hlc, frame.wall_ms) == (FORMAT, 1, 5, 6)
    assert not frame.HasField("gets")
    assert not frame.HasField("puts")


def test_columns_with_only_default_values_are_omitted() -> None:
    frame = encode(get(1), get(2, b""))
    assert list(frame.gets.id) == [1, 2]
    assert list(frame.gets.value) == [b"v", b""]
    assert list(frame.gets.context) == [b"c1", b"c2"]
    assert list(frame.gets.timestamp) == [71, 72]
    assert (list(frame.gets.found), list(frame.gets.confidence)) == ([], [])
    assert list(frame.gets.details) == []


def test_absent_key_is_distinguished_from_an_empty_value() -> None:
    frame = encode(get(1, None), get(2, b""))
    assert list(frame.gets.value) == [b"", b""]
    assert list(frame.gets.found) == [0, 1]


def test_non_default_confidence_is_encoded() -> None:
    frame = encode(get(1), get(2, confidence=kv_pb2.PROVISIONAL))
    assert list(frame.gets.confidence) == [0, kv_pb2.PROVISIONAL]


def test_acknowledgements_name_nodes_in_two_bytes_each() -> None:
    frame = encode(PutResult(4, b"c", (1, 3), 0))
    assert list(frame.puts.acked) == [b"\x01\x00\x03\x00"]
    assert list(frame.puts.newer) == []


def test_put_result_reports_a_newer_concurrent_version() -> None:
    frame = encode(PutResult(4, b"c", (1,), 0), PutResult(5, b"c", (1,), 99))
    assert list(frame.puts.newer) == [0, 99]


def test_put_result_reports_the_clients_later_write_that_replaced_it() -> None:
    frame = encode(PutResult(4, b"c", (1,), 0), PutResult(5, b"c", (1,), 0, 99))
    assert list(frame.puts.latest) == [0, 99]


def test_failures_and_successes_share_a_frame() -> None:
    failed = Failure(9, ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED, "1 of 2", 0, ())
    frame = encode(get(1), failed, PutResult(4, b"c", (1,), 0))
    assert ([*frame.gets.id], [*frame.puts.id]) == ([1], [4])
    assert [(one.id, one.message) for one in frame.failures] == [(9, "1 of 2")]


def test_details_are_encoded_only_for_reads_that_have_them() -> None:
    frame = encode(get(1), get(2, detail=detail(sibling())), get(3))
    assert [story.id for story in frame.gets.details] == [2]


def test_siblings_beyond_the_bound_are_listed_without_their_values() -> None:
    story = detail(sibling(b"x" * 60, won=True), sibling(b"y" * 41), sibling(b"z"), sibling(b""))
    found = encode_detail(story, Confidence.VOTED, validator(), explain_bytes=100)
    assert [len(one.value) for one in found.siblings] == [60, 0, 1, 0]
    assert [one.left_out for one in found.siblings] == [False, True, False, False]
    assert [one.won for one in found.siblings] == [True, False, False, False]


def test_siblings_that_the_client_must_merge_always_include_their_values() -> None:
    """An omitted value would look empty, and the merged write would replace it permanently."""
    story = detail(sibling(b"x" * 60), sibling(b"y" * 60))
    frame = encode(get(1, detail=story, confidence=Confidence.SIBLINGS), explain_bytes=100)
    (found,) = frame.gets.details
    assert [(one.value, one.left_out) for one in found.siblings] == [
        (b"x" * 60, False), (b"y" * 60, False),
    ]  # fmt: skip


def test_votes_and_reports_name_nodes_by_their_ids() -> None:
    report = ReplicaReport(2, "record", 1_500, ("a:1",), "a:1", True, True, "ok")
    story = detail(
        sibling(),
        votes=((1, 0), (9, 0)),
        rule="one version",
        replicas=(report,),
        repaired=(3,),
        is_explained=True,
    )
    found = encode_detail(story, Confidence.AGREED, validator(), 1_000)
    assert [(vote.node, vote.sibling) for vote in found.votes] == [("n1", 0), ("#9", 0)]
    (replica,) = found.explain.replicas
    assert (replica.node, replica.latency_ms, list(replica.versions)) == ("n2", 1.5, ["a:1"])
    assert (found.explain.rule, list(found.explain.repaired)) == ("one version", ["n3"])


def test_detail_has_no_explanation_unless_requested() -> None:
    found = encode_detail(detail(sibling()), Confidence.AGREED, validator(), 1_000)
    assert not found.HasField("explain")


def test_tombstone_sibling_is_encoded_with_all_its_fields() -> None:
    found = encode_sibling(sibling(b"", is_tombstone=True, expires_ms=8))
    assert (found.tombstone, found.expires_ms, found.write_id) == (True, 8, b"w" * 16)
    assert (found.actor, found.counter, found.timestamp) == (1, 2, 3)


def test_detail_carries_the_context_for_a_merged_write() -> None:
    reported = detail(merged=b"sealed")
    assert encode_detail(reported, Confidence.VOTED, validator(), 1 << 10).merged == b"sealed"


def test_node_numbers_are_two_bytes_each_and_an_odd_one_is_ignored() -> None:
    assert pack_nodes((1, 258)) == b"\x01\x00\x02\x01"
    assert unpack_nodes(b"\x01\x00\x02\x01\xff") == (1, 258)
    assert unpack_nodes(pack_nodes(())) == ()
