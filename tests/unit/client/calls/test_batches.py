"""The laws of a batch: how much of it is under way, and what becomes of it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvclient._calls.batches import (
    STUCK,
    Batch,
    BatchPart,
    BatchResults,
    SharedBatchState,
    parts_of,
    steps,
)
from kvclient._routing.operation import Operation
from kvclient.bounds import MIB, Bounds
from kvclient.errors import Overloaded, PartialFailure, Timeout, Unavailable
from kvproto import kv_pb2 as pb
from tests.unit.client.fakes import FakeWaiter


class Running:
    """A batch, and what of it is under way: the test plays the client, and is the clock."""

    def __init__(
        self,
        operations: list[Operation],
        bounds: Bounds,
        *,
        shared: SharedBatchState | None = None,
        ends_at: float | None = None,
    ) -> None:
        self.now = 100.0
        self.has_room = True
        self.under_way: list[Operation] = []
        self.abandoned: list[Operation] = []
        self.later: list[Callable[[], None]] = []
        self.waiter = FakeWaiter()
        engine = SimpleNamespace(
            abandon=self.abandoned.append, has_room=lambda count, size: self.has_room
        )
        self.batch = Batch(
            cast("Any", SimpleNamespace(submit_all=self._submit_all, engine=engine)),
            cast("asyncio.AbstractEventLoop", self),
            session=None,
            shared=shared or SharedBatchState(),
            bounds=bounds,
            timeout_s=5.0,
            ends_at=ends_at,
        )
        self.part = BatchPart((), operations)
        if operations:
            self.batch.add(self.part)
            self.batch.wake_when(self.part.is_finished, self.waiter)

    def time(self) -> float:
        return self.now

    def call_later(self, _delay_s: float, act: Callable[[], None]) -> None:
        self.later.append(act)

    def _submit_all(self, operations: Iterable[Operation]) -> None:
        for operation in operations:
            operation.began = self.now
            self.under_way.append(operation)

    def answer(
        self, count: int, value: bytes | None = None, *, error: Exception | None = None
    ) -> None:
        """The next ones are answered."""
        for _ in range(count):
            operation = self.under_way.pop(0)
            operation.value = operation.value or value
            operation.error = cast("Any", error)
            assert operation.waiter is not None
            operation.waiter.set_result(operation)


def gets(count: int) -> list[Operation]:
    return [Operation("default", b"k", is_put=False) for _ in range(count)]


def test_large_answers_are_asked_for_no_faster_than_they_may_be_under_way() -> None:
    value = bytes(MIB)
    running = Running(gets(2_000), Bounds(batch_unseen=50, batch_bytes_in_flight=16 * MIB))
    assert len(running.under_way) == 50
    running.answer(35, value)
    for _ in range(2_000 - 50):
        assert len(running.under_way) == 15
        running.answer(1, value)
    running.answer(15, value)
    assert running.waiter.results


def test_siblings_weigh_what_they_do_together() -> None:
    running = Running(gets(100), Bounds(batch_unseen=1, batch_bytes_in_flight=16 * MIB))
    running.under_way[0].detail = pb.Detail(siblings=[pb.Sibling(value=bytes(MIB))] * 3)
    running.answer(1, bytes(MIB))
    assert len(running.under_way) == 16 // 4 - 1


def test_once_answers_are_seen_to_be_small_the_whole_bound_is_used() -> None:
    running = Running(gets(2_000), Bounds(batch_unseen=50, batch_in_flight=1_000))
    running.answer(1, b"small")
    assert len(running.under_way) == 1_000


def test_the_next_batch_goes_by_what_was_seen() -> None:
    shared, bounds = SharedBatchState(), Bounds(batch_unseen=50, batch_in_flight=1_000)
    Running(gets(1), bounds, shared=shared).answer(1, b"small")
    small = Running(gets(2_000), bounds, shared=shared)
    assert len(small.under_way) == 1_000
    small.answer(2_000, b"small")
    for _ in range(100):
        shared.note(MIB)
    assert len(Running(gets(2_000), bounds, shared=shared).under_way) == 15


def test_absent_keys_weigh_nothing() -> None:
    running = Running(gets(2_000), Bounds(batch_unseen=50, batch_in_flight=1_000))
    running.answer(1)
    assert len(running.under_way) == 1_000


def test_puts_are_counted_by_what_they_carry() -> None:
    puts = [Operation("default", b"k", is_put=True, value=bytes(MIB)) for _ in range(100)]
    running = Running(puts, Bounds(batch_unseen=5, batch_bytes_in_flight=16 * MIB))
    assert len(running.under_way) == 15
    running.answer(1)
    assert len(running.under_way) == 15
    running.answer(99)
    assert running.waiter.results


def test_batches_that_run_at_once_share_what_one_alone_may_have_under_way() -> None:
    shared, bounds = SharedBatchState(), Bounds(batch_in_flight=1_000)
    many = [Running(puts(500), bounds, shared=shared) for _ in range(10)]
    # Those that came first have most of it; each has something, whatever the others wait for.
    assert [len(one.under_way) for one in many] == [500, 500, *[32] * 8]
    while any(not one.waiter.results for one in many):
        for one in many:
            one.answer(min(len(one.under_way), 10))
        assert sum(len(one.under_way) for one in many) <= 1_000 + 32 * len(many)
    assert (shared.running, shared.in_flight) == (0, 0)


def test_a_batch_that_is_given_up_leaves_its_share_to_the_others() -> None:
    shared, bounds = SharedBatchState(), Bounds(batch_in_flight=1_000)
    first, second = (Running(puts(2_000), bounds, shared=shared) for _ in range(2))
    assert (len(first.under_way), len(second.under_way)) == (1_000, 32)
    first.batch.cancel()
    assert len(first.abandoned) == 1_000
    second.answer(1)
    assert len(second.under_way) == 1_000
    first.batch.cancel()
    assert shared.running == 1


def test_one_that_is_given_up_before_it_began_had_no_share() -> None:
    shared = SharedBatchState()
    Running([], Bounds(), shared=shared).batch.cancel()
    assert shared.running == 0


def test_what_is_answered_holds_its_batch_no_more() -> None:
    operations = puts(2)
    running = Running(operations, Bounds())
    running.answer(1)
    assert [operation.waiter for operation in operations] == [None, running.part]


def test_a_get_that_failed_says_nothing_of_how_large_values_are() -> None:
    shared = SharedBatchState()
    shared.note(MIB)
    running = Running(gets(10), Bounds(), shared=shared)
    running.answer(10, error=Timeout("late"))
    assert shared.average_size == MIB


# --- time -----------------------------------------------------------------------------------------


def test_each_has_its_own_time_from_when_it_begins() -> None:
    operations = puts(3)
    running = Running(operations, Bounds(batch_in_flight=1))
    for _ in range(3):
        running.now += 4.0
        running.answer(1)
    assert [operation.deadline for operation in operations] == [105.0, 109.0, 113.0]


def test_a_time_out_of_the_caller_is_for_all() -> None:
    operations = puts(3)
    running = Running(operations, Bounds(batch_in_flight=1), ends_at=103.0)
    for _ in range(3):
        running.now += 4.0
        running.answer(1)
    assert {operation.deadline for operation in operations} == {103.0}


def test_where_nothing_gets_through_in_time_the_rest_is_not_begun() -> None:
    operations = puts(100)
    running = Running(operations, Bounds(batch_in_flight=10))
    running.now += 5.0
    running.answer(10, error=Unavailable("nobody there"))
    assert running.waiter.results
    assert running.under_way == []
    assert {str(operation.error) for operation in operations[10:]} == {STUCK}
    more = BatchPart((), puts(5))
    running.batch.add(more)
    assert more.is_finished()


def test_while_others_get_through_keys_that_do_not_end_nothing_else() -> None:
    running = Running(puts(100), Bounds(batch_in_flight=10))
    for _ in range(5):
        running.now += 1.0
        running.answer(1)
        running.under_way.append(running.under_way.pop(0))  # the last ones are the slowest
    running.answer(1, error=Unavailable("its owners are away"))
    running.answer(1, error=Overloaded("at once"))
    assert running.waiter.results == []
    assert len(running.under_way) > 5


def test_where_a_client_has_no_room_a_batch_waits_and_looks_again() -> None:
    running = Running([], Bounds())
    running.has_room = False
    part = BatchPart((), puts(3))
    running.batch.add(part)
    assert (running.under_way, len(running.later)) == ([], 1)
    running.later.pop()()
    assert (running.under_way, len(running.later)) == ([], 1)
    running.has_room = True
    running.later.pop()()
    assert running.under_way == part.operations


# --- the caller's side ----------------------------------------------------------------------------


def numbered(count: int, taken: list[int]) -> Iterator[tuple[str, Operation]]:
    for number in range(count):
        taken.append(number)
        yield f"k{number}", puts(1)[0]


def test_no_more_is_taken_than_is_soon_under_way() -> None:
    bounds = Bounds(batch_in_flight=10, batch_parts=3)
    taken: list[int] = []
    running = Running([], bounds)
    finished = 0
    parts = parts_of(numbered(1_000, taken), bounds)
    for step in steps(parts, running.batch, add=running.batch.add, bounds=bounds):
        if isinstance(step, BatchPart):
            finished += len(step.operations)
            continue
        assert len(taken) <= finished + 10 * (bounds.batch_parts + 1)
        while not step():
            running.answer(1)
    assert finished == len(taken) == 1_000


def test_a_part_is_as_large_as_its_bytes_allow() -> None:
    bounds = Bounds(batch_part_bytes=4 * MIB)
    large = [("k", Operation("default", b"k", is_put=True, value=bytes(MIB))) for _ in range(10)]
    assert [len(part.operations) for part in parts_of(large, bounds)] == [4, 4, 2]
    assert list(parts_of([], bounds)) == []


def test_one_key_that_takes_long_holds_up_later_ones_only_after_some_parts() -> None:
    bounds = Bounds(batch_in_flight=10, batch_parts=3)
    running = Running([], bounds)
    taken: list[int] = []
    parts = parts_of(numbered(1_000, taken), bounds)
    carried = steps(parts, running.batch, add=running.batch.add, bounds=bounds)
    slow: Operation | None = None
    for step in carried:
        assert not isinstance(step, BatchPart)
        slow = slow or running.under_way.pop(0)
        while not step() and running.under_way:
            running.answer(1)
        if not step():
            break
    assert len(taken) == 10 * (bounds.batch_parts + 1)


def test_results_are_in_order_and_a_failure_has_all_of_them() -> None:
    def answer(operation: Operation) -> int:
        if operation.error is not None:
            raise operation.error
        return operation.id

    results = BatchResults(answer)
    good, bad = puts(3), puts(1)
    for number, operation in enumerate(good):
        operation.id = number
    results.take(BatchPart(["a", "b"], good[:2]))
    assert results.all() == [0, 1]
    bad[0].error = Timeout("late")
    results.take(BatchPart(["b", "b"], [bad[0], good[2]]))
    with pytest.raises(PartialFailure, match="1 of 2 keys failed") as caught:
        results.all()
    assert caught.value.results == {"a": 0, "b": bad[0].error}


def puts(count: int) -> list[Operation]:
    return [Operation("default", b"k", is_put=True, value=b"v") for _ in range(count)]
