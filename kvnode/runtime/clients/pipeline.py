"""The node's state for one client stream: its outstanding operations and its queued responses.

A client may open a second stream, its *bulk* stream, for large values. A large response is sent on
that stream wherever its request arrived, so that it never delays small responses.

Invariants:
- A read whose value does not fit in this stream's queue, or in the memory budget of all clients, is
  answered with a short OVERLOADED failure. A failed condition is then reported without the value.
- A client that keeps sending requests without reading the responses loses its stream.
- A client with outstanding operations receives a frame in at least every second heartbeat interval.

kvnode.runtime.clients.service limits the operations and bytes that a client may have outstanding.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence

from kvnode.core.constants import OVERLOADED_RETRY_MS
from kvnode.core.messages.events import (
    Detail,
    DigestResult,
    ErrorCode,
    Failure,
    GetResult,
    Outcome,
    PutResult,
    Result,
    SessionId,
)
from kvnode.core.settings import Limits
from kvnode.runtime.clients.conditional_results import without_value
from kvnode.runtime.clients.latencies import Latencies, PendingOperations
from kvnode.runtime.memory_budget import MemoryBudget
from kvnode.runtime.outbox import Outgoing, Reader, ReplyQueue, ResponseTime

_FASTEST_MS = 1_000
"""The length of the windows in which the shortest transit time of a client's frames is measured.

The current window and the previous one count. They are long enough, because frames that were
delayed together are read within a much shorter time. They should not be longer, because after the
client's machine has been paused, all its requests look late until both windows have passed.
"""
_QUEUE_FULL = "too many responses are waiting to be read by clients"

Encode = Callable[["ClientStream", Sequence[Result]], bytes]


class ClientStream:
    """One client's Pipeline stream.

    Args:
        session: The stream's id on this node.
        encode: Serializes results as one frame.
        limits: The limits on frames and on the queue of responses.
        waiting: Returns how many of a session's operations are queued in admission control.
        requests: The memory budget for the admitted requests of all clients.
        responses: The memory budget for the unsent responses of all clients.
        latencies: The histograms that record how long operations take.
        new_queue: Creates the queue of responses, from the arguments of `Outgoing`.
    """

    def __init__(
        self,
        session: SessionId,
        encode: Encode,
        limits: Limits,
        *,
        waiting: Callable[[SessionId], int],
        requests: MemoryBudget,
        responses: MemoryBudget,
        latencies: Latencies,
        new_queue: Callable[..., ReplyQueue[Result]] = Outgoing,
    ) -> None:
        self.session = session
        self.pending = PendingOperations(latencies, session)
        self.outstanding = 0
        """The number of operations whose responses have not been written to a frame yet."""
        self.outstanding_bytes = 0
        """The size of their requests. Each response releases the average size of a request."""
        self.held_bytes = 0
        """The part of `outstanding_bytes` that was admitted and counts against the budget."""
        self.needs_topology = False
        """Whether the next frame must carry the topology, because the client's is older."""
        self.epoch = 0
        """The newest epoch that this node has requested from its peers because of this client."""
        self.is_too_slow = False
        """Whether the stream was ended because the client did not read its responses."""
        self.reader: Reader | None = None
        """The stream's reader, which the transport sets."""
        self.pair = b""
        """The id that links this stream with the client's other one, or empty if there is none."""
        self.bulk: ClientStream | None = None
        """The client's stream for large responses, if it has one."""
        self.wants_bulk = False
        """Whether the next frame must ask the client to open a bulk stream."""
        self._encode_frame = encode
        self._waiting = waiting
        self._requests = requests
        self._frames = 0
        self._frames_at_heartbeat = 0
        self._fastest_ms = self._fastest_before_ms = math.inf
        self._fastest_since_ms = -_FASTEST_MS - 1
        self._bulk_bytes = limits.bulk_bytes
        self._response_time = ResponseTime()
        self.outgoing = new_queue(
            self._encode,
            lambda result: payload((result,)),
            self._running,
            lambda: self._response_time.ms,
            limits,
            responses,
        )

    def expect(self, count: int, size: int = 0) -> None:
        """Record `count` operations that will be answered here, whose frame had `size` bytes."""
        self.outstanding += count
        self.outstanding_bytes += size
        self._response_time.begin(count)

    def hold(self, size: int) -> None:
        """Charge an admitted frame to the budget. A rejected frame holds no memory."""
        self.held_bytes += size
        self._requests.take(size)

    def forget(self) -> None:
        """Release the stream's requests, because the client has disconnected."""
        self._requests.give_back(self.held_bytes)
        self.outstanding_bytes = self.held_bytes = 0
        self.pending.forget()

    @property
    def is_busy(self) -> bool:
        """Whether any response has not been completely sent, here or on the bulk stream."""
        is_done = self.outstanding <= 0 and self.outgoing.is_idle
        return not is_done or (self.bulk is not None and self.bulk.is_busy)

    def push(self, results: list[Result]) -> None:
        """Queue responses, and end the stream if the client has stopped reading them."""
        size = payload(results)
        if size > self._bulk_bytes and any(map(self._is_large, results)):
            left = self.outgoing.offer(self._push_large(results))
        else:
            left = self.outgoing.offer(results, size)
        if left:
            self.outgoing.push([self.shortened(result) for result in left])
            if self.outgoing.is_overfull and not self.is_too_slow:
                self.is_too_slow = True
                self.end()
        self.pending.end(results)  # last, so that the metrics do not delay the frame

    def shortened(self, result: Result) -> Result:
        """Return the response to send instead of one that does not fit in this stream's queue."""
        # After one response time, the client has read most of what fills the queue now.
        return shortened(result, retry_ms=max(OVERLOADED_RETRY_MS, int(self._response_time.ms)))

    def delay_ms(self, sent_ms: int, now_ms: int) -> int:
        """Return how much longer a frame was in transit than the fastest recent frame.

        Args:
            sent_ms: The client's monotonic clock when it sent the frame. If this is 0, the client
                reports no times, and the result is 0.
            now_ms: This node's monotonic clock, which has a different origin.
        """
        if not sent_ms:
            return 0
        transit_ms = now_ms - sent_ms
        if now_ms - self._fastest_since_ms > _FASTEST_MS:
            # Forget old minimums, because a pause sets the client's clock back permanently.
            self._fastest_before_ms, self._fastest_since_ms = self._fastest_ms, now_ms
            self._fastest_ms = transit_ms
        elif transit_ms < self._fastest_ms:
            self._fastest_ms = transit_ms
        return int(transit_ms - min(self._fastest_ms, self._fastest_before_ms))

    def heartbeat(self) -> bool:
        """Send an empty frame if the stream is busy and has sent none since the previous call.

        Returns:
            Whether the stream is busy.
        """
        if not self.is_busy:
            return False
        if self._frames == self._frames_at_heartbeat:
            self.outgoing.force_frame()
        self._frames_at_heartbeat = self._frames
        return True

    def end(self) -> None:
        """End the stream, even if operations are outstanding."""
        self.outgoing.close()
        if self.reader is not None:
            self.reader.cancel()

    def _is_large(self, result: Result) -> bool:
        if type(result) is PutResult:
            return len(result.number) > self._bulk_bytes
        if type(result) is not GetResult:
            return False
        if result.detail is not None:
            return payload((result,)) > self._bulk_bytes
        value = result.value
        return value is not None and len(value) > self._bulk_bytes

    def _push_large(self, results: list[Result]) -> list[Result]:
        """Queue the large responses on the bulk stream, and return those to send on this one."""
        bulk = self.bulk
        if bulk is None or bulk.outgoing.is_closed:
            self.wants_bulk = True
            return results
        large = [result for result in results if self._is_large(result)]
        left = bulk.outgoing.offer(large)
        self._complete(len(large) - len(left))
        bulk.expect(len(large) - len(left))
        # Send the rejections on this stream, where they do not wait behind the full bulk queue.
        rejections = [bulk.shortened(result) for result in left]
        return rejections + [result for result in results if not self._is_large(result)]

    def _running(self) -> int:
        """Return how many responses can be expected soon, which excludes queued operations."""
        if self.outstanding <= 1:
            return self.outstanding
        return max(1, self.outstanding - self._waiting(self.session))

    def _complete(self, count: int) -> None:
        """Record that `count` operations have been answered, and release their requests' memory."""
        self.outstanding_bytes -= self.outstanding_bytes * count // max(1, count, self.outstanding)
        if (released := self.held_bytes - self.outstanding_bytes) > 0:
            self.held_bytes -= released
            self._requests.give_back(released)
        self.outstanding -= count
        self._response_time.end(count)

    def _encode(self, results: Sequence[Result]) -> bytes:
        self._frames += 1
        self._complete(len(results))
        return self._encode_frame(self, results)


