"""Unary increments, tested directly and over gRPC."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from kvnode.core.messages import ClientWrite, ErrorCode, Failure, Outcome, PutResult, Result
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.writes.increment import Increment
from kvnode.runtime.access.principals import ANYBODY
from kvnode.runtime.clients.increments import IncrementCombiner
from kvnode.runtime.clients.requests import Caller
from kvproto import kv_pb2
from tests.unit.core.builders import WALL_MS, put, topology
from tests.unit.runtime.builders import Site, run, turns

ALONE = topology(1, keyspaces=[Keyspace(name="default", n=1, r=1, w=1)])


class FakeCore:
    """Records the writes that are submitted."""

    def __init__(self) -> None:
        self.sent: list[tuple[ClientWrite, asyncio.Future[list[Result]]]] = []
        self.failed: list[BaseException] = []
        clock = HybridClock(max_skew_ms=60_000)
        self.combiner = IncrementCombiner(self.submit, clock, lambda: WALL_MS, self.failed.append)

    def submit(self, writes: Any, *_: object) -> asyncio.Future[list[Result]]:
        results: asyncio.Future[list[Result]] = asyncio.get_running_loop().create_future()
        self.sent.append((writes[0], results))
        return results

    def add(self, by: int) -> asyncio.Future[Result]:
        write = put()._replace(operation=Increment(b"%d" % by))
        return self.combiner.add(write, Caller(ANYBODY, "me"))


def test_increments_that_arrive_during_a_write_are_combined() -> None:
    async def test() -> None:
        core = FakeCore()
        calls = [core.add(5)]
        await turns()
        calls += [core.add(1), core.add(2)]
        await turns()
        assert [request.operation.value for request, _ in core.sent] == [b"5"]
        core.sent[0][1].set_result([PutResult(1, b"", (1,), 0, 0, b"5")])
        await turns()
        assert [request.operation.value for request, _ in core.sent] == [b"5", b"8"]
        core.sent[1][1].set_result([PutResult(1, b"", (1,), 0, 0, b"8")])
        results: Any = await asyncio.gather(*calls)
        assert [each.number for each in results] == [b"5", b"8", b"8"]
        assert core.failed == []

    run(test)


@pytest.mark.parametrize(
    ("outcome", "next_total"), [(Outcome.UNCERTAIN, b"7"), (Outcome.NOT_APPLIED, b"2")]
)
def test_uncertain_increment_stays_in_the_total_and_a_rejected_one_does_not(
    outcome: Outcome, next_total: bytes
) -> None:
    async def test() -> None:
        core = FakeCore()
        first = core.add(5)
        await turns()
        failure = Failure(1, ErrorCode.UNAVAILABLE, outcome, "no", 0, ())
        core.sent[0][1].set_result([failure])
        assert await first == failure
        last = core.add(2)
        await turns()
        assert core.sent[1][0].operation.value == next_total
        last.cancel()

    run(test)


def test_increment_rpc_returns_the_new_value() -> None:
    async def test() -> None:
        async with Site(ALONE) as site:
            request_sync = site.pump._request_sync
            site.pump._request_sync = lambda at: (request_sync(at), site.sync())[0]
            call: Any = site.channel().unary_unary("/kvnode.v1.KV/Increment")

            async def increment(**fields: Any) -> int:
                data = kv_pb2.IncrementRequest(key=b"k", **fields).SerializeToString()
                return kv_pb2.IncrementResponse.FromString(await call(data, timeout=10)).value

            assert await increment() == 1
            assert await increment(by=-5) == -4
            assert await increment(by=0) == -4
            with pytest.raises(grpc.aio.AioRpcError, match="'by' must be at most"):
                await increment(by=1 << 62)

    run(test)
