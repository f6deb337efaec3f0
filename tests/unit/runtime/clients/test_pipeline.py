"""Client streams under load: heartbeats, overload, memory limits and the bulk stream."""

from __future__ import annotations

import os
from typing import Any

import grpc
import pytest

from kvnode.core.messages.events import (
    Detail,
    ErrorCode,
    Failure,
    GetResult,
    SiblingReport,
)
from kvnode.core.versions.resolve import Confidence
from kvnode.runtime.memory_budget import MemoryBudget
from kvnode.runtime.pump import now_us
from kvproto import kv_pb2
from tests.unit.runtime.builders import ALONE, Site, Talk, auto_sync, turns
from tests.unit.runtime.clients.builders import UnreadStream, asked, frame, next_response

LARGE = bytes(100_000)


def paired(request: Any, pair: bytes, *, bulk: bool = False) -> Any:
    request.pair, request.bulk = pair, bulk
    return request


async def test_operations_beyond_the_running_and_queue_limits_are_rejected_immediately() -> None:
    async with Site(ALONE, operations_running=2, operations_waiting=1) as site:
        talk = site.open("KV/Pipeline")
        answer = await asked(talk, frame(puts=5))
        assert [failure.id for failure in answer.failures] == [104, 105]
        for failure in answer.failures:
            assert (failure.code, failure.outcome) == (kv_pb2.OVERLOADED, kv_pb2.NOT_APPLIED)
            assert failure.retry_after_ms > 0
        assert answer.waiting == 1
        auto_sync(site)
        done: list[int] = []
        while len(done) < 3:
            done += (await next_response(talk)).puts.id
        assert done == [101, 102, 103]
        assert site.clients.gate.refused == 2


async def test_frame_is_rejected_undecoded_when_the_queue_is_full() -> None:
    async with Site(ALONE, operations_running=1, operations_waiting=2) as site:
        talk = site.open("KV/Pipeline")
        await asked(talk, frame(puts=3))
        request = frame(gets=1, puts=1)
        request.puts.write_id[0] = b"not read"
        answer = await asked(talk, request)
        outcomes = {failure.id: failure.outcome for failure in answer.failures}
        assert outcomes == {1: kv_pb2.OUTCOME_NONE, 101: kv_pb2.NOT_APPLIED}
        assert {failure.code for failure in answer.failures} == {kv_pb2.OVERLOADED}
        assert all("operations are queued" in failure.message for failure in answer.failures)


async def test_unary_call_is_rejected_while_the_node_is_at_its_limit() -> None:
    async with Site(ALONE, operations_running=1, operations_waiting=0) as site:
        talk = site.open("KV/Pipeline")
        await talk.send(frame(puts=1))
        while site.engine.written < 2:
            await turns()
        get: Any = site.channel().unary_unary("/kvnode.v1.KV/Get")
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await get(kv_pb2.GetRequest(key=b"k").SerializeToString())
        assert failed.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        site.sync()
        while not (await next_response(talk)).puts.id:
            pass
        assert await get(kv_pb2.GetRequest(key=b"k0").SerializeToString())


async def test_client_receives_heartbeats_only_while_it_waits_for_a_response() -> None:
    async with Site(ALONE, client_beat_ms=5) as site:
        talk = site.open("KV/Pipeline")
        await talk.send(frame(puts=1))
        for _ in range(3):
            beat = await next_response(talk)
            assert not beat.puts.id
            assert beat.hlc
        site.sync()
        while not (await next_response(talk)).puts.id:
            pass
        while site.clients._heartbeat_timer is not None:
            await turns()
        while not site.clients.is_idle:  # the node's write may not have returned yet
            await turns()


async def test_transit_delay_is_subtracted_from_the_timeouts_of_a_frame() -> None:
    async with Site(ALONE) as site:
        auto_sync(site)
        talk = site.open("KV/Pipeline")

        async def sent(ago_ms: int, *timeouts_ms: int) -> Any:
            request = frame(gets=len(timeouts_ms))
            request.sent_ms = 10_000_000 + now_us() // 1_000 - ago_ms
            request.gets.timeout_ms[:] = timeouts_ms
            return await asked(talk, request)

        assert (await sent(5_000, 100)).gets.id, "the two clocks have different origins"
        late = await sent(8_000, 2_000, 60_000)
        while not late.gets.id:
            late.MergeFrom(await next_response(talk))
        assert list(late.gets.id) == [2], "late, and with time left"
        (failure,) = late.failures
        assert failure.code == kv_pb2.TIMEOUT
        assert failure.message == "the deadline passed before the operation started"
        assert (await asked(talk, frame(gets=1))).gets.id, "a client that sends no time"


