"""Runs any number of gets or puts as one call, in order and in bounded memory.

The caller's thread takes operations from the input one part at a time, and passes each part to the
event loop. The loop queues them and starts them as earlier ones finish. Finished parts return to
the caller in order, which releases their values.

Each operation has its own timeout, counted from when it starts, unless the caller gave one timeout
for the whole batch. If nothing succeeds for a whole timeout, the queued operations fail without
being sent.

Invariants:

- Operations start in the order in which they were given, and results have the same order.
- A batch never has more in flight than its bounds allow, including the expected size of the
  responses, and never so much that the client would refuse an operation.
- Every operation finishes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from kvclient._base.waiters import Waiter
from kvclient._calls.validation import Key
from kvclient._routing.operation import Operation
from kvclient._routing.retry import error_unsent
from kvclient._sessions.session import Session
from kvclient._transport import codec
from kvclient.bounds import Bounds
from kvclient.errors import KVError, PartialFailure

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from kvclient._transport.cluster_connection import ClusterConnection

T = TypeVar("T")

RANGE_DELETE_KEYS = 256
"""The number of keys that `delete_range` deletes in one batch. Many clients may do so at once."""
_AVERAGE_WINDOW = 8
"""The number of responses over which the moving average of response sizes is taken."""
_MIN_IN_FLIGHT = 32
"""The number of operations that each batch may always have in flight, even when concurrent batches
have used up the shared limit.
"""
_POLL_S = 0.01
"""Seconds between checks for free capacity while the client is at its in-flight limit."""
STUCK = "not sent, because no operation of its batch succeeded within the timeout"


class BatchPart:
    """A group of consecutive operations of a batch, with their keys."""

    __slots__ = ("_on_finished", "keys", "left", "operations")

    def __init__(self, keys: Sequence[Key], operations: Sequence[Operation]) -> None:
        self.keys = keys
        self.operations = operations
        self.left = len(operations)
        """The number of unfinished operations. The caller's thread reads it, so it is decremented
        only after an operation's result is complete.
        """
        self._on_finished: Callable[[Sequence[Operation]], None]

    def begin(
        self, session: Session | None, on_finished: Callable[[Sequence[Operation]], None]
    ) -> None:
        """Register as the waiter of each operation, and report their completion to the batch."""
        self._on_finished = on_finished
        for operation in self.operations:
            operation.session, operation.waiter = session, self

    def is_finished(self) -> bool:
        """Return whether all operations have finished."""
        return self.left <= 0

    def done(self) -> bool:
        """Return False, so that the engine reports every operation's result (see `Waiter`)."""
        return False

    def set_result(self, operation: Any, /) -> None:
        """Record that one operation has finished."""
        self.set_results((operation,))

    def set_results(self, operations: Sequence[Any], /) -> None:
        """Record that several operations have finished."""
        for operation in operations:
            # Break the cycle, so that a large value is freed as soon as the caller drops it.
            operation.waiter = None
        self.left -= len(operations)
        self._on_finished(operations)


def parts_of(pairs: Iterable[tuple[Key, Operation]], bounds: Bounds) -> Iterator[BatchPart]:
    """Group keys and their operations into parts, consuming the input lazily."""
    keys: list[Key] = []
    operations: list[Operation] = []
    size = 0
    for key, operation in pairs:
        keys.append(key)
        operations.append(operation)
        size += operation.size
        if len(keys) >= bounds.batch_in_flight or size >= bounds.batch_part_bytes:
            yield BatchPart(keys, operations)
            keys, operations, size = [], [], 0
    if keys:
        yield BatchPart(keys, operations)


class SharedBatchState:
    """State that the concurrent batches of one client share.

    Each batch takes a share of the in-flight limits. Otherwise many batches together would send
    more than the nodes can handle in time, and be refused.
    """

    __slots__ = ("average_size", "in_flight", "running")

    def __init__(self) -> None:
        self.average_size: float | None = None
        """The moving average of the size of read values in bytes, or None before the first read."""
        self.running = 0
        """The number of unfinished batches."""
        self.in_flight = 0
        """The number of operations in flight in all batches."""

    def note(self, size: float, count: int = 1) -> None:
        """Update the moving average with `count` values whose mean size is `size` bytes. A missing
        key counts as size 0.
        """
        average_size = size if self.average_size is None else self.average_size
        self.average_size = average_size + (size - average_size) * min(1.0, count / _AVERAGE_WINDOW)


