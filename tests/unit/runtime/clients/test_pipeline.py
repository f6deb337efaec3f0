"""Pipelines under load: who waits is told, who comes too much is refused, bulk goes apart."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Sequence
from typing import Any

import grpc
import pytest

from kvnode.core.messages import (
    Detail,
    ErrorCode,
    Failure,
    GetResult,
    Result,
    SessionId,
    SiblingReport,
)
from kvnode.core.settings import Limits
from kvnode.core.versions.resolve import Confidence
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.clients.pipeline import ClientStream
from kvnode.runtime.memory_budget import MemoryBudget
from kvnode.runtime.pump import now_us
from kvproto import kv_pb2
from tests.unit.runtime.builders import Site, Talk, run, turns
from tests.unit.runtime.clients.test_service import ALONE, asked, auto_sync, frame, heard

LARGE = bytes(100_000)


def paired(request: Any, pair: bytes, *, bulk: bool = False) -> Any:
    request.pair, request.bulk = pair, bulk
    return request


def test_what_fits_neither_the_running_set_nor_the_queue_is_refused_at_once() -> None:
    async def test() -> None:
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
                done += (await heard(talk)).puts.id
            assert done == [101, 102, 103]
            assert site.clients.gate.refused == 2

    run(test)


def test_a_frame_for_which_there_is_no_room_at_all_is_refused_by_its_ids() -> None:
    async def test() -> None:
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

    run(test)


def test_a_unary_call_beyond_the_bounds_is_refused_and_one_within_waits_its_turn() -> None:
    async def test() -> None:
        async with Site(ALONE, operations_running=1, operations_waiting=0) as site:
            talk = site.open("KV/Pipeline")
            await talk.say(frame(puts=1))
            while site.engine.written < 2:
                await turns()
            get: Any = site.channel().unary_unary("/kvnode.v1.KV/Get")
            with pytest.raises(grpc.aio.AioRpcError) as failed:
                await get(kv_pb2.GetRequest(key=b"k").SerializeToString())
            assert failed.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            site.sync()
            while not (await heard(talk)).puts.id:
                pass
            assert await get(kv_pb2.GetRequest(key=b"k0").SerializeToString())

    run(test)


def test_who_waits_for_an_answer_hears_that_the_node_lives_and_then_no_more() -> None:
    async def test() -> None:
        async with Site(ALONE, client_beat_ms=5) as site:
            talk = site.open("KV/Pipeline")
            await talk.say(frame(puts=1))
            for _ in range(3):
                beat = await heard(talk)
                assert not beat.puts.id
                assert beat.hlc
            site.sync()
            while not (await heard(talk)).puts.id:
                pass
            while site.clients._beat is not None:
                await turns()
            while not site.clients.is_idle:  # what was heard may still be in the sender's hands
                await turns()

    run(test)


def test_what_a_frame_waited_on_the_way_is_taken_off_its_time_outs() -> None:
    async def test() -> None:
        async with Site(ALONE) as site:
            auto_sync(site)
            talk = site.open("KV/Pipeline")

            async def sent(ago_ms: int, *timeouts_ms: int) -> Any:
                request = frame(gets=len(timeouts_ms))
                request.sent_ms = 10_000_000 + now_us() // 1_000 - ago_ms
                request.gets.timeout_ms[:] = timeouts_ms
                return await asked(talk, request)

            assert (await sent(5_000, 100)).gets.id, "clocks with origins of their own"
            late = await sent(8_000, 2_000, 60_000)
            while not late.gets.id:
                late.MergeFrom(await heard(talk))
            assert list(late.gets.id) == [2], "late, and with time left"
            (failure,) = late.failures
            assert failure.code == kv_pb2.TIMEOUT
            assert failure.message == "the deadline passed before the operation started"
            assert (await asked(talk, frame(gets=1))).gets.id, "a sender that does not tell"

    run(test)


def test_a_clock_that_stood_still_is_taken_for_a_delay_for_two_seconds_at_most() -> None:
    """A client whose machine had been paused for 10 s could do nothing for a minute."""

    async def test() -> None:
        stream = End().stream
        assert [stream.delay_ms(at, 500 + at) for at in (1, 2, 40_000)] == [0, 0, 0]
        slept_ms = 10_000
        late = [stream.delay_ms(at - slept_ms, 500 + at) for at in range(50_000, 53_000, 100)]
        assert late == [slept_ms] * 11 + [0] * 19

    run(test)


async def large_answer(site: Site, talk: Talk) -> Any:
    auto_sync(site)
    await asked(talk, frame(puts=1, value=LARGE))
    return await asked(talk, frame(gets=1))


def test_a_large_answer_leaves_where_it_was_asked_for_want_of_a_bulk_stream_and_says_so() -> None:
    async def test() -> None:
        async with Site(ALONE) as site:
            answer = await large_answer(site, site.open("KV/Pipeline"))
            assert list(answer.gets.value) == [LARGE]
            assert answer.wants_bulk

    run(test)


def test_a_large_answer_leaves_on_the_bulk_stream_of_its_pair() -> None:
    async def test() -> None:
        async with Site(ALONE) as site:
            auto_sync(site)
            small, bulk, stranger = (site.open("KV/Pipeline") for _ in range(3))
            pair = os.urandom(16)
            await asked(stranger, paired(frame(gets=1), os.urandom(16), bulk=True))
            await asked(bulk, paired(frame(puts=1, value=LARGE), pair, bulk=True))
            await small.say(paired(frame(gets=2), pair))
            assert list((await heard(bulk)).gets.value) == [LARGE]
            answer = await heard(small)
            assert list(answer.gets.id) == [2]
            assert not answer.wants_bulk
            while not site.clients.is_idle:  # what was heard may still be in the sender's hands
                await turns()

    run(test)


def test_a_bulk_stream_that_ended_is_used_no_more() -> None:
    async def test() -> None:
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

    run(test)


async def two_streams(site: Site) -> tuple[Talk, Talk, bytes]:
    """Open a pair; return the small one, the one for large answers, and its name."""
    small, bulk, pair = site.open("KV/Pipeline"), site.open("KV/Pipeline"), os.urandom(16)
    await asked(bulk, paired(frame(gets=1), pair, bulk=True))
    await asked(small, paired(frame(gets=1), pair))
    return small, bulk, pair


def test_who_says_his_last_word_before_a_large_answer_left_on_bulk_hears_the_end() -> None:
    async def test() -> None:
        async with Site(ALONE) as site:
            small, bulk, pair = await two_streams(site)
            stream = site.clients._pairs.streams[pair][False]
            stream.owe(1)
            await small.call.done_writing()
            while stream.outgoing._progress is None:
                await turns()
            stream.beat()  # As on a slow machine.
            await turns()
            stream.push([large(7)])
            assert (await small.end())[0] is grpc.StatusCode.OK
            assert list((await heard(bulk)).gets.id) == [7]

    run(test)


def test_a_bulk_stream_that_ends_with_answers_unsaid_takes_the_small_one_along() -> None:
    async def test() -> None:
        async with Site(ALONE, flush_after_ms=100) as site:
            small, _, pair = await two_streams(site)
            waiting = site.clients._pairs.streams[pair][True]
            waiting.owe(10)
            waiting.push([large(7)])
            waiting.end()
            await small.end()
            assert site.clients._pairs.streams == {}

    run(test)


class End:
    """A client's stream from which nothing is read until `read`."""

    def __init__(
        self,
        *,
        requests: MemoryBudget | None = None,
        answers: MemoryBudget | None = None,
        **limits: Any,
    ) -> None:
        self.heard: list[Result] = []
        self.frames = 0
        self.stream = ClientStream(
            SessionId(1),
            self._encode,
            Limits(**limits),
            waiting=lambda _: 0,
            asked=requests or MemoryBudget(math.inf),
            answers=answers or MemoryBudget(math.inf),
            latencies=Latencies(),
        )

    async def read(self) -> None:
        reading = asyncio.create_task(self.stream.outgoing.run(self._write))
        await turns()
        reading.cancel()

    def _encode(self, _: ClientStream, results: Sequence[Result]) -> bytes:
        self.heard += results
        return b""

    async def _write(self, _: bytes) -> None:
        self.frames += 1


