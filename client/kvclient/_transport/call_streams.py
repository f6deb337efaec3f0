"""Long-lived streams that carry concurrent calls, one for each method and node that is used.

Scans, the change feed and data commands all use them (kvclient._transport.call_methods). Calls that
start in the same pass of the event loop share one write to the socket, so that the node can handle
them in one turn.

Invariants:
- The calls on one stream do not wait for one another.
- When a stream ends, all its outstanding calls fail: with `Unanswered` if the node may have
  received the request, and otherwise with a plain `StreamEnded`.
- A call that is cancelled or times out is never sent afterwards. If it has been sent, it is
  cancelled at the node, provided that its method has a cancellation.
- Requests beyond a method's `window` wait in the client, for at most half of their timeout.
- A node whose stream has failed counts as failing until a new stream to it is ready.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Generic

from kvclient._transport.call_methods import Method, ResponseT
from kvclient._transport.version_gate import VersionGate
from kvclient.errors import InvalidRequest, KVError
from kvproto import kv_pb2 as pb
from kvproto.transport.messages import MESSAGE_BYTES_MAX
from kvproto.transport.status import Code, Status, StreamEnded, Unanswered
from kvproto.transport.stream import ClientEnd, dial
from kvproto.transport.tls import TLS

_QUIET_S = 2.0
"""Seconds without incoming data after which the node is pinged. If it stays silent for another half
of this time, the stream is closed.
"""
_PROBE_S = 1.0
"""The least time between two attempts to reconnect to a failing node in the background."""
_NODE_CLOSED = Status(Code.UNAVAILABLE, "the node closed the stream")
CROWDED_OUT = Status(Code.ABORTED, "it is busy with other requests of this client")
TIMED_OUT = Status(Code.DEADLINE_EXCEEDED, "timed out waiting for a response")


class CallStreams(Generic[ResponseT]):
    """One client's streams of one method. Use it only in the client's event loop."""

    def __init__(self, method: Method[ResponseT], tls: TLS | None, versions: VersionGate) -> None:
        self._method, self._tls, self.versions = method, tls, versions
        self._latest: dict[str, CallStream[ResponseT]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        """The tasks of the open streams, including replaced ones that still await responses."""
        self._is_stopped = False
        self.cluster_id = b""

    def stream_to(self, address: str) -> CallStream[ResponseT]:
        """Return the stream to a node, and open a new one if there is none that takes calls."""
        stream = self._latest.get(address)
        if stream is None or stream.is_over:
            stream = self._latest[address] = self._open(address, is_retry=stream is not None)
            self._tasks.add(stream.task)
            stream.task.add_done_callback(self._tasks.discard)
        return stream

    def _open(self, address: str, *, is_retry: bool) -> CallStream[ResponseT]:
        return CallStream(
            self._method,
            address,
            self._tls,
            self.cluster_id,
            versions=self.versions,
            is_retry=is_retry,
        )

    def is_failing(self, address: str) -> bool:
        """Return whether other nodes should be preferred, and if so reconnect now and then."""
        if (stream := self._latest.get(address)) is None:
            return False
        is_due = asyncio.get_running_loop().time() > stream.opened_at + _PROBE_S
        if stream.is_over and is_due and not self._is_stopped:
            stream = self.stream_to(address)
        return stream.is_failing

    def stop(self) -> None:
        """Cancel all streams without waiting."""
        self._is_stopped = True
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Cancel all streams, and wait for them to end."""
        self.stop()
        await asyncio.gather(*self._tasks, return_exceptions=True)


