"""Tests of tracing on a node: trace context is propagated to replicas, and spans end with the
response.
"""

from __future__ import annotations

import os
import sys
import threading
from types import SimpleNamespace

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from kvnode.core.messages.events import (
    ErrorCode,
    GetResult,
    Outcome,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.versions.record import Encoded
from kvnode.runtime import span_export, tracing
from kvnode.runtime.clients.codec import never_begun
from kvnode.runtime.tracing import Tracing
from kvproto import kv_pb2, peer_pb2
from kvproto.formats.traces import Trace, pack
from tests.support.fakes.collector import collecting
from tests.support.fakes.spans import Spans
from tests.support.processes.nodes import until
from tests.unit.core.builders import KEY
from tests.unit.runtime.builders import HERE, propagated


def tracing_of(requested: dict, spans=None) -> Tracing:
    made = Tracing(requested.get)
    made.begin_span = spans
    return made


def gets(**traced: Trace) -> kv_pb2.PipelineRequest:
    """Return a frame of traced gets. The keywords g1, g2 and so on give the request ids."""
    frame = kv_pb2.PipelineRequest(trace=pack((int(n[1:]), t) for n, t in traced.items()))
    frame.gets.id.extend(int(name[1:]) for name in traced)
    return frame


def read(number: int) -> ReplicaRead:
    return ReplicaRead(number, KEY, 0, b"")


def got(number: int) -> GetResult:
    return GetResult(number, b"v", b"", 0, 0, None)


def test_trace_context_is_propagated_to_replicas():
    traces = tracing_of({101: (5, 1), 102: (5, 2)})
    traces.on_client_frame(5, gets(g1=HERE))
    reported = propagated(traces, read(101), read(102), read(103))
    assert reported == {101: HERE}, "the client's own trace, where nobody collects spans"
    traces.end(5, [got(2), got(1)])
    assert traces.open == {}
    assert propagated(traces, read(101)) == {}


def test_replica_requests_are_children_of_the_coordinators_span():
    spans = Spans()
    traces = tracing_of({101: (5, 1)}, spans)
    traces.on_client_frame(5, gets(g1=HERE))
    assert propagated(traces, read(101)) == {101: HERE._replace(parent_id=b"get-----")}
    traces.end(5, [never_begun(1, Outcome.NONE, ErrorCode.TIMEOUT, "late")])
    assert spans.ended == [("get", HERE, "timeout")]


def test_replica_span_ends_with_its_reply_which_carries_no_trace():
    spans = Spans()
    traces = tracing_of({101: (5, 1)}, spans)
    frame = peer_pb2.PeerFrame(trace=pack([(101, HERE), (102, HERE)]))
    frame.reads.id.append(101)
    traces.on_peer_frame(2, frame)
    answer = ReplicaReadReply(101, Status.DONE, Encoded(b""), True)
    assert propagated(traces, answer) == {}
    traces.end(-3, [answer])
    assert spans.ended == []
    traces.end(-2, [answer])
    assert spans.ended == [("replica get", HERE, "")]


def replicating(spans: Spans, *numbers: int) -> Tracing:
    """Return the tracing of a replica that has received these traced writes from node 2."""
    traces = tracing_of({}, spans)
    frame = peer_pb2.PeerFrame(trace=pack((number, HERE) for number in numbers))
    frame.writes.id.extend(numbers)
    traces.on_peer_frame(2, frame)
    return traces


def test_an_ack_range_ends_the_spans_of_all_its_writes():
    spans = Spans()
    traces = replicating(spans, 11, 12, 13)
    traces.end(-2, [ReplicaWriteReply(10, Status.DONE, Encoded(b""), more=2)])
    assert spans.ended == [("replica put", HERE, "")] * 2
    assert [*traces.open] == [(-2, 13)]


def test_the_span_of_a_replica_that_refuses_has_an_error():
    spans = Spans()
    replicating(spans, 11).end(-2, [ReplicaWriteReply(11, Status.REFUSED_FULL, Encoded(b""))])
    assert spans.ended == [("replica put", HERE, "refused_full")]


def test_a_node_that_stops_ends_its_open_spans():
    spans = Spans()
    replicating(spans, 11, 12).close()
    assert spans.ended == [("replica put", HERE, "gone")] * 2


def test_a_collector_that_hangs_does_not_keep_a_node_from_stopping(monkeypatch, caplog):
    monkeypatch.setattr(span_export, "_FLUSH_S", 0.01)
    is_released = threading.Event()
    provider = SimpleNamespace(get_tracer=lambda _: None, shutdown=is_released.wait)
    span_export.SpanExporter(provider).close()
    is_released.set()
    assert "spans_not_flushed" in caplog.text


def test_open_spans_are_bounded_and_end_when_their_session_closes(monkeypatch):
    monkeypatch.setattr(tracing, "OPEN_MAX", 2)
    spans = Spans()
    traces = tracing_of({}, spans)
    traces.on_client_frame(5, gets(g1=HERE, g2=HERE, g3=HERE))
    assert len(traces.open) == 2
    traces.end(6, [PutResult(1, b"", (), 0)])
    traces.forget(5)
    assert traces.open == {}
    assert [error for *_, error in spans.ended] == ["gone"] * 2


def test_completing_a_call_ends_all_its_spans():
    """Increments from several callers can be combined into one write."""
    spans = Spans()
    traces = tracing_of({}, spans)
    for number in (1, 2):
        traces.begin(5, number, "put", HERE)
    traces.end_call(5, PutResult(1, b"", (), 0))
    assert traces.open == {}
    assert spans.ended == [("put", HERE, "")] * 2


def test_opentelemetry_is_not_imported_without_a_collector(monkeypatch):
    for name in span_export._ENDPOINT_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    before = set(sys.modules)
    assert span_export.exporter_for("n1") is None
    assert not [name for name in set(sys.modules) - before if name.startswith("opentelemetry")]


def test_missing_opentelemetry_packages_are_logged_and_not_fatal(monkeypatch, caplog):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1")
    monkeypatch.setitem(sys.modules, "opentelemetry.sdk.resources", None)
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    assert span_export.exporter_for("n1") is None
    assert "pip install 'kvnode[traces]'" in caplog.text


def test_opentelemetrys_spans_are_children_of_the_callers():
    kept, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(kept))
    traces = tracing_of({101: (5, 1)}, span_export.SpanExporter(provider).begin_span)
    traces.on_client_frame(5, gets(g1=HERE))
    (within,) = propagated(traces, read(101)).values()
    traces.end(5, [never_begun(1, Outcome.NONE, ErrorCode.TIMEOUT, "late")])
    (span,) = kept.get_finished_spans()
    assert span.name == "get"
    assert span.parent.span_id.to_bytes(8, "big") == HERE.parent_id
    assert span.context.trace_id.to_bytes(16, "big") == within.trace_id == HERE.trace_id
    assert span.context.span_id.to_bytes(8, "big") == within.parent_id
    assert span.attributes == {"error.type": "timeout"}
    assert span.status.status_code.name == "ERROR"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, ("kvnode", "n1")),
        ({"OTEL_SERVICE_NAME": "shop"}, ("shop", "n1")),
        ({"OTEL_RESOURCE_ATTRIBUTES": "service.name=a,service.instance.id=b"}, ("a", "b")),
        ({"OTEL_SERVICE_NAME": "a", "OTEL_RESOURCE_ATTRIBUTES": "service.name=b"}, ("a", "n1")),
    ],
)
def test_the_environment_overrides_the_default_resource(variables, expected, monkeypatch):
    with collecting() as collector:
        for name in [name for name in os.environ if name.startswith("OTEL_")]:
            monkeypatch.delenv(name)
        for name, value in (collector.variables | variables).items():
            monkeypatch.setenv(name, value)
        exporter = span_export.exporter_for("n1")
        exporter.begin_span("get", HERE).end("")
        exporter.close()
        ((resource, _),) = until(lambda: collector.spans)
    assert (resource["service.name"], resource["service.instance.id"]) == expected
