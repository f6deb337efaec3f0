"""Unary increments, tested directly and over gRPC."""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from kvnode.core.messages.events import ClientWrite, ErrorCode, Failure, Outcome, PutResult, Result
from kvnode.core.ring.topology import Keyspace
from kvnode.core.writes.increment import Increment
from kvnode.runtime.access.principals import ANYBODY
from kvnode.runtime.clients.increments import IncrementCombiner
from kvnode.runtime.clients.requests import Caller
from kvproto import kv_pb2
from kvproto.formats.reasons import Reason
from tests.unit.core.builders import WALL_MS, put, topology
from tests.unit.runtime.builders import Site

ALONE = topology(1, keyspaces=[Keyspace(name="default", n=1, r=1, w=1)])


class FakeCore:
    """Records the batches that are submitted, and the results that the increments get."""

    caller = Caller(ANYBODY, "me")
    is_cancelled = False

    def __init__(self) -> None:
        self.sent: list[tuple[list[ClientWrite], Any]] = []
        self.results: list[Any] = []
        submitter: Any = self
        self.combiner = IncrementCombiner(submitter, lambda: WALL_MS)

    def submit(self, writes, _caller, _traces, on_results) -> None:
        self.sent.append((writes, on_results))

    def on_results(self, results) -> None:
        self.results += results

    def add(self, *amounts: int) -> None:
        writes = [put()._replace(id=by, operation=Increment(b"%d" % by)) for by in amounts]
        self.combiner.add(writes, self)

    def totals(self) -> list[list[bytes]]:
        return [[write.operation.value for write in writes] for writes, _ in self.sent]

    def answer(self, *results: Result) -> None:
        self.sent[-1][1](list(results))


def test_increments_that_arrive_during_a_write_are_combined_and_numbered_in_order() -> None:
    core = FakeCore()
    core.add(5)
    core.add(1, 2)
    assert core.totals() == [[b"5"]]
    core.answer(PutResult(1, b"", (1,), 0, 0, b"5"))
    assert core.totals() == [[b"5"], [b"8"]]
    core.answer(PutResult(1, b"", (1,), 0, 0, b"8"))
    assert [(each.id, each.number) for each in core.results] == [(5, b"5"), (1, b"6"), (2, b"8")]


def test_combined_increments_wait_for_the_largest_w_among_them() -> None:
    core = FakeCore()
    core.combiner.add([put()._replace(w=w, operation=Increment(b"1")) for w in (1, 3, 2)], core)
    assert [write.w for write in core.sent[0][0]] == [3]


def test_combined_increments_have_the_latest_of_their_timestamps() -> None:
    core, add = FakeCore(), Increment(b"1")
    core.combiner.add([put()._replace(timestamp=at, operation=add) for at in (5, 9, 7)], core)
    assert [write.timestamp for write in core.sent[0][0]] == [9]


def test_increments_of_different_counters_share_a_batch() -> None:
    core = FakeCore()
    writes = [put()._replace(key=key, operation=Increment(b"1")) for key in (b"a", b"b")]
    core.combiner.add(writes, core)
    assert core.totals() == [[b"1", b"1"]]


@pytest.mark.parametrize(
    ("outcome", "next_total"), [(Outcome.UNCERTAIN, b"7"), (Outcome.NOT_APPLIED, b"2")]
)
def test_uncertain_increment_stays_in_the_total_and_a_rejected_one_does_not(
    outcome: Outcome, next_total: bytes
) -> None:
    core = FakeCore()
    core.add(5)
    failure = Failure(1, ErrorCode.UNAVAILABLE, outcome, "no", 0, ())
    core.answer(failure)
    assert core.results == [failure._replace(id=5)]
    core.add(2)
    assert core.totals()[1] == [next_total]


async def test_increment_rpc_returns_the_new_value() -> None:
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


@pytest.mark.parametrize(("outcome", "sent"), [(Outcome.NOT_APPLIED, 2), (Outcome.UNCERTAIN, 1)])
def test_increment_of_an_ended_writer_is_sent_again_only_if_it_was_not_applied(
    outcome: Outcome, sent: int
) -> None:
    core = FakeCore()
    core.add(5)
    core.answer(
        Failure(1, ErrorCode.INVALID_REQUEST, outcome, "refused", 0, (), Reason.WRITER_EXPIRED)
    )
    assert core.totals() == [[b"5"]] * sent
