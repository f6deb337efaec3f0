"""A node's second stream, for large values: they travel there and never delay what is small.

Opened when the first large value is to be sent, or when the node has said that it has a large
answer to give. It lives and dies with the node's first stream, with which it shares the lane: both
streams' answers are answers to the lane's operations, whichever stream they were asked on.

Laws: one large operation a frame; a stream that ends for whatever reason is reported once.
Tests: tests/unit/client/transport/test_bulk_stream.py.
Source: docs/client.md.
Left out: dialling again, which the first stream does for both (`stream`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from google.protobuf.message import DecodeError

from kvclient._base.clock import slept_s
from kvclient._routing.operation import NodeConnection
from kvclient._transport import codec
from kvclient._transport.progress import TransferProgress
from kvproto import kv_pb2 as pb
from kvproto.status import Code, StreamEnded
from kvproto.stream import ClientEnd

log = logging.getLogger("kvclient")

_LOST = (
    Code.UNAVAILABLE,
    Code.DEADLINE_EXCEEDED,
    Code.CANCELLED,
    Code.PERMISSION_DENIED,  # of another cluster
)
"""How a stream ends with its node or its connection, which says nothing of the next."""


class BulkStream:
    """Sends a lane's large operations.

    Args:
        lane: shared with the first stream.
        open_stream: opens a connection of its own.
        hello: the first frame.
        large_bytes: a longer message takes its time.
        epoch: that the client routes by.
        on_frame: takes what the node says.
        on_end: called once with whether the node will have no such stream.
    """

    def __init__(
        self,
        lane: NodeConnection,
        open_stream: Callable[[], Awaitable[ClientEnd]],
        *,
        hello: bytes,
        large_bytes: int,
        epoch: Callable[[], int],
        on_frame: Callable[[pb.PipelineResponse], None],
        on_end: Callable[[bool], None],
    ) -> None:
        self._lane = lane
        self._open_stream = open_stream
        self._hello = hello
        self._large_bytes = large_bytes
        self._epoch = epoch
        self._on_frame = on_frame
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._has_work = asyncio.Event()
        self._has_heard = self._is_refused = False
        self._signs: TransferProgress | None = None
        self._task = self._loop.create_task(self._run(), name=f"kvclient bulk {lane.node}")

    def wake(self) -> None:
        """Something was queued."""
        self._has_work.set()

    def last_sign_at(self, now: float) -> float:
        """Return when there was a sign on this stream that the node lives."""
        return 0.0 if self._signs is None else self._signs.last_at(now)

    async def close(self) -> None:
        """End the stream; nothing is reported any more."""
        self._on_end = lambda _: None
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        try:
            await self._converse()
        except (StreamEnded, DecodeError, *codec.DECODE_ERRORS) as error:
            if isinstance(error, StreamEnded):
                code = error.status.code
                self._is_refused = not self._has_heard and code not in _LOST
                if code is Code.PERMISSION_DENIED:
                    # Another cluster's node: the first stream hears so, too, and then it is known
                    # that nothing was taken. Were it ended here, that would be in doubt.
                    self._on_end = lambda _: None
            # The first stream ends too, and says to whom it matters what it met.
            log.debug("bulk_ended", extra={"node": self._lane.node, "why": str(error)})
        except Exception:
            log.exception("bulk_failed", extra={"node": self._lane.node})
        finally:
            self._on_end(self._is_refused)

    async def _converse(self) -> None:
        stream = await self._open_stream()
        self._signs = TransferProgress(stream, large_bytes=self._large_bytes)
        writer = self._loop.create_task(self._write(stream, self._signs.write))
        try:
            while (data := await stream.read()) is not None:
                self._has_heard = True
                self._on_frame(pb.PipelineResponse.FromString(data))
                del data  # the next may be long in coming
        finally:
            stream.cancel()
            writer.cancel()
            await asyncio.gather(writer, return_exceptions=True)

    async def _write(self, stream: ClientEnd, write: Callable[[bytes], Awaitable[None]]) -> None:
        """Write while there is something to write; the stream does not outlive this."""
        try:
            await write(self._hello)
            while True:
                self._has_work.clear()
                while operations := self._lane.take_bulk():
                    now = self._loop.time()
                    frame = codec.encode_frame(
                        operations, epoch=self._epoch(), now=now, slept_s=slept_s()
                    )
                    await write(frame)
                    del frame, operations  # the next may be long in coming
                await self._has_work.wait()
        finally:
            stream.cancel()
