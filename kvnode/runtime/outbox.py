"""The send queue of one stream, which decides when queued messages are written as a frame.

A frame costs far more than an operation, so batching makes the difference between 2,000 and 30,000
operations a second. The queue is flushed when it holds half of the operations that are in flight on
the stream, or else after a delay of half the stream's current response time, between 4 and 25 ms.
Frames therefore grow with the load. If only one operation is in flight, there is nothing to wait
for, and its message is written before `push` returns. Any other frame is written on the event
loop's next pass, so that the rest of the turn's messages can join it.

The delay follows the response time because no fixed value fits. 4 ms is too short when the load is
spread over many streams, and a longer delay would slow down a lightly loaded cluster. On five nodes
under repeated network partitions, the adaptive delay gives 0.65 times the p99 latency of a fixed
4 ms, and 0.9 times the CPU time per operation. The upper limit keeps the late responses of a
stopped peer from delaying later requests.

Invariants:
- Messages keep their order, and only one frame is written at a time.
- A frame stays within the limits on operations and bytes. A larger message gets its own frame.
- Adjacent messages of one commit (kvnode.core.base.commits) count as one message, up to the size
  that a receiver accepts.
- The queue's owner bounds its size. The owner replaces a message that `offer` returns with a short
  rejection, and ends a stream that `is_overfull`.
- A message counts against the shared memory budget until it has been written.

See docs/internals/architecture.md.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import islice
from typing import Any, Generic, Protocol, TypeVar

from kvnode.core.base.commits import commit_around
from kvnode.core.constants import FLUSH_MS_MOST, FLUSH_SHARE, FRAME_OPERATIONS_MAX, RECORD_BYTES_MAX
from kvnode.core.messages.events import ReplicaWriteReply
from kvnode.core.requests.quorum.operations import OPERATION_ID_MAX
from kvnode.core.settings import Limits
from kvnode.runtime.memory_budget import MemoryBudget

_OFFER_SHARE = 0.75
"""The share of the queue that `offer` may fill.

The rest is reserved for rejections and for messages that cannot be rejected. Only a receiver that
keeps sending requests without reading the responses can exhaust it.
"""

_SMOOTHING = 4
"""Each sample moves the average response time by the difference divided by this number."""

MessageT = TypeVar("MessageT")


class ResponseTime:
    """Counts outstanding operations, and estimates how long they take to be answered.

    One operation is sampled at a time. It counts as answered once there have been as many responses
    as there were requests up to and including it, so responses may come in any order. An operation
    that is never answered only makes each later sample wait for one more response.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.ms = 0.0
        """The moving average of the samples."""
        self.outstanding = 0
        """The number of operations that have not been answered."""
        self._clock = clock
        self._until_sample = 0
        """The number of responses that complete the current sample, or 0 if there is none."""
        self._sample_began = 0.0

    def begin(self, count: int) -> None:
        """Record the start of `count` operations."""
        self.outstanding += count
        if count and not self._until_sample:
            self._until_sample, self._sample_began = self.outstanding, self._clock()

    def end(self, count: int) -> None:
        """Record `count` responses. Responses beyond the outstanding operations are ignored."""
        self.outstanding -= count if count < self.outstanding else self.outstanding
        if count < self._until_sample:
            self._until_sample -= count
        elif self._until_sample:
            self._until_sample = 0
            self.ms += (1_000 * (self._clock() - self._sample_began) - self.ms) / _SMOOTHING


class InFlight:
    """The unanswered requests between two nodes, in one direction.

    Only client operations on the stream for small messages are worth waiting for when batching, and
    `count` is their number. Requests on the bulk stream and background requests may take long
    however idle the nodes are. They are tracked separately by id, because the response may arrive
    on either stream. A surplus response, such as one to an earlier stream's request, is ignored.
    """

    def __init__(self) -> None:
        self.count = 0
        self.response_time = ResponseTime()
        """The response time of the operations in `count`."""
        self._slow_ids: set[int] = set()

    @property
    def unanswered(self) -> int:
        """The number of all unanswered requests."""
        return self.count + len(self._slow_ids)

    @property
    def is_empty(self) -> bool:
        """Whether every request has been answered."""
        return not self.count and not self._slow_ids

    def begin(self, requests: Iterable[Any], *, is_bulk: bool) -> None:
        """Record requests. Those with id 0 get no response, and are not tracked."""
        count = 0
        for request in requests:
            if not (number := request.id):
                continue
            if is_bulk or number > OPERATION_ID_MAX:
                self._slow_ids.add(number)
            else:
                count += 1
        if count:
            self.response_time.begin(count)
            self.count += count

    def end(self, responses: Iterable[Any]) -> None:
        """Record responses. A message with id 0 answers no request."""
        count, slow_ids = 0, self._slow_ids
        for response in responses:
            first = response.id
            answered = response.more + 1 if type(response) is ReplicaWriteReply else 1
            if slow_ids:
                slow = slow_ids.intersection(range(first, first + answered))
                slow_ids -= slow
                answered -= len(slow)
            if 0 < first <= OPERATION_ID_MAX:
                count += answered
        if count:
            self.response_time.end(count)
            self.count = self.response_time.outstanding


