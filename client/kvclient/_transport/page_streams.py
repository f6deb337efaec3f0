"""Long-lived streams for fetching the pages of scans, one for each node that is used.

Invariants:
- Page requests on one stream do not wait for one another.
- When a stream ends, all its outstanding requests fail.
- A node of version 0.1 reports that it does not support scans.
"""

from __future__ import annotations

import asyncio

from kvproto import kv_pb2 as pb
from kvproto.status import Code, StreamEnded
from kvproto.stream import ClientEnd, dial
from kvproto.tls import TLS

_PATH = "/kvnode.v1.KV/Lists"
_QUIET_S = 2.0
"""Seconds without incoming data after which the node is pinged. If it stays silent for another half
of this time, the stream is closed.
"""


class PageStreams:
    """One client's streams for fetching scan pages, one per node. Use it only in the client's event
    loop.
    """

    def __init__(self, tls: TLS | None = None) -> None:
        self._tls = tls
        self._open: dict[str, PageStream] = {}

    def stream_to(self, address: str) -> PageStream:
        """Return the stream to a node, and open a new one if there is none or it has ended."""
        stream = self._open.get(address)
        if stream is None or stream.is_over:
            stream = self._open[address] = PageStream(address, self._tls)
        return stream

    def stop(self) -> None:
        """Cancel all streams without waiting."""
        for stream in self._open.values():
            stream.stop()

    async def close(self) -> None:
        """Cancel all streams, and wait for them to end."""
        self.stop()
        await asyncio.gather(*(stream.ended() for stream in self._open.values()))


class PageStream:
    """The stream over which scan pages are fetched from one node."""

    def __init__(self, address: str, tls: TLS | None) -> None:
        self._tls = tls
        self._waiting: dict[int, asyncio.Future[pb.ListResponse]] = {}
        self._last = 0
        self._writing = asyncio.Lock()
        self._stream: asyncio.Future[ClientEnd] = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._run(address), name=f"kvclient pages {address}")

    @property
    def is_over(self) -> bool:
        """Whether the stream has ended."""
        return self._task.done()

    async def fetch(self, request: pb.ListRequest) -> pb.ListResponse:
        """Send a request and return its response, which may contain a failure.

        The caller enforces the timeout by cancelling this call.

        Raises:
            StreamEnded: The stream failed.
        """
        self._last += 1
        number = request.id = self._last
        data = request.SerializeToString()
        answer: asyncio.Future[pb.ListResponse] = asyncio.get_running_loop().create_future()
        self._waiting[number] = answer
        try:
            opened = self._stream
            stream = opened.result() if opened.done() else await asyncio.shield(opened)
            if stream.is_writable:
                stream.write_nowait(data)
            else:
                async with self._writing:
                    await stream.write(data)
            return await answer
        finally:
            del self._waiting[number]

    def stop(self) -> None:
        """Cancel the stream without waiting."""
        self._task.cancel()

    async def ended(self) -> None:
        """Wait until the stream has ended."""
        await asyncio.gather(self._task, return_exceptions=True)

    def _on_response(self, data: bytes) -> None:
        page = pb.ListResponse.FromString(data)
        if (answer := self._waiting.get(page.id)) is not None and not answer.done():
            answer.set_result(page)

    async def _run(self, address: str) -> None:
        """Connect, and read responses until the stream ends."""
        stream, why = None, StreamEnded(Code.CANCELLED, "the client was closed")
        try:
            stream = await dial(address, _PATH, timeout_s=_QUIET_S, quiet_s=_QUIET_S, tls=self._tls)
            self._stream.set_result(stream)
            await stream.read_each(self._on_response)
            why = StreamEnded(Code.UNAVAILABLE, "the node closed the stream")
        except StreamEnded as ended:
            why = ended
        finally:
            if stream is not None:
                stream.cancel()
            else:
                self._stream.set_exception(why)
                self._stream.exception()  # mark it as retrieved, in case no request was waiting
            for answer in self._waiting.values():
                if not answer.done():
                    answer.set_exception(StreamEnded(*why.status))
                    answer.exception()