def large(number: int) -> GetResult:
    return GetResult(number, LARGE, b"", 0, 0, None)


def test_an_answer_is_large_by_all_that_it_tells() -> None:
    async def test() -> None:
        small, bulk = End(), End()
        small.stream.bulk = bulk.stream
        one = SiblingReport(1, 1, 1, LARGE, False, 0, False, b"")
        story = Detail((one, one._replace(value=b"v", won=True)), (), "", (), (), False, False)
        found = GetResult(1, b"v", b"", 0, Confidence.SIBLINGS, story)
        small.stream.owe(2)
        small.stream.push([found, found._replace(id=2, detail=None)])
        await small.read()
        await bulk.read()
        assert ([each.id for each in small.heard], bulk.heard) == ([2], [found])

    run(test)


@pytest.mark.parametrize("has_bulk", [True, False], ids=["bulk", "alone"])
def test_a_value_that_finds_no_room_is_refused_and_the_stream_lives(has_bulk: bool) -> None:
    """Who read as fast as his link allowed lost his streams, at one node after another."""

    async def test() -> None:
        small, bulk = End(outbox_bytes=1 << 20), End(outbox_bytes=1 << 20)
        small.stream.bulk = bulk.stream if has_bulk else None
        small.stream.owe(20)
        for number in range(20):
            small.stream.push([large(number)])
        await small.read()
        refused = [one for one in small.heard if isinstance(one, Failure)]
        assert [one.id for one in refused] == list(range(7, 20))
        assert {one.code for one in refused} == {ErrorCode.OVERLOADED}
        assert all(one.retry_after_ms > 0 for one in refused)
        await bulk.read()
        assert len(small.heard) + len(bulk.heard) == 20
        small.stream.push([large(20)])
        await (bulk if has_bulk else small).read()
        assert (bulk if has_bulk else small).heard[-1] == large(20)
        assert not small.stream.is_too_slow

    run(test)


