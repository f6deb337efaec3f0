"""Nodes export spans with the real OpenTelemetry SDK, to a mock collector on loopback."""

from __future__ import annotations

import os

import grpc
import pytest
from opentelemetry import trace as api

from kvproto import kv_pb2
from tests.support.clients.resp import RespClient
from tests.support.clients.wire import conditional
from tests.support.fakes.collector import attributes, collecting
from tests.support.processes.nodes import NO_SUSPICION, Nodes

pytestmark = pytest.mark.slow

BY_GRPC, BY_CLIENT, FAILED, CONDITIONAL = 1, 2, 3, 4
"""Trace ids."""
STATE = "vendor=a,other=b"


def put_by_grpc(nodes: Nodes, trace_id: int) -> None:
    metadata = [("traceparent", f"00-{trace_id:032x}-{7:016x}-01")]
    metadata += [("tracestate", member) for member in STATE.split(",")]
    request = kv_pb2.PutRequest(key=b"k", value=b"v", w=2).SerializeToString()
    with nodes.channel("n1") as channel:
        channel.unary_unary("/kvnode.v1.KV/Put")(request, metadata=metadata, timeout=5)


def add_by_grpc(nodes: Nodes, trace_id: int) -> None:
    metadata = [("traceparent", f"00-{trace_id:032x}-{7:016x}-01")]
    request = kv_pb2.ConditionalRequest(key=b"n", action=kv_pb2.ACTION_ADD).SerializeToString()
    with nodes.channel("n1") as channel:
        conditional(channel, key=b"n")  # This waits until conditional calls are available.
        channel.unary_unary("/kvnode.v1.KV/Conditional")(request, metadata=metadata, timeout=60)


@pytest.fixture(scope="module")
def exported(tmp_path_factory):
    """Return all that two nodes have exported by the time SIGTERM has stopped them."""
    with collecting() as collector, pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("OTEL_")]:
            patch.delenv(name)
        for name, value in collector.variables.items():
            patch.setenv(name, value)
        patch.setenv("OTEL_RESOURCE_ATTRIBUTES", "service.name=shop-store")
        patch.setenv("OTEL_BSP_SCHEDULE_DELAY", "3600000")  # Export only at shutdown.
        # A request that is sent again after a suspicion would add spans.
        nodes = Nodes(tmp_path_factory.mktemp("traced") / "cluster", 2, settings=NO_SUSPICION)
        try:
            nodes.start()
            nodes.wait_linked()
            put_by_grpc(nodes, BY_GRPC)
            state = api.TraceState.from_header([STATE])
            caller = api.SpanContext(BY_CLIENT, 7, False, api.TraceFlags(1), state)
            with nodes.client() as db, api.use_span(api.NonRecordingSpan(caller)):
                db.put("other", b"v", w=2)
                assert len(list(db.keys())) == 2
            add_by_grpc(nodes, CONDITIONAL)
            with RespClient(nodes.node("n1").address) as redis:
                assert redis("SET k v") == b"OK"
            nodes.stop("n2")
            with pytest.raises(grpc.RpcError):
                put_by_grpc(nodes, FAILED)
            nodes.stop("n1")
        finally:
            nodes.close()
    return collector.spans


def spans_of(exported, trace_id: int) -> list:
    return [span for _, span in exported if int.from_bytes(span.trace_id) == trace_id]


def test_the_last_spans_are_exported_at_sigterm(exported):
    spans = {span.name: span for span in spans_of(exported, BY_GRPC)}
    assert spans.keys() == {"put", "replica put"}
    assert int.from_bytes(spans["put"].parent_span_id) == 7
    assert spans["replica put"].parent_span_id == spans["put"].span_id


@pytest.mark.parametrize(
    ("trace_id", "names"),
    [(BY_GRPC, {"put", "replica put"}), (BY_CLIENT, {"put", "replica put", "list"})],
)
def test_tracestate_reaches_the_spans_of_every_node(exported, trace_id, names):
    found = {(span.name, span.trace_state) for span in spans_of(exported, trace_id)}
    assert found == {(name, STATE) for name in names}


def test_the_trace_of_a_conditional_call_reaches_the_other_replica(exported):
    names = {span.name for span in spans_of(exported, CONDITIONAL)}
    assert names >= {"conditional", "replica prepare", "replica accept"}


def test_a_redis_command_begins_a_trace_that_reaches_the_other_replica(exported):
    (root,) = [span for _, span in exported if span.name == "redis SET"]
    assert root.parent_span_id == b""
    names = {span.name for span in spans_of(exported, int.from_bytes(root.trace_id))}
    assert names == {"redis SET", "put", "replica put"}


def test_only_a_failed_span_has_the_error_status(exported):
    (failed,) = spans_of(exported, FAILED)
    assert failed.status.code == failed.status.STATUS_CODE_ERROR
    assert failed.status.message == attributes(failed)["error.type"] != ""
    assert {span.status.code for span in spans_of(exported, BY_GRPC)} == {0}


def test_the_service_name_from_the_environment_is_kept(exported):
    names = {(each["service.name"], each["service.instance.id"]) for each, _ in exported}
    assert names == {("shop-store", "n1"), ("shop-store", "n2")}
