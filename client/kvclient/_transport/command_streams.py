"""Long-lived streams of the call `KV.Commands`, one for each node that is used.

A stream first sends an empty request, and carries commands only once that has been answered. So if
a node is down, too old, or rejects the credentials, the commands have certainly not run.

Invariants:
- A request fails with `Unanswered` if the node may have received it, and otherwise with a plain
  `StreamEnded`.
- Cancelling a request ends its blocking command on the node.
- A node whose stream has failed counts as failing until a new stream to it has been answered.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from kvproto import kv_pb2 as pb
from kvproto.status import Code, Status, StreamEnded, Unanswered
from kvproto.stream import ClientEnd, dial
from kvproto.tls import TLS

_PATH = "/kvnode.v1.KV/Commands"
_QUIET_S = 2.0
"""Seconds without incoming data after which the node is pinged. If it stays silent for another half
of this time, the stream is closed.
"""
_PROBE_S = 1.0
"""The least time between two attempts to reconnect to a failing node in the background."""


class CommandStreams:
    """One client's streams for commands. Use it only in the client's event loop."""

    def __init__(self, tls: TLS | None = None) -> None:
        self._tls = tls
        self._latest: dict[str, CommandStream] = {}
        self._open: set[CommandStream] = set()
        self._is_stopped = False
        self.cluster_id = b""

    def stream_to(self, address: str) -> CommandStream:
        """Return the stream to a node, and open a new one if there is none that takes requests."""
        stream = self._latest.get(address)
        if stream is None or stream.is_over:
            is_retry = stream is not None
            stream = CommandStream(address, self._tls, self.cluster_id, is_retry=is_retry)
            self._latest[address] = stream
            self._open.add(stream)
            stream.task.add_done_callback(lambda _, ended=stream: self._open.discard(ended))  # type: ignore[misc]
        return stream

    def is_failing(self, address: str) -> bool:
        """Return whether other nodes should be preferred, and if so reconnect now and then."""
        if (stream := self._latest.get(address)) is None:
            return False
        is_due = asyncio.get_running_loop().time() > stream.opened_at + _PROBE_S
        if stream.is_over and is_due and not self._is_stopped:
            stream = self.stream_to(address)
        return stream.is_over or (stream.is_retry and not stream.is_ready)

    def stop(self) -> None:
        """Cancel all streams without waiting."""
        self._is_stopped = True
        for stream in self._open:
            stream.task.cancel()

    async def close(self) -> None:
        """Cancel all streams, and wait for them to end."""
        self.stop()
        await asyncio.gather(*(stream.task for stream in self._open), return_exceptions=True)


class CommandStream:
    """The stream over which one node gets commands."""

    def __init__(self, address: str, tls: TLS | None, cluster_id: bytes, *, is_retry: bool) -> None:
        self._tls, self._cluster_id = tls, cluster_id
        self._loop = asyncio.get_running_loop()
        self.is_retry, self.opened_at = is_retry, self._loop.time()
        self.is_ready = False
        """Whether the node has answered the empty request."""
        self._is_leaving = False
        self._waiting: dict[int, asyncio.Future[pb.CommandsResponse]] = {}
        self._unsent: dict[int, pb.CommandsRequest] = {}
        self._has_unsent = asyncio.Event()
        self._last = 0
        self._why = Status(Code.CANCELLED, "the client was closed")
        self.task = asyncio.create_task(self._run(address), name=f"kvclient commands {address}")
        self.task.add_done_callback(self._fail_all)

    @property
    def is_over(self) -> bool:
        """Whether the stream takes no further requests."""
        return self._is_leaving or self.task.done()

    async def call(self, request: pb.CommandsRequest, deadline: float) -> pb.CommandsResponse:
        """Send a request, and return its response. `deadline` is a time of the event loop.

        Raises:
            Unanswered: The request was sent, and the stream or the time has ended.
            StreamEnded: The request was not sent.
        """
        self._last = number = request.id = self._last + 1
        answer: asyncio.Future[pb.CommandsResponse] = self._loop.create_future()
        self._waiting[number] = answer
        self._unsent[number] = request
        self._has_unsent.set()
        timed_out = Status(Code.DEADLINE_EXCEEDED, "timed out waiting for a response")
        timer = self._loop.call_at(deadline, partial(self._fail, number, timed_out))
        try:
            return await answer
        finally:
            timer.cancel()
            is_unanswered = self._waiting.pop(number, None) is not None
            if self._unsent.pop(number, None) is None and is_unanswered:
                self._unsent[number] = pb.CommandsRequest(id=number, cancel=True)
                self._has_unsent.set()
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

    def _fail_all(self, _: object) -> None:
        for number in list(self._waiting):
            self._fail(number, self._why)

    def _on_response(self, data: bytes) -> None:
        response = pb.CommandsResponse.FromString(data)
        if response.closing:
            self._is_leaving = True
            if not self._waiting:
                self.task.cancel()
        elif (answer := self._waiting.pop(response.id, None)) is not None and not answer.done():
            answer.set_result(response)

    async def _run(self, address: str) -> None:
        """Connect, and read responses until the stream ends."""
        try:
            stream = await dial(address, _PATH, timeout_s=_QUIET_S, quiet_s=_QUIET_S, tls=self._tls)
            try:
                await self._greet(stream)
                self.is_ready = True
                writer = asyncio.create_task(self._write(stream))
                try:
                    await stream.read_each(self._on_response)
                finally:
                    writer.cancel()
            finally:
                stream.cancel()
            self._why = Status(Code.UNAVAILABLE, "the node closed the stream")
        except StreamEnded as ended:
            self._why = ended.status

    async def _greet(self, stream: ClientEnd) -> None:
        """Wait until the node has answered an empty request, or raise StreamEnded."""
        await stream.write(pb.CommandsRequest(cluster_id=self._cluster_id).SerializeToString())
        response = pb.CommandsResponse.FromString(data) if (data := await stream.read()) else None
        if data is None or (response is not None and response.closing):
            raise StreamEnded(Code.UNAVAILABLE, "the node closed the stream")
        if response is not None and response.failure.code == pb.UNAVAILABLE:
            raise StreamEnded(Code.UNAVAILABLE, response.failure.message)

    async def _write(self, stream: ClientEnd) -> None:
        with suppress(StreamEnded):  # The reader reports why the stream ended.
            while True:
                await self._has_unsent.wait()
                self._has_unsent.clear()
                await stream.write()  # Requests count as sent only if the stream is still open.
                requests, self._unsent = self._unsent, {}
                await stream.write(*(each.SerializeToString() for each in requests.values()))
