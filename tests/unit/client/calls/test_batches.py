"""The invariants of a batch: its limits on operations in flight, its timeouts and its results."""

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
from kvclient._routing import kinds
from kvclient._routing.operation import Operation
from kvclient.bounds import MIB, Bounds
from kvclient.errors import Overloaded, PartialFailure, Timeout, Unavailable
from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import FakeWaiter


class BatchHarness:
    """A batch with a fake cluster connection and a fake clock, which the test controls."""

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
        self.in_flight: list[Operation] = []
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
            self.in_flight.append(operation)

    def answer(
        self, count: int, value: bytes | None = None, *, error: Exception | None = None
    ) -> None:
        """Complete the next `count` operations in flight."""
        for _ in range(count):
            operation = self.in_flight.pop(0)
            operation.value = operation.value or value
            operation.error = cast("Any", error)
            assert operation.waiter is not None
            operation.waiter.set_result(operation)


def gets(count: int) -> list[Operation]:
    return [Operation("default", b"k", kinds.GET) for _ in range(count)]


@pytest.mark.slow
def test_gets_of_large_values_stay_within_the_byte_limit() -> None:
    value = bytes(MIB)
    harness = BatchHarness(gets(2_000), Bounds(batch_unseen=50, batch_bytes_in_flight=16 * MIB))
    assert len(harness.in_flight) == 50
    harness.answer(35, value)
    for _ in range(2_000 - 50):
        assert len(harness.in_flight) == 15
        harness.answer(1, value)
    harness.answer(15, value)
    assert harness.waiter.results


def test_the_size_of_a_response_includes_its_siblings() -> None:
    harness = BatchHarness(gets(100), Bounds(batch_unseen=1, batch_bytes_in_flight=16 * MIB))
    harness.in_flight[0].detail = pb.Detail(siblings=[pb.Sibling(value=bytes(MIB))] * 3)
    harness.answer(1, bytes(MIB))
    assert len(harness.in_flight) == 16 // 4 - 1


def test_the_full_in_flight_limit_is_used_once_responses_are_known_to_be_small() -> None:
    harness = BatchHarness(gets(2_000), Bounds(batch_unseen=50, batch_in_flight=1_000))
    harness.answer(1, b"small")
    assert len(harness.in_flight) == 1_000


def test_a_batch_uses_the_response_sizes_of_earlier_batches() -> None:
    shared, bounds = SharedBatchState(), Bounds(batch_unseen=50, batch_in_flight=1_000)
    BatchHarness(gets(1), bounds, shared=shared).answer(1, b"small")
    small = BatchHarness(gets(2_000), bounds, shared=shared)
    assert len(small.in_flight) == 1_000
    small.answer(2_000, b"small")
    for _ in range(100):
        shared.note(MIB)
    assert len(BatchHarness(gets(2_000), bounds, shared=shared).in_flight) == 15


def test_absent_keys_count_as_empty_responses() -> None:
    harness = BatchHarness(gets(2_000), Bounds(batch_unseen=50, batch_in_flight=1_000))
    harness.answer(1)
    assert len(harness.in_flight) == 1_000


def test_puts_are_limited_by_the_size_of_their_values() -> None:
    puts = [Operation("default", b"k", kinds.PUT, value=bytes(MIB)) for _ in range(100)]
    harness = BatchHarness(puts, Bounds(batch_unseen=5, batch_bytes_in_flight=16 * MIB))
    assert len(harness.in_flight) == 15
    harness.answer(1)
    assert len(harness.in_flight) == 15
    harness.answer(99)
    assert harness.waiter.results


def test_concurrent_batches_share_the_in_flight_limit() -> None:
    shared, bounds = SharedBatchState(), Bounds(batch_in_flight=1_000)
    many = [BatchHarness(puts(500), bounds, shared=shared) for _ in range(10)]
    # The first batches take most of the limit, but every batch gets a minimum.
    assert [len(one.in_flight) for one in many] == [500, 500, *[32] * 8]
    while any(not one.waiter.results for one in many):
        for one in many:
            one.answer(min(len(one.in_flight), 10))
        assert sum(len(one.in_flight) for one in many) <= 1_000 + 32 * len(many)
    assert (shared.running, shared.in_flight) == (0, 0)


def test_a_cancelled_batch_releases_its_share() -> None:
    shared, bounds = SharedBatchState(), Bounds(batch_in_flight=1_000)
    first, second = (BatchHarness(puts(2_000), bounds, shared=shared) for _ in range(2))
    assert (len(first.in_flight), len(second.in_flight)) == (1_000, 32)
    first.batch.cancel()
    assert len(first.abandoned) == 1_000
    second.answer(1)
    assert len(second.in_flight) == 1_000
    first.batch.cancel()
    assert shared.running == 1


def test_cancelling_an_empty_batch_releases_no_share() -> None:
    shared = SharedBatchState()
    BatchHarness([], Bounds(), shared=shared).batch.cancel()
    assert shared.running == 0


