"""A node as any gRPC or HTTP client sees it: reflection, health, metrics, unary calls and
frames.
"""

from __future__ import annotations

import http.client
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest
from google.protobuf.descriptor_pool import DescriptorPool
from grpc import StatusCode
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)

import kvclient
from kvproto import kv_pb2
from tests.support.clients import wire
from tests.support.clients.wire import Refusal, Stream, call
from tests.support.processes.nodes import Nodes, until

SERVING = health_pb2.HealthCheckResponse.SERVING


@pytest.fixture
def channel(trio: Nodes) -> Iterator[grpc.Channel]:
    with trio.channel("n1") as opened:
        yield opened


# ---- reflection and health ---------------------------------------------------------------------


def test_reflection_lists_and_describes_the_services(channel: grpc.Channel) -> None:
    database = ProtoReflectionDescriptorDatabase(channel)
    names = set(database.get_services())
    assert names >= {"kvnode.v1.KV", "kvnode.v1.Cluster", "grpc.health.v1.Health"}
    service = DescriptorPool(database).FindServiceByName("kvnode.v1.KV")
    unary = {"Get", "Put", "Delete", "Increment", "Touch", "Conditional", "List", "Restore"}
    streams = "Lists", "ChangePages", "Pipeline", "Commands"
    assert {method.name for method in service.methods} == {*unary, "Changes", *streams}


@pytest.mark.parametrize("service", ["", "kvnode.v1.KV", "kvnode.v1.Cluster", "kvnode.v1.Peer"])
def test_ready_node_reports_serving_to_the_grpc_health_service(
    channel: grpc.Channel, service: str
) -> None:
    assert health(channel, service) == SERVING


def health(channel: grpc.Channel, service: str) -> int:
    check = channel.unary_unary(
        "/grpc.health.v1.Health/Check",
        request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
        response_deserializer=health_pb2.HealthCheckResponse.FromString,
    )
    answer: health_pb2.HealthCheckResponse = check(
        health_pb2.HealthCheckRequest(service=service), timeout=wire.TIMEOUT_S
    )
    return answer.status


def test_probes_and_metrics_are_served_over_http(trio: Nodes) -> None:
    assert trio.page("n1", "/live") == (200, "ok\n")
    assert trio.page("n1", "/ready") == (200, "ok\n")
    assert trio.page("n1", "/none")[0] == http.client.NOT_FOUND
    status, text = trio.page("n1", "/metrics")
    assert status == 200
    assert "# HELP kvnode_up " in text
    assert "# TYPE kvnode_operations_total counter" in text
    assert trio.metric("n1", "peers_up") == 2
    assert trio.metric("n1", "proven") == 1


def test_a_scrape_can_select_metrics_by_name(trio: Nodes) -> None:
    _, text = trio.page("n1", "/metrics?name[]=kvnode_up&name[]=kvnode_turns_total")
    assert set(re.findall(r"^\w+", text, re.MULTILINE)) == {"kvnode_up", "kvnode_turns_total"}


def test_alerts_and_dashboard_use_only_metrics_that_exist(trio: Nodes) -> None:
    """A query for a metric that does not exist still parses, but its alert never fires."""
    deploy = Path(__file__).resolve().parents[3] / "docs/deploy"
    texts = [(deploy / name).read_text() for name in ("alerts.yml", "grafana.json")]
    queried = set(re.findall(r"(?<![:\w])(?:kvnode|process)_[a-z_]+\b(?=[{\[ )])", " ".join(texts)))
    exported = set(re.findall(r"^(?:# TYPE )?(\w+)", trio.page("n1", "/metrics")[1], re.MULTILINE))
    assert len(queried) > 10
    assert queried - exported == {
        "kvnode_authority_seconds_left",
        "kvnode_certificate_reload_failed",
        "kvnode_certificate_seconds_left",
    }, "only a node that uses TLS has these"


def test_operations_metric_counts_requests(trio: Nodes, channel: grpc.Channel) -> None:
    before = trio.metric("n1", "operations")
    for _ in range(5):
        call(channel, "KV/Get", kv_pb2.GetRequest(key=b"counted"))
    assert trio.metric("n1", "operations") == before + 5


def test_stopped_node_closes_its_http_port(cluster: Callable[..., Nodes]) -> None:
    nodes = cluster(1)
    nodes.stop("n1")
    with pytest.raises(ConnectionRefusedError):
        nodes.page("n1", "/live")