async def test_paused_client_clock_counts_as_transit_delay_for_at_most_two_seconds() -> None:
    """After a client's machine is paused, its clock stays behind, and its requests look late."""
    stream = UnreadStream().stream
    assert [stream.delay_ms(at, 500 + at) for at in (1, 2, 40_000)] == [0, 0, 0]
    slept_ms = 10_000
    late = [stream.delay_ms(at - slept_ms, 500 + at) for at in range(50_000, 53_000, 100)]
    assert late == [slept_ms] * 11 + [0] * 19


async def large_answer(site: Site, talk: Talk) -> Any:
    auto_sync(site)
    await asked(talk, frame(puts=1, value=LARGE))
    return await asked(talk, frame(gets=1))


async def test_large_response_without_a_bulk_stream_is_sent_with_a_request_to_open_one() -> None:
    async with Site(ALONE) as site:
        answer = await large_answer(site, site.open("KV/Pipeline"))
        assert list(answer.gets.value) == [LARGE]
        assert answer.wants_bulk


async def test_large_response_is_sent_on_the_paired_bulk_stream() -> None:
    async with Site(ALONE) as site:
        auto_sync(site)
        small, bulk, stranger = (site.open("KV/Pipeline") for _ in range(3))
        pair = os.urandom(16)
        await asked(stranger, paired(frame(gets=1), os.urandom(16), bulk=True))
        await asked(bulk, paired(frame(puts=1, value=LARGE), pair, bulk=True))
        await small.send(paired(frame(gets=2), pair))
        assert list((await next_response(bulk)).gets.value) == [LARGE]
        answer = await next_response(small)
        assert list(answer.gets.id) == [2]
        assert not answer.wants_bulk
        while not site.clients.is_idle:  # the node's write may not have returned yet
            await turns()


async def test_ended_bulk_stream_is_no_longer_used() -> None:
    async with Site(ALONE) as site:
        auto_sync(site)
        small, bulk = site.open("KV/Pipeline"), site.open("KV/Pipeline")
        pair = os.urandom(16)
        await asked(small, paired(frame(gets=1), pair))
        await asked(bulk, paired(frame(puts=1, value=LARGE), pair, bulk=True))
        await bulk.call.done_writing()
        await bulk.end()
        assert list((await asked(small, frame(gets=1))).gets.value) == [LARGE]
        await small.call.done_writing()
        await small.end()
        assert site.clients._pairs.streams == {}


async def two_streams(site: Site) -> tuple[Talk, Talk, bytes]:
    """Open a pair of streams, and return the main stream, the bulk stream and the pair's id."""
    small, bulk, pair = site.open("KV/Pipeline"), site.open("KV/Pipeline"), os.urandom(16)
    await asked(bulk, paired(frame(gets=1), pair, bulk=True))
    await asked(small, paired(frame(gets=1), pair))
    return small, bulk, pair


async def test_half_closed_stream_ends_once_its_last_response_has_moved_to_the_bulk_stream() -> (
    None
):
    async with Site(ALONE) as site:
        small, bulk, pair = await two_streams(site)
        stream = site.clients._pairs.streams[pair][False]
        stream.expect(1)
        await small.call.done_writing()
        while stream.outgoing._progress is None:
            await turns()
        stream.heartbeat()  # As on a slow machine.
        await turns()
        stream.push([large(7)])
        assert (await small.end())[0] is grpc.StatusCode.OK
        assert list((await next_response(bulk)).gets.id) == [7]


async def test_bulk_stream_that_ends_with_unsent_responses_ends_the_main_stream() -> None:
    async with Site(ALONE, flush_after_ms=100) as site:
        small, _, pair = await two_streams(site)
        waiting = site.clients._pairs.streams[pair][True]
        waiting.expect(10)
        waiting.push([large(7)])
        waiting.end()
        await small.end()
        assert site.clients._pairs.streams == {}


def large(number: int) -> GetResult:
    return GetResult(number, LARGE, b"", 0, 0, None)


