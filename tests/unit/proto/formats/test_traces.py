"""Trace context on the wire."""

from __future__ import annotations

import pytest

from kvproto import kv_pb2
from kvproto.formats.traces import Trace, extract, inject, of_header, pack, unpack, valid_state

ONE = Trace(bytes(range(16)), bytes(range(8)), 1)
HEADER = "00-000102030405060708090a0b0c0d0e0f-0001020304050607-01"


def test_trace_field_round_trips():
    traced = {7: ONE, (1 << 64) - 1: ONE._replace(flags=0)}
    assert unpack(pack(traced.items())) == traced
    assert pack([]) == b""
    assert unpack(b"") == {}


@pytest.mark.parametrize("data", [b"x", b"x" * 34, pack([(1, Trace(bytes(16), bytes(8)))])])
def test_malformed_trace_field_is_ignored(data: bytes):
    assert unpack(data) == {}


def test_traceparent_header_is_parsed_as_w3c_specifies():
    assert of_header(HEADER) == ONE
    assert of_header("cc" + HEADER[2:] + "-what-is-to-come") == ONE


@pytest.mark.parametrize(
    "text",
    ["", "00", "ff" + HEADER[2:], HEADER.upper(), HEADER + "0", f"00-{'0' * 32}-{'1' * 16}-01"],
)
def test_malformed_traceparent_header_is_ignored(text: str):
    assert of_header(text) is None


def test_tracestate_travels_without_changing_the_trace_field():
    frame = kv_pb2.PipelineRequest()
    traced = {7: ONE._replace(state="a=1"), 8: ONE}
    inject(frame, [*traced.items()])
    assert extract(frame) == traced
    assert frame.trace == pack([(7, ONE), (8, ONE)])
    assert len(frame.trace) == 2 * 33


def test_a_malformed_tracestate_is_dropped_and_its_trace_is_kept():
    frame = kv_pb2.PipelineRequest(trace=pack([(7, ONE)]), trace_state={7: "?", 8: "a=1"})
    assert extract(frame) == {7: ONE}
    assert of_header(HEADER, "?") == ONE


def members(count: int, chars: int) -> list[str]:
    return [f"k{number:02}=".ljust(chars, "v") for number in range(count)]


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("a=1, ,\t1@b=x y ", "a=1,1@b=x y"),
        ("a=1,a=2", ""),
        ("a=1,B=2", ""),
        ("a=\u00e4", ""),
        (",".join(members(32, 5)), ",".join(members(32, 5))),
        (",".join(members(33, 5)), ""),
        (",".join(members(6, 100)), ",".join(members(5, 100))),
        (",".join(["long=" + "v" * 200, *members(4, 100)]), ",".join(members(4, 100))),
    ],
    ids=range(8),
)
def test_tracestate_is_validated_and_truncated_by_whole_members(header: str, expected: str):
    assert valid_state(header) == expected
