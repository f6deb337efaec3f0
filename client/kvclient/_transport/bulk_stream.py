"""The bulk stream: a second stream to a node that carries large values, so they do not delay small
ones.

It is opened when the first large value is to be sent, or when the node reports that it has a large
response. It ends together with the main stream and shares its `NodeConnection`: a response on
either stream can answer a request sent on either. The main stream handles reconnection for both.

Invariants:
- Each frame holds one large operation.
- A stream whose connection has failed silently is ended, although the main stream still responds.
- The end of the stream is reported once, whatever its cause.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from google.protobuf.message import DecodeError

from kvclient._base.clock import slept_s
from kvclient._routing.operation import NodeConnection
from kvclient._routing.router import Router
from kvclient._transport import codec
from kvclient._transport.progress import TransferProgress
from kvproto.transport.status import Code, StreamEnded
from kvproto.transport.stream import ClientEnd

log = logging.getLogger("kvclient")

_LOST = (
    Code.UNAVAILABLE,
    Code.DEADLINE_EXCEEDED,
    Code.CANCELLED,
    Code.PERMISSION_DENIED,  # the node belongs to another cluster
)
"""Status codes which mean that the node or the connection was lost, rather than that the node does
not accept a second stream for large values.
"""


class BulkStream:
    """Sends the large operations of one node connection.

    Args:
        connection: The queues, shared with the main stream.
        open_stream: Opens a stream on a new network connection.
        hello: The first frame to send.
        large_bytes: The size above which the progress of a message is tracked.
        router: Supplies the epochs of the client's topology and of its keyspaces.
        on_frame: Called with each encoded frame from the node.
        on_end: Called once when the stream ends, with whether the node refuses bulk streams.
    """

    def __init__(
        self,
        connection: NodeConnection,
        open_stream: Callable[[], Awaitable[ClientEnd]],
        *,
        hello: bytes,
        large_bytes: int,
        router: Router,
        on_frame: Callable[[bytes], None],
        on_end: Callable[[bool], None],
    ) -> None:
        self._connection = connection
        self._open_stream = open_stream
        self._hello = hello
        self._large_bytes = large_bytes
        self._router = router
        self._on_frame = on_frame
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._has_work = asyncio.Event()
        self._has_received = self._is_refused = False
        self._stream: ClientEnd | None = None
        self._progress: TransferProgress | None = None
        self._probed_at = 0.0
        self._task = self._loop.create_task(self._run(), name=f"kvclient bulk {connection.node}")

    def wake(self) -> None:
        """Wake the writer, because an operation was queued."""
        self._has_work.set()

    def ping(self) -> None:
        """Ping the node, if the stream is open."""
        if self._stream is not None:
            self._stream.ping_nowait()

    def last_activity_at(self, now: float) -> float:
        """Return the time of the node's last activity on this stream."""
        return 0.0 if self._progress is None else self._progress.last_at(now)

    def probe(self, now: float, main_at: float) -> None:
        """Ping a quiet stream, and end it if the node has long responded only on the main stream.

        Args:
            now: The current time.
            main_at: The time of the node's last activity on the main stream.
        """
        if self._stream is None:
            return
        bounds, active_at = self._connection.bounds, self.last_activity_at(now)
        if self._probed_at <= active_at:
            if now - active_at >= bounds.silence_ms / 1000:
                self._probed_at = now
                self._stream.ping_nowait()
        elif main_at - self._probed_at >= bounds.reset_ms / 1000:
            self._stream.cancel()

    async def close(self) -> None:
        """Close the stream without calling `on_end`."""
        self._on_end = lambda _: None
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        try:
            await self._serve()
        except (StreamEnded, DecodeError, *codec.DECODE_ERRORS) as error:
            if isinstance(error, StreamEnded):
                code = error.status.code
                self._is_refused = not self._has_received and code not in _LOST
                if code is Code.PERMISSION_DENIED:
                    # The node belongs to another cluster. Let the main stream find that out by
                    # itself, because it then knows that none of its writes was applied. Ending the
                    # main stream from here would make their outcome uncertain.
                    self._on_end = lambda _: None
            # The main stream ends too, and reports the failure to the affected operations.
            fields = {"node": self._connection.node, "why": str(error)}
            log.debug("bulk_ended: node %(node)s: %(why)s", fields, extra=fields)
        except Exception:
            fields = {"node": self._connection.node}
            log.exception("bulk_failed: the stream to node %(node)s failed", fields, extra=fields)
        finally:
            self._on_end(self._is_refused)

    async def _serve(self) -> None:
        self._stream = stream = await self._open_stream()
        self._progress = TransferProgress(stream, large_bytes=self._large_bytes)
        writer = self._loop.create_task(self._write(stream, self._progress))
        try:
            while (data := await stream.read()) is not None:
                self._has_received = True
                self._on_frame(data)
                del data  # free it while waiting for the next frame
        finally:
            stream.cancel()
            writer.cancel()
            await asyncio.gather(writer, return_exceptions=True)

    async def _write(self, stream: ClientEnd, progress: TransferProgress) -> None:
        """Send large operations as they are queued. The stream is cancelled when this ends."""
        try:
            progress.record(self._hello)
            await stream.write(self._hello)
            while True:
                self._has_work.clear()
                while operations := self._connection.take_bulk():
                    now = self._loop.time()
                    frame = codec.encode_frame(
                        operations,
                        epoch=self._router.epoch,
                        keyspace_epoch=self._router.keyspace_epoch,
                        now=now,
                        slept_s=slept_s(self._loop),
                        connection=self._connection,
                    )
                    progress.record(frame)
                    await stream.write(frame)
                    del frame, operations  # free them while waiting for the next frame
                await self._has_work.wait()
        finally:
            stream.cancel()
