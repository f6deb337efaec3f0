"""Tests that the caller's trace context is sent with its requests, if there is one."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest
from opentelemetry import trace as api

from kvclient._base import tracing
from kvclient._routing import kinds
from kvclient._routing.operation import Operation
from kvproto import kv_pb2
from kvproto.formats.traces import Trace, extract


def within_span(*, trace_id: int = 1, flags: int = 1, state: str = ""):
    """Return a context manager within which the current span has this context."""
    vendors = api.TraceState.from_header([state])
    context = api.SpanContext(trace_id, 2, False, api.TraceFlags(flags), vendors)
    return api.use_span(api.NonRecordingSpan(context))


def test_a_program_without_opentelemetry_sends_no_trace_context(monkeypatch):
    monkeypatch.delitem(sys.modules, "opentelemetry.trace")
    assert tracing.current() is None
    frame = kv_pb2.PipelineRequest()
    tracing.trace_frame(frame, [SimpleNamespace(id=1)])  # the operations are not inspected
    assert frame.ByteSize() == 0


@pytest.mark.parametrize("state", ["", "a=1,b=2"])
def test_the_callers_span_is_the_parent(state):
    frame, request = kv_pb2.PipelineRequest(), kv_pb2.ListRequest()
    with within_span(state=state):
        operations = [Operation("default", b"k", kinds.GET) for _ in range(3)]
        tracing.trace_request(request)
    for number, operation in enumerate(operations, 7):
        operation.id = number
    operations[1].trace = None
    tracing.trace_frame(frame, operations)
    trace = Trace(bytes(15) + b"\x01", bytes(7) + b"\x02", 1, state)
    assert extract(frame) == {7: trace}, "a call is traced once in each frame"
    assert extract(request) == {0: trace}


@pytest.mark.parametrize("span", [{"trace_id": 0}, {"flags": 0}])
def test_a_span_that_is_invalid_or_not_sampled_is_not_sent(span):
    with within_span(**span):
        assert tracing.current() is None