@pytest.mark.slow
def test_restarted_node_serves_without_its_peers_and_reports_them_down(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster(3)
    nodes.stop()
    nodes.start("n1")
    assert (nodes.metric("n1", "up"), nodes.metric("n1", "ready")) == (1, 0)
    assert {peer.node: peer.state for peer in nodes.status("n1").peers} == {
        "n2": "down",
        "n3": "down",
    }


@pytest.mark.slow
def test_new_node_is_not_ready_until_it_reaches_a_majority(
    cluster: Callable[..., Nodes],
) -> None:
    """Its peers may hold keys that it would report as not found."""
    nodes = cluster(3, start=False)
    nodes.local.start(["n1"])
    (why,) = nodes.local.wait_ready(["n1"]).values()
    assert "n1 is new and has not reached n2 and n3 yet" in why
    status, printed = nodes.page("n1", "/ready")
    assert (status, printed) == (503, f"no: {nodes.status('n1').why}\n")
    nodes.start("n2")  # A majority is enough to bootstrap the cluster.
    assert nodes.local.wait_ready(["n1"]) == {}


# ---- unary calls -------------------------------------------------------------------------------


def test_unary_put_at_one_node_is_read_at_another(trio: Nodes) -> None:
    with trio.channel("n1") as first, trio.channel("n3") as third:
        put = call(first, "KV/Put", kv_pb2.PutRequest(key=b"unary", value=b"one"))
        assert {"n1", "n2", "n3"} >= set(put.acked_by)
        assert len(put.acked_by) >= 2
        got = call(third, "KV/Get", kv_pb2.GetRequest(key=b"unary"))
        assert (got.found, got.value, got.timestamp) == (True, b"one", put.timestamp)


def test_get_of_a_missing_key_succeeds_with_found_false(channel: grpc.Channel) -> None:
    got = call(channel, "KV/Get", kv_pb2.GetRequest(key=b"never put"))
    assert isinstance(got, kv_pb2.GetResponse)
    assert not got.found


def test_empty_value_is_stored_and_found(channel: grpc.Channel) -> None:
    call(channel, "KV/Put", kv_pb2.PutRequest(key=b"empty", value=b""))
    got = call(channel, "KV/Get", kv_pb2.GetRequest(key=b"empty"))
    assert (got.found, got.value) == (True, b"")


def test_deleted_key_is_not_found_and_can_be_written_again(channel: grpc.Channel) -> None:
    for value in (b"one", b"two"):
        call(channel, "KV/Put", kv_pb2.PutRequest(key=b"gone", value=value))
        assert call(channel, "KV/Get", kv_pb2.GetRequest(key=b"gone")).value == value
        call(channel, "KV/Delete", kv_pb2.DeleteRequest(key=b"gone"))
        assert not call(channel, "KV/Get", kv_pb2.GetRequest(key=b"gone")).found


def test_put_with_a_context_replaces_only_the_versions_that_were_read(
    channel: grpc.Channel,
) -> None:
    call(channel, "KV/Put", kv_pb2.PutRequest(key=b"seen", value=b"one"))
    seen = call(channel, "KV/Get", kv_pb2.GetRequest(key=b"seen")).context
    for value in (b"two", b"three"):
        call(channel, "KV/Put", kv_pb2.PutRequest(key=b"seen", value=value, context=seen))
    got = call(channel, "KV/Get", kv_pb2.GetRequest(key=b"seen", explain=True))
    assert {one.value for one in got.detail.siblings} == {b"two", b"three"}
    assert len(got.detail.explain.replicas) == 3


def test_concurrent_creations_of_a_key_with_contexts_are_both_kept(trio: Nodes) -> None:
    with kvclient.Client(trio.seeds) as one, kvclient.Client(trio.seeds) as other:
        for key in ("never there", "deleted"):
            if key == "deleted":
                one.delete(key)
            reads = [client.get_record(key, explain=True) for client in (one, other)]
            for client, read, value in zip((one, other), reads, (b"1", b"2"), strict=True):
                assert read is not None
                client.put(key, value, context=read.context)
            record = one.get_record(key)
            assert record is not None
            assert {sibling.value for sibling in record.siblings} >= {b"1", b"2"}


def test_retry_with_the_same_write_id_at_another_node_is_the_same_write(trio: Nodes) -> None:
    request = kv_pb2.PutRequest(key=b"again", value=b"v", write_id=b"w" * 16, timestamp=wire.hlc())
    for name in ("n1", "n2", "n3"):
        with trio.channel(name) as channel:
            assert call(channel, "KV/Put", request).timestamp == request.timestamp
    with trio.channel("n1") as channel:
        got = call(channel, "KV/Get", kv_pb2.GetRequest(key=b"again", explain=True))
    assert got.value == b"v"
    assert got.confidence == kv_pb2.AGREED


def test_failure_details_are_in_the_trailing_metadata(channel: grpc.Channel) -> None:
    answer = call(channel, "KV/Delete", kv_pb2.DeleteRequest(key=b"k", keyspace="carts"))
    assert isinstance(answer, Refusal)
    assert answer.code is StatusCode.NOT_FOUND
    assert answer.failure is not None
    assert answer.failure.code == kv_pb2.UNKNOWN_KEYSPACE
    assert answer.failure.outcome == kv_pb2.NOT_APPLIED
    assert answer.failure.message == answer.text


def test_write_without_a_quorum_is_unavailable_and_reports_the_replica_count(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster(3)
    nodes.kill("n2", "n3")
    until(lambda: nodes.peers_up("n1") == set(), what="noticing two deaths")
    with nodes.channel("n1") as channel:
        answer = call(channel, "KV/Put", kv_pb2.PutRequest(key=b"k", value=b"v"))
    assert isinstance(answer, Refusal)
    assert answer.code is StatusCode.UNAVAILABLE
    assert answer.failure is not None
    assert answer.failure.outcome == kv_pb2.NOT_APPLIED
    assert "write quorum not met: 1 of 2 required replicas are reachable" in answer.text


# ---- cluster information -------------------------------------------------------------------------


def test_get_topology_returns_members_epoch_and_preference_lists(
    trio: Nodes, channel: grpc.Channel
) -> None:
    topology = call(channel, "Cluster/GetTopology", kv_pb2.GetTopologyRequest())
    assert [member.id for member in topology.members] == list(trio.ids)
    assert topology.epoch == 1
    assert topology.cluster_id == trio.birth.cluster_id
    assert len(topology.walk) == topology.partitions * topology.walk_length == 256 * 3


def test_get_status_returns_the_nodes_state_and_its_peers(trio: Nodes) -> None:
    status = trio.status("n2")
    assert (status.node, status.state, status.pid) == ("n2", "up", trio.pid("n2"))
    assert {peer.node: peer.state for peer in status.peers} == {"n1": "up", "n3": "up"}


def test_an_open_conflict_is_listed(channel: grpc.Channel, trio: Nodes) -> None:
    first = call(channel, "KV/Put", kv_pb2.PutRequest(key=b"torn", value=b"base")).context
    for value in (b"left", b"right"):
        call(channel, "KV/Put", kv_pb2.PutRequest(key=b"torn", value=value, context=first))
    with trio.client() as client:
        (found,) = [one for one in client.conflicts() if one.key == b"torn"]
    assert {sibling.value for sibling in found.siblings} == {b"left", b"right"}


# ---- raw pipeline frames -------------------------------------------------------------------------


def test_pipeline_answers_frames_of_puts_and_gets_in_columns(channel: grpc.Channel) -> None:
    pairs = {b"p%d" % number: b"v%d" % number for number in range(50)}
    with Stream(channel, "KV/Pipeline") as stream:
        written: set[int] = set()
        stream.send(wire.puts(pairs, timestamp=wire.hlc()))
        while len(written) < len(pairs):
            frame = stream.take()
            assert not frame.failures
            assert all(len(acked) >= 2 * 2 for acked in frame.puts.acked)
            written |= set(frame.puts.id)
        values: dict[int, bytes] = {}
        stream.send(wire.gets(*pairs, b"absent"))
        while len(values) < len(pairs) + 1:
            frame = stream.take()
            found = frame.gets.found or [1] * len(frame.gets.id)
            rows = zip(frame.gets.id, frame.gets.value, found, strict=True)
            values |= {op: value if there else b"absent" for op, value, there in rows}
    assert [values[op] for op in range(1, 52)] == [*pairs.values(), b"absent"]


def test_a_pipeline_that_is_half_closed_still_gets_its_answers(channel: grpc.Channel) -> None:
    with Stream(channel, "KV/Pipeline") as stream:
        stream.send(wire.gets(b"k", b"l"))
        stream.finish()
        answered: list[int] = []
        while (frame := stream.take()) is not None:
            answered += frame.gets.id
    assert sorted(answered) == [1, 2]


def test_pipeline_sends_the_topology_only_to_a_client_that_lacks_it(channel: grpc.Channel) -> None:
    with Stream(channel, "KV/Pipeline") as stream:
        first = stream.ask(wire.gets(b"k"))
        assert first.topology.epoch == first.epoch == 1
        knowing = wire.gets(b"k")
        knowing.epoch = 1
        assert not stream.ask(knowing).HasField("topology")


def test_every_frame_carries_the_nodes_clock(channel: grpc.Channel) -> None:
    before = wire.hlc()
    with Stream(channel, "KV/Pipeline") as stream:
        assert stream.ask(wire.gets(b"k")).hlc >= before
