"""A caller's trace goes through the nodes that his operation needs, by either way in."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

import kvclient
from kvclient._base import tracing
from kvclient._routing import operation
from kvproto import kv_pb2
from kvproto.formats.token import partition_of, token
from kvproto.formats.traces import Trace, of_header
from tests.support.fakes.spans import Spans
from tests.unit.lifecycle.builders import Cluster, Node
from tests.unit.runtime.builders import turns

HEADER = "00-000102030405060708090a0b0c0d0e0f-0001020304050607-01"


async def put_by_hand(node: Node, _: pytest.MonkeyPatch) -> None:
    async with grpc.aio.insecure_channel(node.address) as channel:
        put = channel.unary_unary("/kvnode.v1.KV/Put")
        request = kv_pb2.PutRequest(key=b"k", value=b"v", w=3).SerializeToString()
        await put(request, metadata=[("traceparent", HEADER)], timeout=10)


async def put_by_client(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operation, "current", lambda: of_header(HEADER))
    monkeypatch.setitem(sys.modules, "opentelemetry.trace", kvclient)
    async with kvclient.AsyncClient(node.address) as db:
        await db.put("k", b"v", w=3)


def key_with_first_replica(node: Node) -> bytes:
    """Return a key whose increments this node coordinates itself, without forwarding them."""
    core = node.server.node
    for key in (b"%d" % number for number in range(1_000)):
        partition = partition_of(token("default", key), core.topology.partition_bits)
        if core.topology.current_replicas(partition, 1)[0] == core.number:
            return key
    raise AssertionError("the node is the first replica of no key")


async def increment_by_hand(node: Node, _: pytest.MonkeyPatch) -> None:
    async with grpc.aio.insecure_channel(node.address) as channel:
        increment = channel.unary_unary("/kvnode.v1.KV/Increment")
        request = kv_pb2.IncrementRequest(key=key_with_first_replica(node), w=3).SerializeToString()
        await increment(request, metadata=[("traceparent", HEADER)], timeout=10)


async def list_by_hand(node: Node, _: pytest.MonkeyPatch) -> None:
    async with grpc.aio.insecure_channel(node.address) as channel:
        page = channel.unary_unary("/kvnode.v1.KV/List")
        await page(b"", metadata=[("traceparent", HEADER)], timeout=10)


async def list_by_client(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracing, "current", lambda: of_header(HEADER))
    async with kvclient.AsyncClient(node.address) as db:
        rows = db.keys()
        assert [key async for key in rows] == []


@pytest.mark.slow
@pytest.mark.parametrize("list_", [list_by_hand, list_by_client])
async def test_a_page_of_a_listing_is_a_step_of_its_callers_trace(
    list_: Callable, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, 1).linked() as (node,):
        spans = node.server._pump.tracing.begin_span = Spans()
        async with asyncio.timeout(10):
            await list_(node, monkeypatch)
        # A page ends on a time limit, so a slow machine needs several.
        assert set(spans.ended) == {("list", of_header(HEADER), "")}


@pytest.mark.slow
@pytest.mark.parametrize("put", [put_by_hand, put_by_client, increment_by_hand])
async def test_each_owner_tells_of_its_part_within_the_callers_trace(
    put: Callable, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, 3).linked() as nodes:
        spans = Spans()
        for node in nodes:
            node.server._pump.tracing.begin_span = spans
        async with asyncio.timeout(10):
            await put(nodes[0], monkeypatch)
            while len(spans.ended) < 3:
                await turns()
        caller = of_header(HEADER)
        assert isinstance(caller, Trace)
        within = caller._replace(parent_id=b"put-----")
        assert sorted(spans.ended) == [
            ("put", caller, ""),
            ("replica put", within, ""),
            ("replica put", within, ""),
        ]
        assert all(not node.server._pump.tracing.open for node in nodes)