class FrameWriter(Protocol):
    """A stream that can sometimes accept a frame without making the caller wait."""

    @property
    def is_writable(self) -> bool:
        """Whether `write_nowait` may be called now."""

    def write_nowait(self, message: bytes) -> None:
        """Send a frame."""


class ReplyQueue(Protocol[MessageT]):
    """The part of `Outgoing` that a service needs for an accepted stream. It does no I/O."""

    is_closed: bool
    has_lost: bool

    @property
    def is_overfull(self) -> bool:
        """Whether the unsent messages exceed the queue's limit."""

    @property
    def is_idle(self) -> bool:
        """Whether nothing is queued or being written."""

    def push(self, messages: Sequence[MessageT], size: int | None = None) -> None:
        """Queue messages, even beyond the limit."""

    def offer(self, messages: Sequence[MessageT], size: int | None = None) -> list[MessageT]:
        """Queue the messages that fit, and return the others."""

    def force_frame(self, *, at_once: bool = False) -> None:
        """Write a frame even if no message is queued. See `Outgoing.force_frame`."""

    def close(self) -> None:
        """Drop the queued messages."""


class Reader(Protocol):
    """Reads the frames of an accepted stream. On a real node, this is an asyncio task."""

    def cancel(self) -> object:
        """Stop reading, and end the stream."""