async def test_siblings_count_towards_the_size_of_a_response() -> None:
    small, bulk = UnreadStream(), UnreadStream()
    small.stream.bulk = bulk.stream
    one = SiblingReport(1, 1, 1, LARGE, False, 0, False, b"")
    detail = Detail((one, one._replace(value=b"v", won=True)), (), "", (), (), False, False)
    found = GetResult(1, b"v", b"", 0, Confidence.SIBLINGS, detail)
    small.stream.expect(2)
    small.stream.push([found, found._replace(id=2, detail=None)])
    await small.read()
    await bulk.read()
    assert ([each.id for each in small.received], bulk.received) == ([2], [found])


@pytest.mark.parametrize("has_bulk", [True, False], ids=["bulk", "alone"])
async def test_read_that_does_not_fit_in_the_queue_is_rejected_and_the_stream_stays_open(
    has_bulk: bool,
) -> None:
    """A client that is limited only by its bandwidth must not be disconnected."""
    small, bulk = UnreadStream(outbox_bytes=1 << 20), UnreadStream(outbox_bytes=1 << 20)
    small.stream.bulk = bulk.stream if has_bulk else None
    small.stream.expect(20)
    for number in range(20):
        small.stream.push([large(number)])
    await small.read()
    refused = [one for one in small.received if isinstance(one, Failure)]
    assert [one.id for one in refused] == list(range(7, 20))
    assert {one.code for one in refused} == {ErrorCode.OVERLOADED}
    assert all(one.retry_after_ms > 0 for one in refused)
    await bulk.read()
    assert len(small.received) + len(bulk.received) == 20
    small.stream.push([large(20)])
    await (bulk if has_bulk else small).read()
    assert (bulk if has_bulk else small).received[-1] == large(20)
    assert not small.stream.is_too_slow


async def test_clients_that_do_not_read_share_a_budget_and_do_not_block_other_clients() -> None:
    """The limit per stream is not enough, because there may be many streams."""
    budget_bytes = 100 * len(LARGE)
    answers = MemoryBudget(budget_bytes)
    ends = [UnreadStream(answers=answers) for _ in range(40)]
    for end in ends:
        end.stream.expect(50)
        end.stream.push([large(number) for number in range(50)])
    assert answers.free > -len(ends) * 2 * len(LARGE), "at most one each beyond the budget"
    reader = UnreadStream(answers=answers)
    reader.stream.expect(1)
    reader.stream.push([large(1)])
    await reader.read()
    assert reader.received == [large(1)]
    for end in ends:
        end.stream.end()
    assert answers.free == budget_bytes


async def test_rejected_requests_do_not_count_against_the_request_budget() -> None:
    """Otherwise one client that never reads could get all other clients rejected."""
    requests = MemoryBudget(100)
    end = UnreadStream(requests=requests)
    end.stream.expect(10, 40)
    end.stream.hold(40)
    for _ in range(5):
        end.stream.expect(10, 40)
    assert requests.free == 60
    end.stream.push([large(number) for number in range(60)])
    await end.read()
    assert requests.free == 100


async def test_main_stream_sends_heartbeats_while_a_large_response_is_unsent() -> None:
    small, bulk = UnreadStream(), UnreadStream()
    small.stream.bulk = bulk.stream
    small.stream.expect(1)
    small.stream.push([large(1)])
    for beats in (1, 2, 3):
        while small.frames < beats:
            assert small.stream.heartbeat()
            await small.read()
    await bulk.read()
    assert not small.stream.heartbeat()


async def test_response_on_the_bulk_stream_releases_its_request_on_the_main_stream() -> None:
    small, bulk = UnreadStream(), UnreadStream()
    small.stream.bulk = bulk.stream
    small.stream.expect(2, size=1_000)
    small.stream.push([large(1)])
    assert (small.stream.outstanding, small.stream.outstanding_bytes) == (1, 500)
    small.stream.push([large(2)])
    assert (small.stream.outstanding, small.stream.outstanding_bytes) == (0, 0)


async def test_pair_id_of_the_wrong_length_ends_the_stream() -> None:
    async with Site(ALONE) as site:
        talk = site.open("KV/Pipeline")
        await talk.send(paired(frame(gets=1), b"short"))
        code, text = await talk.end()
        assert code is grpc.StatusCode.INVALID_ARGUMENT
        assert text == (
            "the id that pairs a client's two streams (for small and for large values) "
            "has 5 bytes; it must have 16"
        )