def shortened(result: Result, *, retry_ms: int = OVERLOADED_RETRY_MS) -> Result:
    """Return a short response in place of a result with a value. A read fails as OVERLOADED."""
    if isinstance(result, PutResult):
        return without_value(result, _QUEUE_FULL, retry_ms)
    if not isinstance(result, GetResult):
        return result
    failure = Failure(result.id, ErrorCode.OVERLOADED, Outcome.NONE, _QUEUE_FULL, retry_ms, ())
    return failure if payload((failure,)) < payload((result,)) else result


def payload(results: Iterable[Result]) -> int:
    """Return the approximate total size of responses in bytes."""
    size = 0
    for result in results:
        if isinstance(result, GetResult):
            size += 64 + len(result.value or b"") + len(result.context)
            if result.detail is not None:
                size += _detail_bytes(result.detail)
        elif isinstance(result, DigestResult):
            size += 16
        elif isinstance(result, Failure):
            size += 128 + len(result.message)
        else:
            size += 128 + len(result.context)
            if result.number:  # The result of a conditional operation can hold a whole value.
                size += len(result.number)
    return size


def _detail_bytes(detail: Detail) -> int:
    """Return the approximate size of a read's siblings and explanation, if all values are sent."""
    siblings = sum(128 + len(sibling.value) for sibling in detail.siblings)
    return 256 + siblings + 256 * len(detail.replicas)
