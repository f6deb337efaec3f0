"""Unary calls over real connections: each is answered, or ends with its failure attached."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from kvnode.core.ring.topology import Keyspace, Resolve
from kvnode.core.versions.hlc import Timestamp
from kvnode.runtime.pump import wall_ms
from kvproto import kv_pb2
from tests.support.fakes.grpc_context import FakeContext
from tests.unit.core.builders import topology
from tests.unit.runtime.builders import ALONE, Site, auto_sync, turns
from tests.unit.runtime.clients.builders import Unary, asked, frame

ENTRY = kv_pb2.Entry(collection=b"room", key=b"k")


async def test_unary_calls_put_get_and_delete() -> None:
    async with Site(ALONE) as site:
        auto_sync(site)
        unary = Unary(site)
        put = await unary.call("Put", kv_pb2.PutRequest(key=b"k", value=b"v"))
        assert list(put.acked_by) == ["n1"]
        got = await unary.call("Get", kv_pb2.GetRequest(key=b"k"))
        assert (got.found, got.value, got.timestamp) == (True, b"v", put.timestamp)
        await unary.call("Delete", kv_pb2.DeleteRequest(key=b"k", context=got.context))
        assert not (await unary.call("Get", kv_pb2.GetRequest(key=b"k"))).found
        reported = await unary.call("Get", kv_pb2.GetRequest(key=b"k", explain=True))
        assert reported.detail.explain.replicas[0].node == "n1"
        assert site.clients._sessions == {}


async def test_ttl_starts_at_wall_time_even_if_the_hybrid_clock_is_ahead() -> None:
    async with Site(ALONE) as site:
        auto_sync(site)
        site.node.clock.observe(Timestamp(wall_ms() + 50_000 << 16), wall_ms())
        unary = Unary(site)
        await unary.call("Put", kv_pb2.PutRequest(key=b"k", value=b"v", ttl_ms=20_000))
        got = await unary.call("Get", kv_pb2.GetRequest(key=b"k", explain=True))
        assert got.timestamp >> 16 > wall_ms() + 20_000
        assert got.detail.siblings[0].expires_ms <= wall_ms() + 20_000


async def test_unary_get_returns_all_sibling_values_however_large() -> None:
    kept = Keyspace(name="default", n=1, r=1, w=1, resolve=Resolve.SIBLINGS)
    async with Site(topology(1, keyspaces=[kept]), explain_bytes=1 << 10) as site:
        auto_sync(site)
        unary = Unary(site)
        await unary.call("Put", kv_pb2.PutRequest(key=b"k", value=b"base"))
        seen = (await unary.call("Get", kv_pb2.GetRequest(key=b"k"))).context
        values = {b"x" * 1_000, b"y" * 1_000}
        for value in sorted(values):
            await unary.call("Put", kv_pb2.PutRequest(key=b"k", value=value, context=seen))
        got = await unary.call("Get", kv_pb2.GetRequest(key=b"k"))
        assert {one.value for one in got.detail.siblings} == values


@pytest.mark.parametrize(
    ("method", "request_", "code", "error"),
    [
        ("Get", kv_pb2.GetRequest(), "INVALID_ARGUMENT", kv_pb2.INVALID_REQUEST),
        ("Put", kv_pb2.PutRequest(key=b"k", w=9), "INVALID_ARGUMENT", kv_pb2.INVALID_REQUEST),
        (
            "Get",
            kv_pb2.GetRequest(key=b"k", entry=ENTRY),
            "INVALID_ARGUMENT",
            kv_pb2.INVALID_REQUEST,
        ),
        ("Put", kv_pb2.PutRequest(entry={"key": b"k"}), "INVALID_ARGUMENT", kv_pb2.INVALID_REQUEST),
        (
            "Delete",
            kv_pb2.DeleteRequest(key=b"k", keyspace="x"),
            "NOT_FOUND",
            kv_pb2.UNKNOWN_KEYSPACE,
        ),
    ],
    ids=["get", "put", "key and entry", "entry without collection", "delete"],
)
async def test_a_wrong_call_is_refused_with_the_failure_attached(
    method: str, request_: Any, code: str, error: int
) -> None:
    async with Site(ALONE) as site:
        status, failure = await Unary(site).refused(method, request_)
        assert status is grpc.StatusCode[code]
        assert failure.code == error
        wants = kv_pb2.OUTCOME_NONE if method == "Get" else kv_pb2.NOT_APPLIED
        assert failure.outcome == wants


async def test_garbage_is_an_invalid_argument() -> None:
    async with Site(ALONE) as site:
        with pytest.raises(grpc.aio.AioRpcError, match=r"not a kvnode\.v1\.GetRequest") as failed:
            await Unary(site).call("Get", b"\xff\xff")
        assert failed.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_full_disk_is_returned_as_resource_exhausted() -> None:
    async with Site(ALONE) as site:
        site.engine.faults.is_full = True
        status, failure = await Unary(site).refused("Put", kv_pb2.PutRequest(key=b"k"))
        assert status is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert failure.code == kv_pb2.STORAGE_FULL


async def test_blocked_node_rejects_streams_and_calls_with_the_reason() -> None:
    async with Site(ALONE) as site:
        site.pump.is_blocked = True
        why = (grpc.StatusCode.UNAVAILABLE, "this node cannot store writes at the moment")
        assert await site.open("KV/Pipeline").end() == why
        status, failure = await Unary(site).refused("Get", kv_pb2.GetRequest(key=b"k"))
        assert (status, failure.message) == why
        site.pump.is_blocked = False
        response = await asked(site.open("KV/Pipeline"), frame(gets=1))
        assert list(response.gets.id) == [1]


async def test_pending_calls_fail_when_the_node_becomes_blocked() -> None:
    async with Site(ALONE) as site:
        site.engine.faults.is_stalled = True
        put = asyncio.create_task(Unary(site).refused("Put", kv_pb2.PutRequest(key=b"k")))
        while site.pump._stalled is None:
            await turns()  # an earlier get would be answered
        get = asyncio.create_task(Unary(site).refused("Get", kv_pb2.GetRequest(key=b"k")))
        while len(site.clients._sessions) < 2:
            await turns()
        site.clients.turn_away()
        (_, of_put), (_, of_get) = await put, await get
        assert (of_put.code, of_put.outcome) == (kv_pb2.UNCERTAIN, kv_pb2.UNCERTAIN_OUTCOME)
        assert of_get.code == kv_pb2.UNAVAILABLE
        site.engine.faults.is_stalled = False


async def test_a_caller_that_gives_up_leaves_nothing_behind() -> None:
    async with Site(ALONE) as site:
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await Unary(site).call("Put", kv_pb2.PutRequest(key=b"k"), within_s=0.05)
        assert failed.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        while site.clients._sessions:
            await turns()
        site.sync()
        await turns()
        assert not site.pump.failed.done()


@pytest.mark.parametrize("left_s", [0.0, -1.0, 0.0009])
@pytest.mark.parametrize("method", ["Get", "Put", "Delete"])
async def test_a_call_that_comes_after_its_deadline_is_never_begun(
    method: str, left_s: float
) -> None:
    async with Site(ALONE) as site:
        with pytest.raises(grpc.aio.AbortError, match="the deadline has passed"):
            await site.clients._unary.methods()[method](b"", FakeContext(left_s))
        assert site.clients.operations == 0


async def test_a_stopping_node_refuses_unary_calls_too() -> None:
    async with Site(ALONE) as site:
        site.clients.drain()
        status, failure = await Unary(site).refused("Get", kv_pb2.GetRequest(key=b"k"))
        assert status is grpc.StatusCode.UNAVAILABLE
        assert failure.message == "this node is stopping"


async def test_unary_latencies_are_recorded_by_operation_and_outcome() -> None:
    async with Site(ALONE) as site:
        auto_sync(site)
        unary = Unary(site)
        await unary.call("Put", kv_pb2.PutRequest(key=b"k", value=b"v"))
        await unary.call("Get", kv_pb2.GetRequest(key=b"k"))
        await unary.refused("Get", kv_pb2.GetRequest())
        counts = {each[:2]: sum(each[2].counts) for each in site.clients.latencies}
        assert {each: count for each, count in counts.items() if count} == {
            ("put", "ok"): 1,
            ("get", "ok"): 1,
            ("get", "invalid_request"): 1,
        }


async def test_a_bug_in_a_unary_call_ends_the_node() -> None:
    async with Site(ALONE) as site:
        site.clients.validator.build_get = None  # type: ignore[method-assign, assignment]
        with pytest.raises(grpc.aio.AioRpcError):
            await Unary(site).call("Get", kv_pb2.GetRequest(key=b"k"))
        with pytest.raises(TypeError):
            await site.pump.failed