class CallStream(Generic[ResponseT]):
    """The stream of one method to one node."""

    def __init__(
        self,
        method: Method[ResponseT],
        address: str,
        tls: TLS | None,
        cluster_id: bytes,
        *,
        versions: VersionGate,
        is_retry: bool,
    ) -> None:
        self._versions = versions
        self._method, self._tls, self._cluster_id = method, tls, cluster_id
        self._loop = asyncio.get_running_loop()
        self.is_retry, self.opened_at = is_retry, self._loop.time()
        self._wire: ClientEnd | None = None
        self.is_ready = False
        """Whether the stream is connected, and the node has answered any greeting."""
        self._is_leaving = False
        """Whether the stream is closed as soon as its calls have ended."""
        self._waiting: dict[int, asyncio.Future[ResponseT | KVError]] = {}
        self._unsent: dict[int, bytes] = {}
        self._has_unsent = asyncio.Event()
        self._free = method.window
        """The number of requests that can be sent before the next response."""
        self._last_id = 0
        self._why = Status(Code.CANCELLED, "the client was closed")
        """The status with which the outstanding calls fail when the stream has ended."""
        self.task = asyncio.create_task(self._run(address), name=f"kvclient {address}{method.path}")
        self.task.add_done_callback(self._fail_all)

    @property
    def is_over(self) -> bool:
        """Whether the stream takes no further calls."""
        return self._is_leaving or self.task.done()

    @property
    def is_failing(self) -> bool:
        """Whether other nodes should be preferred."""
        return self.is_over or (self.is_retry and not self.is_ready)

    @property
    def received_at(self) -> float:
        """When the node last sent any bytes, as a time of the event loop; 0 until `is_ready`."""
        return self._wire.received_at if self._wire is not None and self.is_ready else 0.0

    def call(
        self,
        request: pb.ListRequest | pb.ChangesRequest | pb.CommandsRequest,
        deadline: float | None = None,
    ) -> asyncio.Future[ResponseT | KVError]:
        """Queue a request, and return a future for its response or for the error that refuses it.

        The future raises StreamEnded if the stream ends or the deadline passes first, or if the
        method's `error_of` returns one. Cancelling the future cancels the call.

        Args:
            request: The request, whose id this method sets.
            deadline: A time of the event loop, or None if the caller enforces its own timeout.
        """
        self._last_id = number = request.id = self._last_id + 1
        data = request.SerializeToString()
        answer: asyncio.Future[ResponseT | KVError] = self._loop.create_future()
        if len(data) > MESSAGE_BYTES_MAX:
            text = f"a request of {len(data):,} bytes is too large to send"
            answer.set_result(InvalidRequest(text))
            return answer
        self._waiting[number] = answer
        self._send(number, data)
        timer = None
        if deadline is not None:
            timer = self._loop.call_at(deadline, self._fail, number, TIMED_OUT)
        elif len(self._unsent) > self._free:
            timer = self._loop.call_later(request.timeout_ms / 2_000, self._fail_if_unsent, number)
        answer.add_done_callback(partial(self._on_call_ended, number, timer))
        return answer

    def flush(self) -> None:
        """Write the queued requests now instead of in the loop's next pass, if there is room."""
        while self._unsent and self.is_ready and self._wire and self._wire.is_writable:
            self._wire.write_nowait(self._unsent.pop(next(iter(self._unsent))))

    def _send(self, number: int, data: bytes) -> None:
        """Queue a message behind all others. It replaces an unsent one with the same id."""
        self._unsent.pop(number, None)
        self._unsent[number] = data
        self._has_unsent.set()

    def _on_call_ended(self, number: int, timer: asyncio.TimerHandle | None, _: object) -> None:
        if timer is not None:
            timer.cancel()
        if self._waiting.pop(number, None) is not None:
            was_sent = self._unsent.pop(number, None) is None
            if was_sent and self._method.cancellation:
                self._send(number, self._method.cancellation(number))
        if self._is_leaving and not self._waiting:
            self.task.cancel()

    def _fail(self, number: int, status: Status) -> None:
        if (answer := self._waiting.get(number)) is None or answer.done():
            return
        if self._unsent.pop(number, None) is None:
            answer.set_exception(Unanswered(*status))
        else:
            del self._waiting[number]
            answer.set_exception(StreamEnded(*status))

    def _fail_if_unsent(self, number: int) -> None:
        if number in self._unsent:
            self._fail(number, CROWDED_OUT)

    def _fail_all(self, _: object) -> None:
        for number in list(self._waiting):
            self._fail(number, self._why)

    def _on_message(self, response: ResponseT) -> None:
        """Look at a message before it is handled. The first may be the answer to the greeting."""

    def _on_ready(self, wire: ClientEnd) -> None:
        """Note that the stream has become ready."""

    def _leave(self) -> None:
        self._is_leaving = True
        if not self._waiting:
            self.task.cancel()

    def _on_response(self, data: bytes) -> None:
        self._on_message(response := self._method.parse(data))
        self._free += 1
        if self._unsent:
            self._has_unsent.set()
        if _is_closing(response):
            self._leave()
        elif (answer := self._waiting.pop(response.id, None)) is not None and not answer.done():
            if not response.HasField("failure"):
                answer.set_result(response)
            elif isinstance(error := self._method.error_of(response.failure), KVError):
                answer.set_result(error)
            else:
                answer.set_exception(error)

    async def _run(self, address: str) -> None:
        """Connect, and read responses until the stream ends."""
        try:
            await self._versions.check(address, _QUIET_S)
            self._wire = stream = await dial(
                address, self._method.path, timeout_s=_QUIET_S, quiet_s=_QUIET_S, tls=self._tls
            )
            try:
                if self._method.greeting:
                    await self._greet(stream, self._method.greeting(self._cluster_id))
                self.is_ready = True
                self._on_ready(stream)
                writer = asyncio.create_task(self._write(stream))
                try:
                    await stream.read_each(self._on_response)
                finally:
                    writer.cancel()
            finally:
                stream.cancel()
            self._why = _NODE_CLOSED
        except StreamEnded as ended:
            self._why = ended.status
        finally:
            self._versions.forget(address)

    async def _greet(self, stream: ClientEnd, greeting: bytes) -> None:
        """Wait until the node has answered the greeting, or raise StreamEnded."""
        await stream.write(greeting)
        if (data := await stream.read()) is None:
            raise StreamEnded(*_NODE_CLOSED)
        self._on_message(response := self._method.parse(data))
        if _is_closing(response):
            raise StreamEnded(*_NODE_CLOSED)
        if response.failure.code == pb.UNAVAILABLE:
            raise StreamEnded(Code.UNAVAILABLE, response.failure.message)

    async def _write(self, stream: ClientEnd) -> None:
        with suppress(StreamEnded):  # The reader reports why the stream ended.
            while True:
                await self._has_unsent.wait()
                self._has_unsent.clear()
                if not stream.is_writable:
                    await stream.write()  # Requests count as sent only if the stream is still open.
                numbers = [*islice(self._unsent, min(self._free, len(self._unsent)))]
                self._free -= len(numbers)
                await stream.write(*map(self._unsent.pop, numbers))


def _is_closing(response: object) -> bool:
    """Return whether a message is no response, but asks the client to move to another node."""
    return isinstance(response, pb.CommandsResponse) and response.closing
