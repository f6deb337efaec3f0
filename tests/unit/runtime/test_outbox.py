"""A stream's send queue: when frames are written, what they contain, and how the queue ends."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import Any, NamedTuple

import pytest

from kvnode.core.constants import FLUSH_MS_MOST
from kvnode.core.keys import Partition
from kvnode.core.messages.background import TakeOver
from kvnode.core.messages.events import ReplicaWriteReply, Status
from kvnode.core.requests.quorum.operations import OPERATION_ID_MAX
from kvnode.core.settings import Limits
from kvnode.core.versions.record import Encoded
from kvnode.runtime.memory_budget import MemoryBudget
from kvnode.runtime.outbox import InFlight, Outgoing, ResponseTime
from tests.support.fakes.clock import FakeClock

NEVER_MS = 3_600_000
"""A batching delay that no test reaches."""


class Message(NamedTuple):
    id: int
    size: int = 10
    commit: int = 0


class Rig:
    """An outbox whose frames are lists of ids, with a reader that may be stopped."""

    def __init__(
        self,
        *,
        outstanding: int = 0,
        response_ms: float = 0,
        is_writable: bool = False,
        budget: MemoryBudget | None = None,
        **limits: Any,
    ) -> None:
        self.outstanding = outstanding
        self.frames: list[list[int]] = []
        self.reads = asyncio.Event()
        self.reads.set()
        self.began = asyncio.Event()
        settings = {"flush_after_ms": NEVER_MS} | limits
        self.outgoing: Outgoing[Message] = Outgoing(
            self._encode,
            lambda message: getattr(message, "size", 10),
            lambda: self.outstanding,
            lambda: response_ms,
            Limits(**settings),
            budget,
        )
        self.is_writable = is_writable
        self.task = asyncio.create_task(self.outgoing.run(self._write, self))

    def write_nowait(self, frame: bytes) -> None:
        """Accept a frame without waiting."""
        assert self.is_writable
        self.frames.append(list(frame))

    def push(self, *ids: int, size: int = 10) -> None:
        self.outgoing.push([Message(number, size) for number in ids])

    async def settle(self) -> None:
        """Let the writer do all that it can do without time passing."""
        for _ in range(10):
            await asyncio.sleep(0)

    def _encode(self, messages: Sequence[Message]) -> bytes:
        self.outstanding -= len(messages)
        return bytes(message.id for message in messages)

    async def _write(self, frame: bytes) -> None:
        self.began.set()
        await self.reads.wait()
        self.frames.append(list(frame))


async def test_only_outstanding_message_is_sent_without_delay() -> None:
    rig = Rig(outstanding=1)
    rig.push(1)
    await rig.settle()
    assert rig.frames == [[1]]


async def test_only_outstanding_message_is_written_before_push_returns() -> None:
    rig = Rig(outstanding=1, is_writable=True)
    await rig.settle()
    rig.push(1)
    assert rig.frames == [[1]]
    rig.outstanding = 3
    rig.push(2, 3)
    assert rig.frames == [[1]]  # the third may come before the next pass
    rig.push(4)
    await rig.settle()
    assert rig.frames == [[1], [2, 3, 4]]


async def test_writer_task_sends_a_large_message_and_any_message_on_a_busy_stream() -> None:
    rig = Rig(outstanding=1, is_writable=True, bulk_bytes=1_000)
    await rig.settle()
    rig.push(1, size=1_001)
    assert rig.frames == []
    await rig.settle()
    assert rig.frames == [[1]]
    rig.is_writable, rig.outstanding = False, 1
    rig.push(2)
    await rig.settle()
    assert rig.frames == [[1], [2]]


async def test_message_does_not_overtake_a_frame_that_is_being_written() -> None:
    rig = Rig(outstanding=1)
    rig.reads.clear()
    rig.push(1)
    await rig.began.wait()
    rig.is_writable, rig.outstanding = True, 1
    rig.push(2)
    rig.reads.set()
    await rig.settle()
    assert rig.frames == [[1], [2]]


async def test_queue_is_flushed_when_it_holds_half_of_the_outstanding_operations() -> None:
    rig = Rig(outstanding=6)
    rig.push(1)
    rig.push(2)
    await rig.settle()
    assert rig.frames == []
    rig.push(3)
    await rig.settle()
    assert rig.frames == [[1, 2, 3]]


async def test_less_than_half_of_the_outstanding_operations_is_flushed_after_a_delay() -> None:
    loop = asyncio.get_running_loop()
    rig = Rig(outstanding=1_000, flush_after_ms=5)
    before = loop.time()
    rig.push(1)
    await rig.began.wait()
    assert loop.time() - before >= 0.004


async def test_batching_delay_grows_with_the_response_time() -> None:
    loop = asyncio.get_running_loop()
    rig = Rig(outstanding=1_000, response_ms=20, flush_after_ms=0)
    before = loop.time()
    rig.push(1)
    await rig.began.wait()
    assert loop.time() - before >= 0.009


async def test_batching_delay_has_an_upper_limit() -> None:
    loop = asyncio.get_running_loop()
    rig = Rig(outstanding=1_000, response_ms=1e6, flush_after_ms=0)
    before = loop.time()
    rig.push(1)
    await rig.began.wait()
    assert loop.time() - before >= FLUSH_MS_MOST / 1_000 - 0.001


async def test_full_frame_is_flushed_however_many_operations_are_outstanding() -> None:
    rig = Rig(outstanding=1_000, frame_bytes=64 << 10)
    rig.push(1, size=64 << 10)
    await rig.settle()
    assert rig.frames == [[1]]


async def test_poll_flushes_the_queue_once_fewer_operations_are_outstanding() -> None:
    rig = Rig(outstanding=100)
    rig.push(1)
    rig.outstanding = 2
    rig.outgoing.poll()
    await rig.settle()
    assert rig.frames == [[1]]


async def test_frames_respect_the_operation_limit_and_keep_the_order() -> None:
    rig = Rig(outstanding=5, frame_operations=2)
    rig.push(1, 2, 3, 4, 5)
    await rig.settle()
    assert rig.frames == [[1, 2], [3, 4], [5]]


async def test_frames_respect_the_byte_limit_and_a_larger_message_gets_its_own() -> None:
    rig = Rig(frame_bytes=64 << 10)
    rig.outgoing.push([Message(1), Message(2, 100 << 10), Message(3), Message(4)])
    await rig.settle()
    assert rig.frames == [[1], [2], [3, 4]]


async def test_messages_queued_during_a_write_share_the_next_frame() -> None:
    rig = Rig()
    rig.reads.clear()
    rig.push(1)
    await rig.began.wait()
    rig.push(2)
    rig.push(3)
    rig.reads.set()
    await rig.settle()
    assert rig.frames == [[1], [2, 3]]


async def test_forced_frame_is_sent_empty_or_with_the_queued_messages() -> None:
    rig = Rig(outstanding=1)
    rig.outgoing.force_frame()
    await rig.settle()
    rig.push(1)
    rig.outgoing.force_frame()
    await rig.settle()
    assert rig.frames == [[], [1]]


async def test_queue_is_idle_only_when_nothing_is_queued_or_being_written() -> None:
    rig = Rig(outstanding=10)
    seen = [rig.outgoing.is_idle]
    rig.reads.clear()
    rig.push(1)
    seen.append(rig.outgoing.is_idle)
    rig.outgoing.flush()
    await rig.began.wait()
    seen.append(rig.outgoing.is_idle)
    rig.reads.set()
    await rig.settle()
    assert [*seen, rig.outgoing.is_idle] == [True, False, False, True]


async def test_queue_above_its_limit_is_overfull_until_it_is_sent() -> None:
    rig = Rig(outbox_bytes=1 << 20)
    rig.reads.clear()
    rig.push(1, size=1 << 20)
    await rig.began.wait()
    rig.push(2, size=1 << 20)
    seen = [rig.outgoing.is_overfull]
    rig.push(3, size=1)
    seen.append(rig.outgoing.is_overfull)
    rig.reads.set()
    await rig.settle()
    assert [*seen, rig.outgoing.is_overfull] == [False, True, False]


async def test_offer_returns_the_messages_that_do_not_fit() -> None:
    rig = Rig(outbox_bytes=1 << 20)
    rig.reads.clear()
    rig.push(1)
    await rig.began.wait()
    sizes = {2: 600 << 10, 3: 200 << 10, 4: 10, 5: 1}
    left = rig.outgoing.offer([Message(number, size) for number, size in sizes.items()])
    assert [message.id for message in left] == [3]
    rig.push(3)
    assert not rig.outgoing.is_overfull
    rig.reads.set()
    await rig.settle()
    assert rig.frames == [[1], [2, 4, 5, 3]]


async def test_idle_queue_accepts_one_message_of_any_size() -> None:
    rig = Rig(outbox_bytes=1 << 20)
    large = [Message(number, 2 << 20) for number in (1, 2)]
    assert rig.outgoing.offer(large) == large[1:]
    await rig.settle()
    assert rig.frames == [[1]]


async def test_close_drops_queued_and_later_messages() -> None:
    rig = Rig()
    rig.reads.clear()
    rig.push(1)
    await rig.began.wait()
    rig.push(2)
    rig.outgoing.force_frame()
    rig.outgoing.close()
    rig.push(3)
    rig.reads.set()
    await rig.task
    assert rig.frames == [[1]]
    assert rig.outgoing.is_closed


async def test_write_error_ends_the_writer_task() -> None:
    async def broken(frame: bytes) -> None:
        raise OSError(frame)

    outgoing: Outgoing[Message] = Outgoing(
        lambda _: b"", lambda _: 1, lambda: 0, lambda: 0, Limits()
    )
    outgoing.push([Message(1)])
    with pytest.raises(OSError, match="b''"):
        await outgoing.run(broken)


async def test_finish_waits_until_all_responses_are_written() -> None:
    rig = Rig(outstanding=2)
    finishing = asyncio.create_task(rig.outgoing.finish())
    rig.push(1)
    await rig.settle()
    assert not finishing.done()
    rig.reads.clear()
    rig.push(2)
    await rig.settle()
    assert not finishing.done()
    rig.reads.set()
    await finishing
    assert rig.frames == [[1], [2]]


async def test_finish_returns_when_the_last_response_was_sent_on_another_stream() -> None:
    rig = Rig(outstanding=1)
    finishing = asyncio.create_task(rig.outgoing.finish())
    await rig.settle()
    rig.outstanding = 0
    rig.outgoing.push([])
    await finishing
    assert rig.frames == []


async def test_close_records_whether_messages_were_lost() -> None:
    sent, queued, broken = Rig(), Rig(outstanding=10), Rig()
    for rig in (sent, queued):
        rig.push(1)
        await rig.settle()
    broken.reads.clear()
    broken.push(1)
    await broken.began.wait()
    broken.task.cancel()
    await asyncio.gather(broken.task, return_exceptions=True)
    for rig in (sent, queued, broken):
        rig.outgoing.close()
        rig.outgoing.close()
    assert [rig.outgoing.has_lost for rig in (sent, queued, broken)] == [False, True, True]


async def test_finish_returns_when_the_queue_is_closed() -> None:
    rig = Rig(outstanding=2)
    finishing = asyncio.create_task(rig.outgoing.finish())
    await rig.settle()
    assert not finishing.done()
    rig.outgoing.close()
    await finishing


def messages(*ids: int) -> list[Message]:
    return [Message(number) for number in ids]


def test_in_flight_counts_unanswered_requests() -> None:
    flight = InFlight()
    flight.begin(messages(1, 2, 3), is_bulk=False)
    flight.end(messages(2))
    assert flight.count == 2


def test_request_that_expects_no_response_is_not_in_flight() -> None:
    flight = InFlight()
    flight.begin(messages(0, 1, 0), is_bulk=False)
    assert flight.count == 1
    flight.end(messages(1))
    over = TakeOver(OPERATION_ID_MAX + 7, Partition(3), b"", is_proven=True)
    for is_bulk in (False, True):
        flight.begin([over], is_bulk=is_bulk)
        assert flight.is_empty


def test_response_may_arrive_on_either_stream() -> None:
    flight = InFlight()
    flight.begin(messages(1, 2), is_bulk=False)
    flight.begin(messages(8, 9), is_bulk=True)
    flight.end(messages(8, 1))
    assert flight.count == 1
    flight.end(messages(9))
    assert flight.count == 1
    flight.end(messages(2))
    assert flight.count == 0


def test_background_request_is_in_flight_but_does_not_delay_batching() -> None:
    flight = InFlight()
    background = OPERATION_ID_MAX + 1
    flight.begin(messages(background, 1), is_bulk=False)
    assert flight.count == 1
    flight.end(messages(1))
    assert (flight.count, flight.is_empty) == (0, False)
    flight.end(messages(background))
    assert flight.is_empty


def test_repeated_background_response_does_not_answer_a_client_operation() -> None:
    flight = InFlight()
    background = messages(OPERATION_ID_MAX + 1)
    flight.begin(messages(1, 2), is_bulk=False)
    for _ in range(2):  # one conflict's losers are logged, and pruned before all have answered
        flight.begin(background, is_bulk=False)
    for _ in range(2):
        flight.end(background)
    assert flight.count == 2


def test_surplus_responses_do_not_reduce_the_in_flight_count() -> None:
    flight = InFlight()
    flight.end(messages(5, 6, 7))
    flight.begin(messages(1, 2), is_bulk=False)
    assert flight.count == 2


def test_response_time_is_a_moving_average_that_excludes_idle_time() -> None:
    clock = FakeClock(100.0)
    answers = ResponseTime(clock)
    assert answers.ms == 0
    for _ in range(50):
        answers.begin(3)
        clock.now += 0.04
        answers.end(3)
        clock.now += 1  # idle time, with no request outstanding
    assert answers.ms == pytest.approx(40, rel=0.01)


def test_unanswered_operation_makes_each_sample_wait_for_one_more_response() -> None:
    clock = FakeClock(100.0)
    answers = ResponseTime(clock)
    answers.begin(1)  # this one is never answered
    for _ in range(50):
        answers.begin(2)
        clock.now += 0.01
        answers.end(2)
    assert answers.ms == pytest.approx(20, rel=0.1)


def test_surplus_responses_do_not_complete_a_later_sample() -> None:
    clock = FakeClock(100.0)
    answers = ResponseTime(clock)
    answers.end(10)
    answers.begin(1)
    clock.now += 0.02
    assert answers.ms == 0
    answers.end(1)
    assert answers.ms == pytest.approx(5)


async def test_range_acknowledgement_counts_once_for_each_write() -> None:
    reply = ReplicaWriteReply(1, Status.DONE, Encoded(b""), 3)
    flight = InFlight()
    flight.begin(messages(1, 2, 3, 4, 5), is_bulk=False)
    flight.end([reply])
    assert flight.count == 1
    rig = Rig(outstanding=5)
    rig.outgoing.push([reply._replace(record=Encoded(b""))])  # type: ignore[list-item]
    await rig.settle()
    assert rig.frames == [[1]]  # it is more than half of the outstanding operations


@pytest.mark.parametrize("seed", range(20))
async def test_budget_holds_exactly_the_bytes_that_have_not_been_written(seed: int) -> None:
    chance, budget = random.Random(seed), MemoryBudget(1 << 20)
    rig = Rig(budget=budget, frame_operations=3, bulk_bytes=1_000)
    sizes: list[int] = []
    while len(sizes) < 200:
        rig.outstanding = chance.choice((0, 1, 3, 50))
        rig.is_writable = chance.random() < 0.7
        chance.choice((rig.reads.set, rig.reads.set, rig.reads.clear))()
        first = len(sizes)
        sizes += [chance.choice((10, 10, 2_000)) for _ in range(chance.randrange(6))]
        rig.outgoing.push([Message(at, sizes[at]) for at in range(first, len(sizes))])
        if chance.random() < 0.5:
            await rig.settle()
        written = [number for frame in rig.frames for number in frame]
        assert written == list(range(len(written)))
        assert budget.free == (1 << 20) - sum(sizes[len(written) :])
    rig.outgoing.close()
    rig.reads.set()
    await rig.task
    assert budget.free == 1 << 20


def test_ack_range_answers_all_its_requests_on_the_bulk_stream() -> None:
    in_flight = InFlight()
    replies = [ReplicaWriteReply(number, Status.DONE, b"") for number in range(1, 6)]
    in_flight.begin(replies[:3], is_bulk=True)
    in_flight.begin(replies[3:], is_bulk=False)
    in_flight.end([replies[0]._replace(more=2)])
    assert (in_flight.unanswered, in_flight.count) == (2, 2)
    in_flight.end([replies[3]._replace(more=1)])
    assert in_flight.is_empty


@pytest.mark.parametrize("limit", [{"frame_operations": 2}, {"frame_bytes": 100_000}])
async def test_commit_is_never_divided_between_frames(limit) -> None:
    rig = Rig(**limit)
    commits = (0, 7, 7, 7, 8, 8, 0)
    rig.outgoing.push([Message(i, 50_000, commit) for i, commit in enumerate(commits)])
    await rig.settle()
    assert rig.frames == [[0], [1, 2, 3], [4, 5], [6]]


@pytest.mark.parametrize(
    ("count", "size", "sizes"), [(4_100, 1, [4_096, 4]), (3, 16 << 20, [2, 1])]
)
async def test_commit_is_cut_at_the_size_that_a_receiver_accepts(count, size, sizes) -> None:
    rig = Rig()
    rig.outgoing.push([Message(1, size, 7)] * count)
    await rig.settle()
    assert [*map(len, rig.frames)] == sizes
