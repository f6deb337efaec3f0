"""One node's Pipeline stream: dial, write frames, read frames, dial again.

Carries out what a lane and the engine decide. Laws: at most one write is in progress; a stream that
ends for whatever reason is reported to the engine exactly once; `close` leaves no task behind.
Tests: tests/unit/client/api/test_client.py and test_aio.py.
Source: docs/client.md.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Protocol

from google.protobuf.message import DecodeError

from kvclient._base.clock import slept_s
from kvclient._routing.engine import Engine
from kvclient._routing.operation import ConnectionState, NodeConnection
from kvclient._transport import codec
from kvclient._transport.auth_check import Rejection
from kvclient._transport.bulk_stream import BulkStream
from kvclient._transport.progress import TransferProgress
from kvclient.bounds import Bounds
from kvclient.errors import PermissionDenied
from kvproto import kv_pb2 as pb
from kvproto.status import Code, StreamEnded, is_denial
from kvproto.stream import ClientEnd, dial
from kvproto.tls import TLS

PIPELINE = "/kvnode.v1.KV/Pipeline"

log = logging.getLogger("kvclient")


class Owner(Protocol):
    """What a stream tells and asks the client that owns it."""

    engine: Engine
    tls: TLS | None
    """What nodes are shown."""
    stranger: Rejection

    @property
    def epoch(self) -> int:
        """The epoch that the client routes by; 0 for none."""
        ...

    @property
    def cluster_id(self) -> bytes:
        """The cluster whose nodes are meant."""
        ...

    def on_topology(self, message: pb.Topology) -> None:
        """A node sent the topology that it knows."""
        ...


class NodeStream:
    """Keeps one node's stream open, from the first `dial` until `close`."""

    def __init__(
        self,
        owner: Owner,
        node: str,
        *,
        number: int,
        address: str,
        bounds: Bounds,
    ) -> None:
        self._owner = owner
        self._engine = owner.engine
        self._bounds = bounds
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._probe: asyncio.Task[None] | None = None
        self._stream: ClientEnd | None = None
        self._signs: TransferProgress | None = None
        self._asked_at = 0.0
        self._bulk: BulkStream | None = None
        self._pair = b""
        """Names this stream and its bulk stream to the node; new with every call."""
        self._has_heard = False
        self._has_met = False
        """Whether the node was reached before."""
        self.is_foreign = False
        """Whether who answered there last was of another cluster, which takes nothing."""
        self._is_rejected = False
        """Whether the node refused the last login. It gets no operation until it accepts one."""
        self._closing = asyncio.Event()
        self.is_settled = asyncio.Event()
        """Whether the first attempt to connect has come to something."""
        self._wake: asyncio.Future[None] = self._loop.create_future()
        self._timer: asyncio.TimerHandle | None = None
        self.lane = NodeConnection(
            node,
            number=number,
            address=address,
            wake=self._on_wake,
            wake_bulk=self._on_wake_bulk,
            dial=self.dial,
            listen=self._listen,
            bounds=bounds,
        )

    def dial(self) -> None:
        """Begin to connect, and stay connected. Idempotent."""
        if self._task is None:
            self.lane.state = ConnectionState.CONNECTING
            self._task = self._loop.create_task(self._run(), name=f"kvclient {self.lane.node}")

    def suspect(self) -> None:
        """Ask the silent node until it answers; if it never does, connect anew."""
        if self._probe is None or self._probe.done():
            name = f"kvclient probe {self.lane.node}"
            self._probe = self._loop.create_task(self._probe_until_heard(), name=name)

    def stop(self) -> None:
        """Have the stream and its tasks end."""
        self._closing.set()
        for task in self._own_tasks():
            task.cancel()

    async def close(self) -> None:
        """End the stream and its tasks."""
        self.stop()
        await asyncio.gather(*self._own_tasks(), return_exceptions=True)

    def _own_tasks(self) -> list[asyncio.Task[None]]:
        return [task for task in (self._task, self._probe) if task is not None]

    # ---- connecting ----

    async def _run(self) -> None:
        wait_s = 0.0
        while not await self._is_closed_within(wait_s):
            self._has_heard = False
            reason = await self._connect_and_converse()
            now, is_unread = self._loop.time(), self.is_foreign or self._is_rejected
            self._engine.on_broken(self.lane, reason, now, is_unread=is_unread)
            self.is_settled.set()
            if self._has_heard:
                wait_s = 0.0
            first, most = self._bounds.reconnect_first_ms, self._bounds.reconnect_most_ms
            wait_s = min(max(wait_s * 2, first / 1000), most / 1000)

    async def _is_closed_within(self, wait_s: float) -> bool:
        if wait_s and not self._closing.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closing.wait(), wait_s)
        return self._closing.is_set()

    async def _connect_and_converse(self) -> str:
        """Return why the stream ended."""
        try:
            self._stream = stream = await self._open()
            self._signs = TransferProgress(stream, large_bytes=self._bounds.bulk_bytes)
            self._pair = os.urandom(16)
            if not (self.is_foreign or self._is_rejected):  # Otherwise wait for its first frame.
                self._engine.on_connected(self.lane, self._loop.time())
            self.is_settled.set()
            self._on_wake()
            if self.lane.bulk:
                self._on_wake_bulk()
            return await self._converse(stream)
        except StreamEnded as ended:
            if ended.status.code is Code.UNAUTHENTICATED:
                self._is_rejected = not self._has_heard
                # Once this lane is known to be down: what it owes is asked elsewhere first.
                self._loop.call_soon(self._owner.stranger.refused, str(ended))
            is_refused = ended.status.code is Code.PERMISSION_DENIED
            if is_denial(ended.status):
                self._loop.call_soon(self._owner.stranger.refused, str(ended), PermissionDenied)
            else:
                self.is_foreign |= is_refused
            return f"{'refused' if is_refused else 'unreached'}: {ended}"
        except DecodeError:
            return "sent something that is no frame"
        except codec.DECODE_ERRORS as error:
            return f"sent a frame that contradicts itself: {error}"
        finally:
            if self._stream is not None:
                self._stream.cancel()
                self._stream = self._signs = None
            await self._close_bulk()

    async def _open(self) -> ClientEnd:
        """Open a connection of its own for a stream. Raises: StreamEnded."""
        bounds = self._bounds
        return await dial(
            self.lane.address,
            PIPELINE,
            timeout_s=bounds.reset_ms / 1000,
            quiet_s=bounds.quiet_ms / 1000,
            tls=self._owner.tls,
        )

    # ---- frames ----

    async def _converse(self, stream: ClientEnd) -> str:
        assert self._signs is not None
        writer = self._loop.create_task(self._write(stream, self._signs.write))
        try:
            while (data := await stream.read()) is not None:
                response = pb.PipelineResponse.FromString(data)
                self._on_waiting(response.waiting)
                self._on_frame(response)
                del data, response  # the next may be long in coming
            return "closed the stream"
        finally:
            self._on_waiting(0)
            stream.cancel()
            writer.cancel()
            await asyncio.gather(writer, return_exceptions=True)

    def _on_waiting(self, count: int) -> None:
        """The node said how many operations wait for their turn there."""
        if count != self.lane.waiting:
            self._engine.metrics.waiting += count - self.lane.waiting
            self.lane.waiting = count

    async def _write(self, stream: ClientEnd, write: Callable[[bytes], Awaitable[None]]) -> None:
        """Write frames while some are due; the stream does not outlive this."""
        try:
            # Where the stream has ended, the reader says why.
            with suppress(StreamEnded):
                await self._write_frames(write)
        except Exception:
            log.exception("writer_failed", extra={"node": self.lane.node})
        finally:
            stream.cancel()

    async def _write_frames(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        lane, loop, metrics = self.lane, self._loop, self._engine.metrics
        # A node that was away may know by now that others are elsewhere: have it tell the topology.
        wants_topology = self._has_met or self._is_rejected
        await write(self._hello(epoch=0 if wants_topology else self._owner.epoch))
        self._has_met = True
        while True:
            wait_s = lane.wait_s(loop.time())
            if wait_s is None or wait_s > 0:
                await self._sleep(wait_s)
                continue
            if operations := lane.take():
                frame = codec.encode_frame(
                    operations,
                    epoch=self._owner.epoch,
                    now=loop.time(),
                    slept_s=slept_s(),
                    lane=lane,
                )
                metrics.frames_sent += 1
                await write(frame)
                del frame
            del operations  # the next may be long in coming

    def _hello(self, *, epoch: int, is_bulk: bool = False) -> bytes:
        return codec.encode_hello(
            cluster_id=self._owner.cluster_id, epoch=epoch, pair=self._pair, is_bulk=is_bulk
        )

    async def _sleep(self, wait_s: float | None) -> None:
        """Sleep until something is queued or answered, or the time is over."""
        self._wake = self._loop.create_future()
        if wait_s is not None:
            self._timer = self._loop.call_later(wait_s, self._on_wake)
        try:
            await self._wake
        finally:
            if wait_s is not None and self._timer is not None:
                self._timer.cancel()

    def _on_wake(self) -> None:
        if not self._wake.done():
            self._wake.set_result(None)

    def _on_frame(self, response: pb.PipelineResponse) -> None:
        engine, lane, now = self._engine, self.lane, self._loop.time()
        engine.metrics.frames_received += 1
        self._has_heard = True
        if self.is_foreign or self._is_rejected:
            self.is_foreign = self._is_rejected = False
            engine.on_connected(lane, now)
        engine.on_frame(lane, now, hlc=response.hlc, wall_ms=response.wall_ms)
        if response.HasField("topology"):
            self._owner.on_topology(response.topology)
        if response.wants_bulk:
            self._on_wake_bulk()
        if response.draining and lane.state < ConnectionState.DRAINING:
            lane.state = ConnectionState.DRAINING
        lane.tells_digests = response.node == lane.number != 0
        if response.HasField("digests"):
            told = zip(response.digests.id, response.digests.digest, strict=True)
            engine.on_digests(lane, told, now)
        if response.HasField("gets"):
            engine.on_gets(codec.read_gets(response.gets, lane.unanswered), now)
        if response.HasField("puts"):
            engine.on_puts(codec.read_puts(response.puts, lane.unanswered), now)
        is_behind = response.epoch < self._owner.epoch
        for failure in response.failures:
            operation = lane.unanswered.pop(failure.id, None)
            if operation is not None:
                engine.on_refusal(
                    lane, operation, codec.refusal_of(failure, is_behind=is_behind), now
                )
        if lane.outbox:
            self._on_wake()

    # ---- large values ----

    def _on_wake_bulk(self) -> None:
        """A large value is to be sent or to be had: open the second stream, once there is one."""
        if self._bulk is not None:
            self._bulk.wake()
        elif self._stream is not None and self.lane.is_apart:
            self._bulk = BulkStream(
                self.lane,
                self._open,
                hello=self._hello(epoch=self._owner.epoch, is_bulk=True),
                large_bytes=self._bounds.bulk_bytes,
                epoch=lambda: self._owner.epoch,
                on_frame=self._on_frame,
                on_end=self._on_bulk_end,
            )

    def _on_bulk_end(self, is_refused: bool) -> None:
        """What was owed there is lost: end the first stream too, and have all asked elsewhere."""
        if is_refused:
            self.lane.is_apart = False  # do without
        if self._stream is not None:
            self._stream.cancel()

    async def _close_bulk(self) -> None:
        bulk, self._bulk = self._bulk, None
        if bulk is not None:
            await bulk.close()

    # ---- silence ----

    def _listen(self, now: float) -> tuple[float, float]:
        """Return when the node last gave a sign on its first stream, and on the one beside it.

        While that one speaks for it, or is to take something large there, it is asked on the first
        whether it is there: it need not say so by itself.
        """
        if self._stream is None or self._signs is None:
            return 0.0, 0.0
        own_at = self._signs.last_at(now)
        beside_at = 0.0 if self._bulk is None else self._bulk.last_sign_at(now)
        latest_asked_at = now - self._bounds.silence_ms / 2000
        is_beside = beside_at > own_at or self.lane.owes_large
        if is_beside and max(own_at, self._asked_at) <= latest_asked_at:
            self._asked_at = now
            self._stream.nudge()
        return own_at, beside_at

    async def _probe_until_heard(self) -> None:
        began = self._loop.time()
        pause_s = self._bounds.probe_ms / 1000
        while self.lane.state is ConnectionState.SUSPECTED:
            if await self._answers(pause_s):
                self._engine.on_frame(self.lane, self._loop.time())
            elif self._loop.time() - began >= self._bounds.reset_ms / 1000:
                await self._reset()
            elif await self._is_closed_within(pause_s):
                return

    async def _answers(self, timeout_s: float) -> bool:
        if (stream := self._stream) is None:
            return False
        heard_at = stream.heard_at
        try:
            async with asyncio.timeout(timeout_s):
                await stream.ping()
        except StreamEnded:
            return False
        except TimeoutError:
            return stream.heard_at > heard_at  # on a slow line, the answer to an earlier question
        return True

    async def _reset(self) -> None:
        """Drop a connection that may be dead without knowing it."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        self._engine.on_broken(self.lane, "pending", self._loop.time())
        self._task = self._loop.create_task(self._run(), name=f"kvclient {self.lane.node}")
