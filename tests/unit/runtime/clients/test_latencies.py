"""Each client operation's latency is recorded once, by operation type and outcome."""

from __future__ import annotations

from itertools import pairwise

import pytest

from kvnode.core.messages.events import ErrorCode, GetResult, Outcome, PutResult, Result
from kvnode.runtime.clients import latencies
from kvnode.runtime.clients.codec import never_begun
from kvnode.runtime.clients.latencies import (
    BOUNDS_US,
    Latencies,
    LatencyHistogram,
    PendingOperations,
)
from kvproto import kv_pb2


@pytest.fixture
def clock(monkeypatch):
    """A fake monotonic clock, in microseconds."""
    now = [0]
    monkeypatch.setattr(latencies, "now_us", lambda: now[0])
    return now


def found(known: Latencies) -> dict[tuple[str, str], dict[int, int]]:
    """Return the non-empty buckets by operation and outcome."""
    bounds = (*BOUNDS_US, -1)
    return {
        (operation, outcome): {
            bound: count for bound, count in zip(bounds, each.counts, strict=True) if count
        }
        for operation, outcome, each in known
        if any(each.counts)
    }


def got(number: int) -> Result:
    return GetResult(number, b"v", b"", 0, 0, None)


def frame(**columns: list[int]) -> kv_pb2.PipelineRequest:
    request = kv_pb2.PipelineRequest()
    request.gets.id.extend(columns.get("gets", []))
    request.puts.id.extend(columns.get("puts", []))
    request.puts.flags.extend(columns.get("flags", []))
    return request


def test_bucket_includes_its_upper_bound():
    known = LatencyHistogram()
    for took_us in (0, 250, 251, 10_000_000, 10_000_001):
        known.note(took_us)
    assert (known.counts[0], known.counts[1], known.counts[-2], known.counts[-1]) == (2, 1, 1, 1)
    assert known.total_us == 20_000_502


def test_bounds_are_so_close_that_a_percentile_is_within_a_third():
    assert all(1.5 < after / before < 1.7 for before, after in pairwise(BOUNDS_US))


def test_operations_are_recorded_by_type_and_outcome(clock):
    known = Latencies()
    stream = PendingOperations(known)
    delete, increment = kv_pb2.PUT_DELETE, kv_pb2.PUT_INCREMENT
    stream.begin(frame(gets=[1, 2], puts=[3, 4, 5], flags=[0, delete, increment]))
    clock[0] = 900
    stream.end([got(1), PutResult(3, b"", (), 0), PutResult(4, b"", (), 0)])
    clock[0] = 3_000
    late = never_begun(2, Outcome.NONE, ErrorCode.TIMEOUT, "late")
    stream.end([late, PutResult(5, b"", (), 0)])
    assert found(known) == {
        ("get", "ok"): {1_000: 1},
        ("get", "timeout"): {4_000: 1},
        ("put", "ok"): {1_000: 1},
        ("delete", "ok"): {1_000: 1},
        ("increment", "ok"): {4_000: 1},
    }


def test_answers_of_several_frames_count_from_when_each_was_read(clock):
    known = Latencies()
    stream = PendingOperations(known)
    stream.begin(frame(gets=[1]))
    clock[0] = 10_000
    stream.begin(frame(gets=[2]))
    clock[0] = 10_100
    stream.end([got(2), got(1)])
    assert found(known) == {("get", "ok"): {250: 1, 16_000: 1}}


def test_an_answer_that_comes_twice_counts_once(clock):
    known = Latencies()
    stream = PendingOperations(known)
    stream.begin(frame(gets=[1]))
    stream.end([got(1)])
    stream.end([got(1), got(9)])
    assert found(known) == {("get", "ok"): {250: 1}}
