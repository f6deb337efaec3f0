"""The promises of docs/use/other-languages.md: reflection, Go packages and size limits."""

from __future__ import annotations

import re
from pathlib import Path

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_reflection.v1alpha.reflection_pb2 import (
    ServerReflectionRequest,
    ServerReflectionResponse,
)

from kvnode.core.settings import Limits
from kvproto import kv_pb2, page_pb2, peer_pb2
from kvproto.transport.messages import MESSAGE_BYTES_MAX
from tests.support.clients.wire import TIMEOUT_S, call
from tests.support.processes.nodes import Nodes

pytestmark = pytest.mark.slow

MANUAL = (Path(__file__).resolve().parents[3] / "docs/use/other-languages.md").read_text()
VERSIONS = ("v1", "v1alpha")


def section(heading: str) -> str:
    return MANUAL.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


@pytest.fixture(scope="module")
def channel(tmp_path_factory):
    nodes = Nodes(tmp_path_factory.mktemp("languages") / "cluster", 1)
    try:
        nodes.start()
        with nodes.channel("n1") as opened:
            yield opened
    finally:
        nodes.close()


@pytest.mark.parametrize("version", VERSIONS)
def test_reflection_describes_every_service_that_it_lists(channel, version):
    method = channel.stream_stream(
        f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo",
        ServerReflectionRequest.SerializeToString,
        ServerReflectionResponse.FromString,
    )

    def reflect(**request):
        (response,) = method(iter([ServerReflectionRequest(**request)]), timeout=TIMEOUT_S)
        return response

    names = {each.name for each in reflect(list_services="").list_services_response.service}
    assert names >= {"kvnode.v1.KV", *(f"grpc.reflection.{v}.ServerReflection" for v in VERSIONS)}
    for name in names:
        pool = DescriptorPool()
        files = reflect(file_containing_symbol=name).file_descriptor_response.file_descriptor_proto
        for file in reversed(files):  # dependencies first
            pool.Add(FileDescriptorProto.FromString(file))
        assert pool.FindServiceByName(name).methods


@pytest.mark.parametrize("module", [kv_pb2, page_pb2, peer_pb2])
def test_every_proto_file_names_the_go_package_of_the_manual(module):
    (path,) = re.findall(r"`(\w+/[\w/]+)`", section("Generating code for Go"))
    assert module.DESCRIPTOR.GetOptions().go_package == path


def documented_bytes(message: str) -> int:
    """Return the default limit of a "request" or a "response" in the manual's table."""
    limits = re.findall(r"(?m)^\|.*?(\d+) MiB (?:by default|\|)", section("Message size limits"))
    return int(dict(zip(("request", "response"), limits, strict=True))[message]) << 20


def put_of_size(size: int) -> kv_pb2.PutRequest:
    request = kv_pb2.PutRequest(key=b"k", value=bytes(size))
    request.value = bytes(2 * size - request.ByteSize())
    assert request.ByteSize() == size
    return request


def test_a_request_above_the_documented_limit_is_refused_by_grpc(channel):
    limit = documented_bytes("request")
    assert call(channel, "KV/Put", put_of_size(limit)).failure is not None, "the node has read it"
    refusal = call(channel, "KV/Put", put_of_size(limit + 1))
    assert (refusal.code, refusal.failure) == (grpc.StatusCode.RESOURCE_EXHAUSTED, None)


def test_a_value_above_value_bytes_is_an_invalid_argument(channel):
    limit = Limits().value_bytes
    assert call(channel, "KV/Put", kv_pb2.PutRequest(key=b"k", value=bytes(limit))).acked_by
    refusal = call(channel, "KV/Put", kv_pb2.PutRequest(key=b"k", value=bytes(limit + 1)))
    assert refusal.code == grpc.StatusCode.INVALID_ARGUMENT


def test_the_documented_response_limit_is_that_of_the_nodes():
    assert documented_bytes("response") == MESSAGE_BYTES_MAX
    assert f"`{MESSAGE_BYTES_MAX}`" in MANUAL