def test_clients_that_read_nothing_share_a_bound_and_shut_nobody_out() -> None:
    """Forty that asked for 46 MiB each took a node 1.6 GiB: each had a bound, all had none."""

    async def test() -> None:
        room = 100 * len(LARGE)
        answers = MemoryBudget(room)
        ends = [End(answers=answers) for _ in range(40)]
        for end in ends:
            end.stream.owe(50)
            end.stream.push([large(number) for number in range(50)])
        assert answers.free > -len(ends) * 2 * len(LARGE), "one each beside what they share"
        reader = End(answers=answers)
        reader.stream.owe(1)
        reader.stream.push([large(1)])
        await reader.read()
        assert reader.heard == [large(1)]
        for end in ends:
            end.stream.end()
        assert answers.free == room

    run(test)


def test_what_was_refused_takes_no_room_from_others_while_its_refusals_wait() -> None:
    """Who sent on, and read nothing, had all other clients refused."""

    async def test() -> None:
        requests = MemoryBudget(100)
        end = End(requests=requests)
        end.stream.owe(10, 40)
        end.stream.hold(40)
        for _ in range(5):
            end.stream.owe(10, 40)
        assert requests.free == 60
        end.stream.push([large(number) for number in range(60)])
        await end.read()
        assert requests.free == 100

    run(test)


def test_while_a_large_answer_is_on_its_way_the_small_stream_says_that_the_node_lives() -> None:
    async def test() -> None:
        small, bulk = End(), End()
        small.stream.bulk = bulk.stream
        small.stream.owe(1)
        small.stream.push([large(1)])
        for beats in (1, 2, 3):
            while small.frames < beats:
                assert small.stream.beat()
                await small.read()
        await bulk.read()
        assert not small.stream.beat()

    run(test)


def test_a_request_whose_answer_leaves_on_bulk_is_in_flight_no_more_with_its_bytes() -> None:
    async def test() -> None:
        small, bulk = End(), End()
        small.stream.bulk = bulk.stream
        small.stream.owe(2, size=1_000)
        small.stream.push([large(1)])
        assert (small.stream.owed, small.stream.owed_bytes) == (1, 500)
        small.stream.push([large(2)])
        assert (small.stream.owed, small.stream.owed_bytes) == (0, 0)

    run(test)


def test_a_pair_of_a_wrong_length_ends_its_stream() -> None:
    async def test() -> None:
        async with Site(ALONE) as site:
            talk = site.open("KV/Pipeline")
            await talk.say(paired(frame(gets=1), b"short"))
            code, text = await talk.end()
            assert code is grpc.StatusCode.INVALID_ARGUMENT
            assert text == "pair has 5 bytes; it must have 16"

    run(test)