class Outgoing(Generic[MessageT]):
    """Queues messages and writes them as frames.

    Args:
        encode: Serializes messages as one frame.
        size: Returns the approximate size of a message in bytes.
        outstanding: Returns the number of operations in flight on the stream, including those
            whose messages are queued.
        response_ms: Returns the stream's current response time in milliseconds.
        limits: The limits on frames and on the queue, and the shortest batching delay.
        budget: The memory that this queue shares with other streams, if any.
    """

    def __init__(
        self,
        encode: Callable[[Sequence[MessageT]], bytes],
        size: Callable[[MessageT], int],
        outstanding: Callable[[], int],
        response_ms: Callable[[], float],
        limits: Limits,
        budget: MemoryBudget | None = None,
    ) -> None:
        self._encode = encode
        self._size = size
        self._outstanding = outstanding
        self._limits = limits
        self._response_ms = response_ms
        self._queue: deque[MessageT] = deque()
        self._bytes = 0
        self._more = 0
        """The operations that the queued range acknowledgements answer, beyond one each."""
        self._offer_bytes = int(_OFFER_SHARE * limits.outbox_bytes)
        self._budget = budget
        self._charged = 0
        """The bytes of the queued messages that have been taken from the budget."""
        self.has_lost = False
        """Whether the queue was closed with messages in it, or during an unfinished write."""
        self.is_closed = False
        """Whether the stream has been abandoned, so that messages are dropped."""
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._waiter: asyncio.Future[None] | None = None
        """The future on which `run` sleeps while no frame is due."""
        self._writer: FrameWriter | None = None
        self._progress: asyncio.Future[None] | None = None
        """The future on which `finish` sleeps."""
        self._is_due = False
        self._is_writing = False
        self._must_send = False
        """Whether a frame must be sent even if no message is queued."""

    @property
    def is_overfull(self) -> bool:
        """Whether the queue exceeds its limit, which means that the receiver is not reading."""
        return self._bytes > self._limits.outbox_bytes

    @property
    def is_idle(self) -> bool:
        """Whether nothing is queued or being written."""
        return not self._queue and not self._is_writing

    def push(self, messages: Sequence[MessageT], size: int | None = None) -> None:
        """Queue messages, even beyond the limit. Pass their total `size` if it is already known."""
        if self.is_closed:
            return
        self._queue.extend(messages)
        self._bytes += sum(map(self._size, messages)) if size is None else size
        for message in messages:
            if type(message) is ReplicaWriteReply:
                self._more += message.more  # type: ignore[attr-defined]
        self.poll()
        # Charge the budget last, so that messages which were written at once never touch it.
        if self._budget is not None and self._bytes > self._charged:
            self._budget.take(self._bytes - self._charged)
            self._charged = self._bytes

    def offer(self, messages: Sequence[MessageT], size: int | None = None) -> list[MessageT]:
        """Like `push`, but queue only the messages that fit, and return the others.

        An idle queue accepts one message of any size. A receiver that reads its responses therefore
        makes progress even if others have used up the shared budget.
        """
        if size is None:
            size = sum(map(self._size, messages))
        is_idle = not self._queue and not self._is_writing
        if (is_idle and len(messages) == 1) or self.is_closed or self._fits(size):
            self.push(messages, size)
            return []
        if len(messages) == 1:
            return [*messages]
        return [left for message in messages for left in self.offer((message,))]

    def _fits(self, size: int) -> bool:
        if self._bytes + size > self._offer_bytes:
            return False
        return self._budget is None or self._budget.has_room(size, held=self._bytes)

    def poll(self) -> None:
        """Write or schedule a frame if one is due. Call this when responses have arrived."""
        if self._queue and not self._is_due:
            outstanding, limits = self._outstanding(), self._limits
            if outstanding <= 1:
                self.write_now()
            elif (
                2 * (len(self._queue) + self._more) >= outstanding
                or self._bytes >= limits.frame_bytes
            ):
                self.flush()
            elif self._timer is None:
                delay_ms = min(FLUSH_SHARE * self._response_ms(), FLUSH_MS_MOST)
                delay_ms = max(limits.flush_after_ms, delay_ms)
                self._timer = self._loop.call_later(delay_ms / 1_000, self.flush)
        # Even with an empty queue, the last response may just have been sent on another stream.
        if self._progress is not None and not self._progress.done():
            self._progress.set_result(None)

    def write_now(self) -> None:
        """Write the queued messages within this call if possible, and otherwise as `flush` does."""
        writer = self._writer
        # Only `run` writes a large frame, because it may have to wait for the stream.
        is_small = bool(self._queue) and self._bytes <= self._limits.bulk_bytes
        if is_small and not self._is_writing and writer is not None and writer.is_writable:
            writer.write_nowait(self._encode(self._take()))
            if self._charged:
                self._release()
        if self._queue:
            self.flush()

    def flush(self) -> None:
        """Write the queued messages as soon as the stream accepts them."""
        self._is_due = True
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def force_frame(self, *, at_once: bool = False) -> None:
        """Write a frame even if no message is queued, in order to deliver the frame's header.

        With `at_once`, an idle stream gets the frame within this call, which is cheaper. Otherwise
        everything that becomes due in this pass of the event loop shares the frame.
        """
        waiter, writer = self._waiter, self._writer
        is_waiting = at_once and not self._queue and waiter is not None and not waiter.done()
        if is_waiting and writer is not None and writer.is_writable:
            writer.write_nowait(self._encode([]))
            return
        self._must_send = True
        self.flush()

    async def finish(self) -> None:
        """Wait until every outstanding operation has been answered, or the queue is closed."""
        while (not self.is_idle or self._outstanding() > 0) and not self.is_closed:
            self._progress = self._loop.create_future()
            await self._progress

    def close(self) -> None:
        """Drop the queued messages, and make `run` return after the frame that it is writing."""
        self.has_lost |= not self.is_idle
        self.is_closed = True
        self._queue.clear()
        self._bytes = 0
        self._take()
        self._release()
        self.flush()
        self.poll()

    async def run(
        self, write: Callable[[bytes], Awaitable[Any]], writer: FrameWriter | None = None
    ) -> None:
        """Write frames until the queue is closed or `write` raises.

        Args:
            write: Sends a frame, and waits while the receiver applies backpressure.
            writer: The same stream, if it can also send without waiting.
        """
        self._writer = writer
        while not self.is_closed:
            if self._is_due and (self._queue or self._must_send):
                await self._write_frame(write)
                continue
            self._is_due = False
            self.poll()
            if not self._is_due:
                self._waiter = self._loop.create_future()
                await self._waiter

    async def _write_frame(self, write: Callable[[bytes], Awaitable[Any]]) -> None:
        messages = self._take()
        # The frame keeps its part of the budget until it is written, even if the queue is closed.
        held = self._charged - self._bytes if self._charged else 0
        self._charged -= held
        self._is_writing = True
        try:
            await write(self._encode(messages))
        finally:
            if self._budget is not None:
                self._budget.give_back(held)
        self._is_writing = False

    def _release(self) -> None:
        """Return the bytes of the messages that have left the queue to the budget."""
        if self._budget is not None and self._charged > self._bytes:
            self._budget.give_back(self._charged - self._bytes)
            self._charged = self._bytes

    def _take(self) -> list[MessageT]:
        """Remove the messages of the next frame from the queue: all that fit, but at least one."""
        queue, limits = self._queue, self._limits
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._more = 0  # any messages that remain are due anyway
        self._must_send = False
        if len(queue) <= limits.frame_operations and self._bytes <= limits.frame_bytes:
            messages = list(queue)
            queue.clear()
            self._bytes = 0
            return messages
        count, taken = self._fitting(limits.frame_operations, limits.frame_bytes)
        start, end = commit_around(queue, count)
        if start < end:
            count, taken = self._fitting(start or min(end, FRAME_OPERATIONS_MAX), RECORD_BYTES_MAX)
        self._bytes -= taken
        return [queue.popleft() for _ in range(count)]

    def _fitting(self, most: int, most_bytes: int) -> tuple[int, int]:
        """Return how many of the first messages fit these limits (at least one), and their size."""
        count = taken = 0
        for size in map(self._size, islice(self._queue, most)):
            if count and taken + size > most_bytes:
                break
            count, taken = count + 1, taken + size
        return count, taken