class Batch:
    """Schedules the operations of one batch call. It must be used only in the event loop.

    Args:
        cluster: The connection that runs the operations.
        loop: The connection's event loop.
        session: The session of all operations.
        shared: The state shared with the client's other batches.
        bounds: The client's limits.
        timeout_s: The timeout of each operation, counted from its start, if `ends_at` is None.
        ends_at: The deadline of the whole batch in loop time, or None.
    """

    def __init__(
        self,
        cluster: ClusterConnection,
        loop: AbstractEventLoop,
        *,
        session: Session | None,
        shared: SharedBatchState,
        bounds: Bounds,
        timeout_s: float,
        ends_at: float | None,
    ) -> None:
        self._cluster = cluster
        self._loop = loop
        self._session = session
        self._shared = shared
        self._bounds = bounds
        self._timeout_s = timeout_s
        self._ends_at = ends_at
        self._succeeded_at = 0.0
        """The event loop time at which an operation of this batch last succeeded."""
        self._is_stuck = False
        """Whether the batch has stalled: an operation timed out, and none has succeeded since that
        operation started.
        """
        self._queue: deque[Operation] = deque()
        self._in_flight: dict[Operation, None] = {}
        self._bytes = 0
        self._is_feeding = self._is_polling = False
        self._is_over = True  # The batch counts as running only once a part is added.
        self._waiter: Waiter | None = None
        self._awaited: Callable[[], bool] = lambda: True

    # ---- Methods that the calling code uses to feed, await and cancel the batch ----

    def add(self, part: BatchPart) -> None:
        """Queue the operations of a part, and start as many as the limits allow."""
        if self._is_over:
            self._is_over = False
            self._shared.running += 1
        part.begin(self._session, self._on_finished)
        self._queue.extend(part.operations)
        self._feed()

    def has_room(self) -> bool:
        """Return whether the queue is short enough to accept another group of operations."""
        return len(self._queue) <= self._bounds.batch_in_flight

    def wake_when(self, awaited: Callable[[], bool], waiter: Waiter) -> None:
        """Wake `waiter` once `awaited()` is true."""
        self._awaited, self._waiter = awaited, waiter
        self._wake_caller()

    def cancel(self) -> None:
        """Drop the queued operations and abandon those in flight. Idempotent."""
        self._queue.clear()
        self._shared.in_flight -= len(self._in_flight)
        for operation in self._in_flight:
            self._cluster.engine.abandon(operation)
            operation.waiter = None
        self._in_flight.clear()
        self._end()

    # ---- Scheduling ----

    def _on_finished(self, operations: Sequence[Operation]) -> None:
        in_flight = self._in_flight
        begun = [operation for operation in operations if operation in in_flight]
        if begun:
            for operation in begun:
                del in_flight[operation]
            self._shared.in_flight -= len(begun)
            self._bytes -= sum([operation.size for operation in begun])
            self._record_outcomes(begun)
            if self._queue and not self._is_feeding:
                half = self._share(self._bounds.batch_in_flight) // 2
                if len(in_flight) <= half:
                    self._feed()
        self._wake_caller()

    def _record_outcomes(self, ended: Sequence[Operation]) -> None:
        """Update the stall detection and the average response size from finished operations."""
        now = self._loop.time()
        if failed := [operation for operation in ended if operation.error is not None]:
            self._is_stuck |= any(
                self._succeeded_at <= operation.began and operation.deadline <= now
                for operation in failed
            )
        if succeeded := len(ended) - len(failed):
            self._succeeded_at, self._is_stuck = now, False
            if not ended[0].is_put:
                size = sum([codec.answer_bytes(each) for each in ended if each.error is None])
                self._shared.note(size / succeeded, succeeded)

    def _feed(self) -> None:
        self._is_feeding = True
        if self._is_stuck and self._ends_at is None:
            self._drop()
        while chunk := self._chunk():
            self._cluster.submit_all(chunk)
        self._is_feeding = False
        if self._queue and not self._in_flight and not self._is_polling:
            self._is_polling = True
            self._loop.call_later(_POLL_S, self._poll)

    def _poll(self) -> None:
        self._is_polling = False
        if self._queue:
            self._feed()
            self._wake_caller()

    def _wake_caller(self) -> None:
        """Wake the caller if the condition that it waits for is true."""
        if not (self._queue or self._in_flight):
            self._end()
        if self._waiter is not None and self._awaited():
            waiter, self._waiter = self._waiter, None
            if not waiter.done():
                waiter.set_result(self)

    def _end(self) -> None:
        """Mark the batch as idle, which frees its share of the client's in-flight limits until more
        operations are added.
        """
        if not self._is_over:
            self._is_over = True
            self._shared.running -= 1

    def _share(self, most: int) -> int:
        """Return this batch's share of a limit that applies to all batches, and at least 1."""
        return max(1, most // max(1, self._shared.running))

    def _chunk(self) -> Sequence[Operation]:
        """Dequeue the operations that may start now, and count them as in flight."""
        bounds, shared, now = self._bounds, self._shared, self._loop.time()
        most, answer_bytes = self._estimate()
        queue, in_flight = self._queue, self._in_flight
        if not queue or len(in_flight) >= most:
            return ()
        most_bytes = self._share(bounds.batch_bytes_in_flight)
        ends_at = now + self._timeout_s if self._ends_at is None else self._ends_at
        own_timeout_s = self._timeout_s if self._ends_at is None else 0.0
        has_room = self._cluster.engine.has_room if ends_at > now else lambda *_: True
        chunk = [*islice(queue, most - len(in_flight))]
        size = sum([operation.size for operation in chunk])
        total_bytes = self._bytes + size + (len(in_flight) + len(chunk)) * answer_bytes
        is_free = shared.in_flight + len(chunk) <= bounds.batch_in_flight
        if not (total_bytes <= most_bytes and is_free and has_room(len(chunk), size)):
            chunk, size = self._fitting(chunk, most_bytes, answer_bytes, has_room)
        for operation in chunk:
            operation.deadline, operation.timeout_s = ends_at, own_timeout_s
            queue.popleft()
        in_flight.update(dict.fromkeys(chunk))
        shared.in_flight += len(chunk)
        self._bytes += size
        return chunk

    def _fitting(
        self,
        operations: Sequence[Operation],
        most_bytes: int,
        answer_bytes: float,
        has_room: Callable[[int, int], bool],
    ) -> tuple[list[Operation], int]:
        """Return the leading operations that fit within the limits, and their total size."""
        shared, most = self._shared, self._bounds.batch_in_flight
        chunk: list[Operation] = []
        size = 0
        for operation in operations:
            count = len(self._in_flight) + len(chunk)
            total_bytes = self._bytes + size + operation.size + (count + 1) * answer_bytes
            # Other batches may occupy the shared in-flight limit for a long time, so each batch is
            # always allowed a few operations.
            is_crowded = shared.in_flight + len(chunk) >= most and count >= _MIN_IN_FLIGHT
            exceeds_limit = count and (total_bytes > most_bytes or is_crowded)
            if exceeds_limit or not has_room(len(chunk) + 1, size + operation.size):
                break
            size += operation.size
            chunk.append(operation)
        return chunk, size

    def _estimate(self) -> tuple[int, float]:
        """Return the limit on operations in flight, and the expected size of a response."""
        most = self._share(self._bounds.batch_in_flight)
        if not self._queue or self._queue[0].is_put:
            return most, 0.0
        average_size = self._shared.average_size
        return (
            (min(most, self._bounds.batch_unseen), 0.0)
            if average_size is None
            else (most, average_size)
        )

    def _drop(self) -> None:
        """Fail all queued operations, because the batch is stalled."""
        while self._queue:
            operation = self._queue.popleft()
            operation.is_done, operation.error = True, error_unsent(operation, STUCK)
            assert operation.waiter is not None
            operation.waiter.set_result(operation)


Step = BatchPart | Callable[[], bool]
"""An item that `steps` yields: a finished group of operations, or a condition to wait for with
`Batch.wake_when`.
"""


def steps(
    parts: Iterable[BatchPart], batch: Batch, *, add: Callable[[BatchPart], None], bounds: Bounds
) -> Iterator[Step]:
    """Drive a batch from the caller's side, yielding finished parts and conditions to wait for.

    Args:
        parts: The input. It is consumed a little ahead of the operations in flight.
        batch: The batch that runs the parts.
        add: Passes a part to the batch in the event loop, preserving the order.
        bounds: The client's limits.
    """
    in_flight: deque[BatchPart] = deque()
    for part in parts:
        if in_flight:
            yield batch.has_room
        if len(in_flight) >= bounds.batch_parts:
            yield in_flight[0].is_finished
        while in_flight and in_flight[0].is_finished():
            yield in_flight.popleft()
        in_flight.append(part)
        add(part)
    while in_flight:
        yield in_flight[0].is_finished
        yield in_flight.popleft()


class BatchResults(Generic[T]):
    """Collects the results of a batch part by part, keeping only keys and results."""

    def __init__(self, answer: Callable[[Operation], T]) -> None:
        self._answer = answer
        self._keys: list[Key] = []
        self._answers: list[T] = []
        self._errors: dict[int, KVError] = {}
        """The errors, by position in the batch."""

    def take(self, part: BatchPart) -> None:
        """Collect the results of a finished part."""
        self._keys += part.keys
        with suppress(KVError):  # Fast path: no operation failed.
            self._answers += [*map(self._answer, part.operations)]
            return
        for operation in part.operations:
            self._take(operation)

    def _take(self, operation: Operation) -> None:
        try:
            self._answers.append(self._answer(operation))
        except KVError as error:
            # Drop the traceback, whose frames would keep all the batch's operations in memory.
            self._errors[len(self._answers)] = error.with_traceback(None)
            self._answers.append(None)  # type: ignore[arg-type]  # Never returned.

    def all(self) -> list[T]:
        """Return the results in order, or raise PartialFailure if any operation failed."""
        if not self._errors:
            return self._answers
        results: dict[Key, object] = {}
        for index, key in enumerate(self._keys):
            # If a key occurs twice and either operation failed, report the error.
            if not isinstance(results.get(key), KVError):
                results[key] = self._errors.get(index, self._answers[index])
        raise PartialFailure(results)