def test_a_finished_operation_no_longer_references_its_batch() -> None:
    operations = puts(2)
    harness = BatchHarness(operations, Bounds())
    harness.answer(1)
    assert [operation.waiter for operation in operations] == [None, harness.part]


def test_a_failed_get_does_not_affect_the_average_response_size() -> None:
    shared = SharedBatchState()
    shared.note(MIB)
    harness = BatchHarness(gets(10), Bounds(), shared=shared)
    harness.answer(10, error=Timeout("late"))
    assert shared.average_size == MIB


# ---- Timeouts ----


def test_each_operation_has_its_own_timeout_from_its_start() -> None:
    operations = puts(3)
    harness = BatchHarness(operations, Bounds(batch_in_flight=1))
    for _ in range(3):
        harness.now += 4.0
        harness.answer(1)
    assert [operation.deadline for operation in operations] == [105.0, 109.0, 113.0]


def test_the_callers_timeout_covers_the_whole_batch() -> None:
    operations = puts(3)
    harness = BatchHarness(operations, Bounds(batch_in_flight=1), ends_at=103.0)
    for _ in range(3):
        harness.now += 4.0
        harness.answer(1)
    assert {operation.deadline for operation in operations} == {103.0}


def test_queued_operations_fail_unsent_if_nothing_succeeds_for_a_whole_timeout() -> None:
    operations = puts(100)
    harness = BatchHarness(operations, Bounds(batch_in_flight=10))
    harness.now += 5.0
    harness.answer(10, error=Unavailable("nobody there"))
    assert harness.waiter.results
    assert harness.in_flight == []
    assert {str(operation.error) for operation in operations[10:]} == {STUCK}
    more = BatchPart((), puts(5))
    harness.batch.add(more)
    assert more.is_finished()


def test_failing_keys_do_not_end_a_batch_while_others_succeed() -> None:
    harness = BatchHarness(puts(100), Bounds(batch_in_flight=10))
    for _ in range(5):
        harness.now += 1.0
        harness.answer(1)
        # Delay the next operation until after the others.
        harness.in_flight.append(harness.in_flight.pop(0))
    harness.answer(1, error=Unavailable("its owners are away"))
    harness.answer(1, error=Overloaded("at once"))
    assert harness.waiter.results == []
    assert len(harness.in_flight) > 5


def test_a_batch_polls_until_the_client_has_capacity() -> None:
    harness = BatchHarness([], Bounds())
    harness.has_room = False
    part = BatchPart((), puts(3))
    harness.batch.add(part)
    assert (harness.in_flight, len(harness.later)) == ([], 1)
    harness.later.pop()()
    assert (harness.in_flight, len(harness.later)) == ([], 1)
    harness.has_room = True
    harness.later.pop()()
    assert harness.in_flight == part.operations


# ---- The caller's side ----


def numbered(count: int, taken: list[int]) -> Iterator[tuple[str, Operation]]:
    for number in range(count):
        taken.append(number)
        yield f"k{number}", puts(1)[0]


def test_the_input_is_consumed_only_a_few_parts_ahead() -> None:
    bounds = Bounds(batch_in_flight=10, batch_parts=3)
    taken: list[int] = []
    harness = BatchHarness([], bounds)
    finished = 0
    parts = parts_of(numbered(1_000, taken), bounds)
    for step in steps(parts, harness.batch, add=harness.batch.add, bounds=bounds):
        if isinstance(step, BatchPart):
            finished += len(step.operations)
            continue
        assert len(taken) <= finished + 10 * (bounds.batch_parts + 1)
        while not step():
            harness.answer(1)
    assert finished == len(taken) == 1_000


def test_parts_are_limited_by_their_size_in_bytes() -> None:
    bounds = Bounds(batch_part_bytes=4 * MIB)
    large = [("k", Operation("default", b"k", kinds.PUT, value=bytes(MIB))) for _ in range(10)]
    assert [len(part.operations) for part in parts_of(large, bounds)] == [4, 4, 2]
    assert list(parts_of([], bounds)) == []


def test_one_slow_key_blocks_later_keys_only_after_several_parts() -> None:
    bounds = Bounds(batch_in_flight=10, batch_parts=3)
    harness = BatchHarness([], bounds)
    taken: list[int] = []
    parts = parts_of(numbered(1_000, taken), bounds)
    carried = steps(parts, harness.batch, add=harness.batch.add, bounds=bounds)
    slow: Operation | None = None
    for step in carried:
        assert not isinstance(step, BatchPart)
        slow = slow or harness.in_flight.pop(0)
        while not step() and harness.in_flight:
            harness.answer(1)
        if not step():
            break
    assert len(taken) == 10 * (bounds.batch_parts + 1)


def test_results_are_in_order_and_a_partial_failure_includes_all_of_them() -> None:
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
    return [Operation("default", b"k", kinds.PUT, value=b"v") for _ in range(count)]
