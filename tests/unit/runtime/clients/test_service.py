"""Pipelines over real streams: every operation is answered, or its stream ends."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import grpc
import pytest

from kvnode.core.messages.events import (
    ClientOps,
    Detail,
    ErrorCode,
    Failure,
    GetResult,
    Outcome,
    SessionId,
    SiblingReport,
)
from kvnode.runtime.clients.pipeline import ClientStream, payload
from kvnode.runtime.pump import wall_ms
from kvnode.runtime.topology_codec import encode_topology
from kvproto import kv_pb2
from tests.unit.runtime.builders import ALONE, Site, auto_sync, turns
from tests.unit.runtime.clients.builders import Unary, asked, frame, next_response


def stream_of(site: Site) -> ClientStream:
    (stream,) = site.clients._sessions.values()
    assert isinstance(stream, ClientStream)
    return stream


async def test_reads_and_writes_of_a_frame_are_answered() -> None:
    async with Site(ALONE) as site:
        auto_sync(site)
        talk = site.open("KV/Pipeline")
        written = await asked(talk, frame(puts=2))
        assert list(written.puts.id) == [101, 102]
        answer = await asked(talk, frame(gets=3))
        assert list(answer.gets.value) == [b"v", b"v", b""]
        assert list(answer.gets.found) == [1, 1, 0]
        assert answer.hlc >> 16 >= wall_ms() - 10_000
        assert site.clients.operations == 5
        while not site.clients.is_idle:
            await turns()


async def test_frame_for_another_cluster_is_rejected_and_not_applied() -> None:
    async with Site(ALONE) as site:
        auto_sync(site)
        request = frame(puts=1)
        request.cluster_id = ALONE.cluster_id
        assert (await asked(site.open("KV/Pipeline"), request)).puts.id
        request.cluster_id = b"another cluster!"
        talk = site.open("KV/Pipeline")
        await talk.send(request)
        code, text = await talk.end()
        assert code is grpc.StatusCode.PERMISSION_DENIED
        assert text == f"this node belongs to another cluster ({ALONE.name})"
        assert site.clients.operations == 1


async def test_invalid_operation_fails_without_affecting_the_rest_of_its_frame() -> None:
    async with Site(ALONE) as site:
        request = frame(gets=2)
        request.gets.key[0] = b""
        talk = site.open("KV/Pipeline")
        first = await asked(talk, request)
        second = first if first.HasField("gets") else await next_response(talk)
        assert [failure.id for failure in first.failures] == [1]
        assert list(second.gets.id) == [2]
        assert stream_of(site).outstanding == 0


@pytest.mark.parametrize("second", [(b"p" * 16, True), (b"q" * 16, False)], ids=["part", "pair"])
async def test_stream_that_changes_its_pair_or_role_is_ended_without_crashing_the_node(
    second: tuple[bytes, bool],
) -> None:
    """As its own bulk stream, it would pass a large response to itself forever."""
    async with Site(ALONE, bulk_bytes=1_024) as site:
        auto_sync(site)
        talk = site.open("KV/Pipeline")
        await asked(talk, frame(puts=1, value=bytes(2_000)))
        request = frame(gets=1)
        request.pair = b"p" * 16
        for _ in range(2):  # repeating the same pair is allowed
            assert (await asked(talk, request)).gets.id
        request.pair, request.bulk = second
        await talk.send(request)
        code, text = await talk.end()
        assert code is grpc.StatusCode.INVALID_ARGUMENT
        assert text == (
            "a stream cannot change its pair id, or whether it is the pair's stream for large "
            "responses: open a new stream"
        )
        assert site.clients._pairs.streams == {}
        assert not site.pump.failed.done()


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"\xff\xff", "not a kvnode.v1.PipelineRequest"),
        (b"", r"unsupported frame format 0; this node supports format 1"),
        (kv_pb2.PipelineRequest(format=1, gets=kv_pb2.Gets(id=[1])), "column key has 0 entries"),
    ],
    ids=["garbage", "format", "columns"],
)
async def test_malformed_frame_ends_only_its_own_stream(data: Any, text: str) -> None:
    async with Site(ALONE) as site:
        talk, other = site.open("KV/Pipeline"), site.open("KV/Pipeline")
        await talk.send(data)
        code, why = await talk.end()
        assert code is grpc.StatusCode.INVALID_ARGUMENT
        assert text in why
        assert list((await asked(other, frame(gets=1))).gets.id) == [1]


async def test_overlong_keyspace_name_is_not_repeated_in_every_failure() -> None:
    """Otherwise a 23 KB request causes a 51 MB response, which exceeds the message limit."""
    async with Site(ALONE) as site:
        request = frame(gets=1_024)
        request.keyspaces.append("\0" * 12_600)
        answer = await asked(site.open("KV/Pipeline"), request)
        assert len(answer.failures) == 1_024
        assert {failure.code for failure in answer.failures} == {kv_pb2.UNKNOWN_KEYSPACE}
        assert answer.ByteSize() < 256 << 10


async def test_a_client_of_an_older_epoch_is_sent_the_topology_once() -> None:
    async with Site(ALONE) as site:
        talk = site.open("KV/Pipeline")
        first = await asked(talk, frame(gets=1, epoch=0))
        assert first.topology == encode_topology(ALONE)
        assert not (await asked(talk, frame(gets=1))).HasField("topology")


async def test_empty_frame_with_an_old_epoch_gets_the_topology_immediately() -> None:
    async with Site(ALONE) as site:
        reported = await asked(site.open("KV/Pipeline"), frame(epoch=0))
        assert reported.topology == encode_topology(ALONE)


async def test_failures_under_a_newer_epoch_are_retryable_and_trigger_a_topology_request() -> None:
    asked_for: list[str] = []
    async with Site(ALONE) as site:
        site.clients._request_topology = lambda: asked_for.append("news")
        auto_sync(site)
        talk = site.open("KV/Pipeline")
        for _ in range(2):
            request = frame(gets=1, puts=1, epoch=2)
            request.keyspaces.extend(["made since"])
            answer = await asked(talk, request)
            assert {one.code for one in answer.failures} == {kv_pb2.UNAVAILABLE}
            assert (
                "this node has not received topology version (epoch) 2 yet: "
                in answer.failures[0].message
            )
        assert (await asked(talk, frame(puts=1, epoch=2))).puts.id == [101]
        assert asked_for == ["news"]


async def test_client_that_closes_its_side_still_gets_its_responses() -> None:
    async with Site(ALONE) as site:
        talk = site.open("KV/Pipeline")
        await talk.send(frame(puts=1))
        await talk.call.done_writing()
        while site.engine.written < 2:
            await turns()
        site.sync()
        assert list((await next_response(talk)).puts.id) == [101]
        assert (await talk.end())[0] is grpc.StatusCode.OK
        assert site.clients._sessions == {}


async def test_operations_beyond_the_per_client_limit_are_rejected() -> None:
    async with Site(ALONE, operations_per_client=4) as site:
        talk = site.open("KV/Pipeline")
        await talk.send(frame(puts=4))
        answer = await asked(talk, frame(gets=2, puts=2))
        assert sorted(failure.id for failure in answer.failures) == [1, 2, 101, 102]
        for failure in answer.failures:
            assert failure.code == kv_pb2.OVERLOADED
            assert failure.retry_after_ms > 0
            assert failure.message == "this client has more than 4 operations in flight"
        outcomes = {failure.id: failure.outcome for failure in answer.failures}
        assert outcomes[1] == kv_pb2.OUTCOME_NONE
        assert outcomes[101] == kv_pb2.NOT_APPLIED
        auto_sync(site)
        assert sorted((await next_response(talk)).puts.id) == [101, 102, 103, 104]
        assert list((await asked(talk, frame(puts=1))).puts.id) == [101]


async def test_bytes_beyond_the_per_client_limit_are_rejected() -> None:
    async with Site(ALONE, client_bytes=1 << 20) as site:
        talk = site.open("KV/Pipeline")
        large = bytes(600_000)
        await talk.send(frame(puts=1, value=large))
        answer = await asked(talk, frame(puts=1, value=large))
        assert [failure.code for failure in answer.failures] == [kv_pb2.OVERLOADED]
        assert answer.failures[0].message == ("this client has more than 1,048,576 bytes in flight")
        auto_sync(site)
        assert list((await next_response(talk)).puts.id) == [101]
        assert list((await asked(talk, frame(puts=1, value=large))).puts.id) == [101]


async def test_bytes_beyond_the_limit_for_all_clients_are_rejected() -> None:
    async with Site(ALONE, clients_bytes=1 << 20) as site:
        large = bytes(400_000)
        first, second = site.open("KV/Pipeline"), site.open("KV/Pipeline")
        await first.send(frame(puts=1, value=large))
        while not site.clients.operations:
            await turns()
        (failure,) = (await asked(second, frame(puts=1, value=large))).failures
        assert (failure.code, failure.outcome) == (kv_pb2.OVERLOADED, kv_pb2.NOT_APPLIED)
        assert failure.message == "clients have nearly 1,048,576 bytes in flight at this node"
        request = kv_pb2.PutRequest(key=b"k", value=large)
        status, reported = await Unary(site).refused("Put", request)
        assert status is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert (reported.code, reported.message) == (failure.code, failure.message)
        auto_sync(site)
        assert list((await next_response(first)).puts.id) == [101]
        assert list((await asked(second, frame(puts=1, value=large))).puts.id) == [101]
        assert (await Unary(site).call("Put", request)).acked_by
        assert site.clients._requests.free == 1 << 20


async def test_the_answer_of_a_unary_call_counts_until_it_is_read() -> None:
    async with Site(ALONE, clients_bytes=1 << 20) as site:
        auto_sync(site)
        unary, answers = Unary(site), site.clients._answers
        await unary.call("Put", kv_pb2.PutRequest(key=b"k", value=bytes(400_000)))
        answers.take(400_000)  # other clients' unread responses
        status, failure = await unary.refused("Get", kv_pb2.GetRequest(key=b"k"))
        assert status is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert failure.message == "too many responses are waiting to be read by clients"
        answers.give_back(400_000)
        assert (await unary.call("Get", kv_pb2.GetRequest(key=b"k"))).found
        while answers.free < 1 << 20:
            await turns()


async def test_stream_beyond_the_limit_is_rejected() -> None:
    async with Site(ALONE, client_streams=1) as site:
        first = site.open("KV/Pipeline")
        await asked(first, frame(gets=1))
        code, text = await site.open("KV/Pipeline").end()
        assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert text == "this node serves at most 1 streams"
        await first.call.done_writing()
        await first.end()
        third = site.open("KV/Pipeline")
        assert list((await asked(third, frame(gets=1))).gets.id) == [1]


async def test_client_that_does_not_read_loses_its_stream_without_affecting_others() -> None:
    async with Site(ALONE, outbox_bytes=1 << 20) as site:
        slow = site.open("KV/Pipeline")
        await slow.send(frame(gets=1))
        while not site.clients._sessions:
            await turns()
        stream = stream_of(site)
        result = GetResult(1, bytes(256 << 10), b"", 0, 0, None)
        while not stream.is_too_slow:
            stream.push([result] * 100)
            await turns()
        other = site.open("KV/Pipeline")
        assert list((await asked(other, frame(gets=1))).gets.id) == [1]
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            while await slow.receive():
                pass  # the client finally reads
        assert failed.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert "this client reads too slowly" in (failed.value.details() or "")


async def test_a_client_that_is_gone_leaves_nothing_behind() -> None:
    async with Site(ALONE) as site:
        talk = site.open("KV/Pipeline")
        await talk.send(frame(puts=1))
        while site.engine.written < 2:
            await turns()
        talk.call.cancel()
        while site.clients._sessions:
            await turns()
        site.sync()
        await turns()
        assert site.clients.is_idle
        assert not site.pump.failed.done()


async def test_draining_node_notifies_clients_and_rejects_new_operations() -> None:
    async with Site(ALONE) as site:
        talk = site.open("KV/Pipeline")
        await talk.send(frame(puts=1))
        while site.engine.written < 2:
            await turns()
        site.clients.drain()
        assert (await next_response(talk)).draining
        refused = await asked(talk, frame(gets=1))
        assert refused.failures[0].message == "this node is stopping"
        assert refused.failures[0].code == kv_pb2.UNAVAILABLE
        assert not site.clients.is_idle
        site.sync()
        assert list((await next_response(talk)).puts.id) == [101]
        while not site.clients.is_idle:
            await turns()


async def test_no_frame_is_processed_after_end_streams() -> None:
    async with Site(ALONE) as site:
        talk = site.open("KV/Pipeline")
        await asked(talk, frame(gets=1))
        taken: list[ClientOps] = []
        site.clients.gate._submit = taken.append
        site.clients.end_streams()
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await talk.send(frame(gets=1))
        await talk.end()
        assert taken == []


async def test_bug_in_frame_handling_stops_the_node() -> None:
    async with Site(ALONE) as site:
        site.clients.validator.build_get = None  # type: ignore[method-assign, assignment]
        await site.open("KV/Pipeline").send(frame(gets=1))
        with pytest.raises(TypeError):
            await site.pump.failed


def test_payload_size_includes_failure_messages() -> None:
    failure = Failure(1, ErrorCode.UNAVAILABLE, Outcome.NONE, "why " * 100, 0, ())
    assert payload([failure]) > 400


def test_payload_size_includes_read_details() -> None:
    sibling = SiblingReport(1, 1, 1, bytes(5_000), False, 0, False, b"")
    story = Detail((sibling, sibling), (), "", (), (), False, False)
    plain = GetResult(1, b"v" * 100, b"c" * 50, 0, 0, None)
    assert 150 < payload([plain]) < 300
    assert payload([plain._replace(detail=story)]) > 10_000


async def test_answers_to_a_session_that_is_gone_are_dropped() -> None:
    async with Site(ALONE) as site:
        site.clients._push(SessionId(99), [GetResult(1, b"", b"", 0, 0, None)])
        assert site.clients.is_idle


async def test_frame_that_arrived_during_a_process_pause_is_dropped_with_its_stream() -> None:
    async with Site(ALONE) as site:
        site.clients._check_pause = site.clients.end_streams
        talk = site.open("KV/Pipeline")
        await talk.send(frame(puts=1))
        await talk.end()
        assert site.clients.operations == 0
