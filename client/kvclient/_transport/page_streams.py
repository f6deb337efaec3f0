"""Connections on which pages of listings are asked for: one to each node that is, kept open.

Laws: pages under way on one connection do not wait for one another; all that a connection still
owes ends with it; a node of 0.1 says that it knows no listings.
Tests: tests/unit/client/calls/test_scan_position.py.
Source: proto/kvproto/kv.proto. Left out: which node is asked (`paging`).
"""

from __future__ import annotations

import asyncio

from kvproto import kv_pb2 as pb
from kvproto.status import Code, StreamEnded
from kvproto.stream import ClientEnd, dial
from kvproto.tls import TLS

_PATH = "/kvnode.v1.KV/Lists"
_QUIET_S = 2.0
"""After so long without a byte a node is asked whether it is there, and given up half as long
after."""


class PageStreams:
    """The connections of one client. Lives in its event loop."""

    def __init__(self, tls: TLS | None = None) -> None:
        self._tls = tls
        self._open: dict[str, _PageStream] = {}

    async def ask(self, address: str, request: pb.ListRequest, left_s: float) -> pb.ListResponse:
        """Return what a node answers, a failure included. Raises: StreamEnded."""
        stream = self._open.get(address)
        if stream is None or stream.is_over:
            stream = self._open[address] = _PageStream(address, self._tls)
        try:
            async with asyncio.timeout(left_s):
                return await stream.ask(request)
        except TimeoutError as exc:
            raise StreamEnded(Code.DEADLINE_EXCEEDED, "no answer in time") from exc

    def stop(self) -> None:
        """Have them all end."""
        for stream in self._open.values():
            stream.stop()

    async def close(self) -> None:
        """End them all, and wait for that."""
        self.stop()
        await asyncio.gather(*(stream.ended() for stream in self._open.values()))


class _PageStream:
    """One connection."""

    def __init__(self, address: str, tls: TLS | None) -> None:
        self._tls = tls
        self._waiting: dict[int, asyncio.Future[pb.ListResponse]] = {}
        self._last = 0
        self._writing = asyncio.Lock()
        self._stream: asyncio.Future[ClientEnd] = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._run(address), name=f"kvclient pages {address}")

    @property
    def is_over(self) -> bool:
        """Whether nothing can be asked here any more."""
        return self._task.done()

    async def ask(self, request: pb.ListRequest) -> pb.ListResponse:
        """Return the answer. Raises: StreamEnded."""
        self._last += 1
        number = request.id = self._last
        data = request.SerializeToString()
        answer: asyncio.Future[pb.ListResponse] = asyncio.get_running_loop().create_future()
        self._waiting[number] = answer
        try:
            stream = await asyncio.shield(self._stream)
            async with self._writing:
                await stream.write(data)
            return await answer
        finally:
            del self._waiting[number]

    def stop(self) -> None:
        """Have it end."""
        self._task.cancel()

    async def ended(self) -> None:
        """Return once it has."""
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self, address: str) -> None:
        """Read answers until the connection ends."""
        stream, why = None, StreamEnded(Code.CANCELLED, "the client was closed")
        try:
            stream = await dial(address, _PATH, timeout_s=_QUIET_S, quiet_s=_QUIET_S, tls=self._tls)
            self._stream.set_result(stream)
            while (data := await stream.read()) is not None:
                page = pb.ListResponse.FromString(data)
                if (answer := self._waiting.get(page.id)) is not None and not answer.done():
                    answer.set_result(page)
            why = StreamEnded(Code.UNAVAILABLE, "the node has ended the stream")
        except StreamEnded as ended:
            why = ended
        finally:
            if stream is not None:
                stream.cancel()
            else:
                self._stream.set_exception(why)
                self._stream.exception()  # somebody may have waited, or nobody
            for answer in self._waiting.values():
                if not answer.done():
                    answer.set_exception(StreamEnded(*why.status))
                    answer.exception()
