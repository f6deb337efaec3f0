"""The Pipeline stream to one node: connects, writes and reads frames, and reconnects.

This module performs the I/O that a `NodeConnection` and the engine decide on.

Invariants:
- A frame is written only while the stream has room for it.
- The end of a stream is reported to the engine exactly once, whatever its cause.
- `close` leaves no task behind.
"""

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import suppress
from functools import partial
from typing import Protocol

from google.protobuf.message import DecodeError

from kvclient._base.clock import slept_s
from kvclient._routing.engine import Engine
from kvclient._routing.operation import ConnectionState, NodeConnection
from kvclient._transport import codec
from kvclient._transport.auth_check import Rejection
from kvclient._transport.bulk_stream import BulkStream
from kvclient._transport.discovery import Discovery
from kvclient._transport.due_writes import DueWrites
from kvclient._transport.progress import TransferProgress
from kvclient._transport.version_gate import VersionGate
from kvclient.bounds import Bounds
from kvclient.errors import PermissionDenied, Unavailable
from kvproto import kv_pb2 as pb
from kvproto.formats.replica_answers import PENDING
from kvproto.policy.node_versions import NodeTooOld
from kvproto.transport.status import Code, StreamEnded, is_denial
from kvproto.transport.stream import ClientEnd, dial
from kvproto.transport.tls import TLS

PIPELINE = "/kvnode.v1.KV/Pipeline"
KEEPALIVE_S = 10.0
"""The interval between the pings that keep a proxy from closing a quiet stream."""

log = logging.getLogger("kvclient")


class Owner(Protocol):
    """The interface that a stream needs from the cluster connection that owns it."""

    engine: Engine
    tls: TLS | None
    """The credentials to present to nodes; None for plaintext."""
    rejection: Rejection
    discovery: Discovery
    versions: VersionGate
    writes: DueWrites

    @property
    def cluster_id(self) -> bytes:
        """The id of the cluster that the client is connected to."""
        ...

    def on_topology(self, message: pb.Topology) -> None:
        """Handle a topology that a node sent."""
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
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._probe: asyncio.Task[None] | None = None
        self._stream: ClientEnd | None = None
        self._progress: TransferProgress | None = None
        self._pinged_at = 0.0
        self._bulk: BulkStream | None = None
        self._pair = b""
        """The random id by which the node pairs this stream with the client's second stream for
        large values. Each connection gets a new id.
        """
        self._has_received = False
        self._has_connected = False
        """Whether a stream to the node has been opened before."""
        self.is_foreign = False
        """Whether the last node that responded at this address belongs to another cluster."""
        self._is_rejected = False
        """Whether the node rejected the last login. No operations are sent to it until a login
        succeeds.
        """
        self._is_turned_away = False
        """Whether the last stream ended before any message, as it does while a disk is stalled."""
        self._closing = asyncio.Event()
        self.is_settled = asyncio.Event()
        """Set once the first connection attempt has succeeded or failed."""
        self._write_timer: asyncio.TimerHandle | None = None
        self._keepalive: asyncio.TimerHandle | None = None
        self.connection = NodeConnection(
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
        """Start connecting, and reconnect whenever the stream ends. Idempotent."""
        if self._task is None:
            self.connection.state = ConnectionState.CONNECTING
            self._task = self._loop.create_task(
                self._run(), name=f"kvclient {self.connection.node}"
            )

    def suspect(self) -> None:
        """Ping the suspected node until it responds, and reconnect if it does not."""
        if self._probe is None or self._probe.done():
            name = f"kvclient probe {self.connection.node}"
            self._probe = self._loop.create_task(self._probe_until_responsive(), name=name)

    def stop(self) -> None:
        """Cancel the stream and its tasks without waiting."""
        self._closing.set()
        for task in self._own_tasks():
            task.cancel()

    async def close(self) -> None:
        """Cancel the stream and its tasks, and wait for them to end."""
        self.stop()
        await asyncio.gather(*self._own_tasks(), return_exceptions=True)

    def _own_tasks(self) -> list[asyncio.Task[None]]:
        return [task for task in (self._task, self._probe) if task is not None]

    # ---- connecting ----

    async def _run(self) -> None:
        wait_s = 0.0
        while not await self._is_closed_within(wait_s):
            self._has_received = False
            reason = await self._connect_and_serve()
            now, is_unread = self._loop.time(), self.is_foreign or self._is_rejected
            self._engine.on_broken(self.connection, reason, now, is_unread=is_unread)
            self._owner.discovery.keep_connected()
            self.is_settled.set()
            if self._has_received:
                wait_s = 0.0
                self._engine.increments.forget_totals()
            first, most = (
                self.connection.bounds.reconnect_first_ms,
                self.connection.bounds.reconnect_most_ms,
            )
            wait_s = min(max(wait_s * 2, first / 1000), most / 1000)

    async def _is_closed_within(self, wait_s: float) -> bool:
        if wait_s and not self._closing.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closing.wait(), wait_s)
        return self._closing.is_set()

    async def _connect_and_serve(self) -> str:
        """Open a stream and serve it until it ends. Return the reason why it ended."""
        try:
            self._stream = stream = await self._open()
            self._progress = TransferProgress(stream, large_bytes=self.connection.bounds.bulk_bytes)
            self._pair = os.urandom(16)
            # A node that rejected the client last time is marked ready only once it sends a
            # message.
            if not (self.is_foreign or self._is_rejected or self._is_turned_away):
                self._engine.on_connected(self.connection, self._loop.time())
            self.is_settled.set()
            self._on_wake()
            if self.connection.bulk:
                self._on_wake_bulk()
            return await self._serve(stream)
        except NodeTooOld as error:
            if all(x.address in self._owner.versions.refused for x in self._engine.connections):
                self._loop.call_soon(self._owner.rejection.refused, str(error), Unavailable)
            return f"refused: {error}"
        except StreamEnded as ended:
            self._is_turned_away = self._stream is not None and not self._has_received
            if ended.status.code is Code.UNAUTHENTICATED:
                self._is_rejected = not self._has_received
                # Report the rejection later, after this connection has been marked down and its
                # operations rerouted.
                self._loop.call_soon(self._owner.rejection.refused, str(ended))
            is_refused = ended.status.code is Code.PERMISSION_DENIED
            if is_denial(ended.status):
                self._loop.call_soon(self._owner.rejection.refused, str(ended), PermissionDenied)
            elif is_refused and not self.is_foreign:
                self.is_foreign = True
                self._owner.discovery.on_wrong_node()
            return f"{'refused' if is_refused else 'unreached'}: {ended}"
        except DecodeError:
            return "sent a message that is not a valid frame"
        except codec.DECODE_ERRORS as error:
            return f"sent an inconsistent frame: {error}"
        finally:
            self._owner.versions.forget(self.connection.address)
            if self._stream is not None:
                self._stream.cancel()
                self._stream = self._progress = None
            await self._close_bulk()

    async def _open(self) -> ClientEnd:
        """Open a stream on a new network connection, or raise StreamEnded."""
        bounds = self.connection.bounds
        await self._owner.versions.check(self.connection.address, bounds.reset_ms / 1000)
        return await dial(
            self.connection.address,
            PIPELINE,
            timeout_s=bounds.reset_ms / 1000,
            quiet_s=bounds.quiet_ms / 1000,
            tls=self._owner.tls,
        )

    # ---- sending and receiving messages ----

    async def _serve(self, stream: ClientEnd) -> str:
        # After a reconnect, request the topology with epoch 0: members may have new addresses.
        wants_topology = self._has_connected or self._is_rejected or self._is_turned_away
        self._keepalive = self._loop.call_later(KEEPALIVE_S, self._keep_alive, stream)
        try:
            if stream.is_writable:  # Otherwise the stream has ended, and reading reports why.
                epoch = 0 if wants_topology else self._engine.router.epoch
                stream.write_nowait(self._hello(epoch=epoch))
                self._has_connected = True
            await stream.read_each(self._on_frame)
            return "closed the stream"
        finally:
            self._keepalive.cancel()
            self._on_waiting(0)
            if self._write_timer is not None:
                self._write_timer.cancel()

    def _keep_alive(self, stream: ClientEnd) -> None:
        stream.ping_nowait()
        if self._bulk is not None:
            self._bulk.ping()
        self._keepalive = self._loop.call_later(KEEPALIVE_S, self._keep_alive, stream)

    def _on_waiting(self, count: int) -> None:
        """Record the number of this client's operations that the node reports as queued."""
        self._engine.metrics.waiting += count - self.connection.waiting
        self.connection.waiting = count
        if count:
            self.connection.overloaded_at = self._loop.time()

    def _write(self) -> None:
        """Send the frames that are due, and arrange to be called again if operations remain."""
        if self._write_timer is not None:
            self._write_timer.cancel()
            self._write_timer = None
        connection, stream, progress = self.connection, self._stream, self._progress
        if stream is None or progress is None:
            return
        try:
            while connection.outbox:
                if not stream.is_writable:
                    stream.call_on_change(self._on_wake)
                    return
                wait_s = connection.wait_s(now := self._loop.time())
                if wait_s is None:
                    return  # The next response makes room.
                if wait_s > 0:
                    self._write_timer = self._loop.call_later(wait_s, self._on_wake)
                    return
                if operations := connection.take(now):
                    frame = codec.encode_frame(
                        operations,
                        epoch=self._engine.router.epoch,
                        keyspace_epoch=self._engine.router.keyspace_epoch,
                        now=now,
                        slept_s=slept_s(self._loop),
                        connection=connection,
                    )
                    self._engine.metrics.frames_sent += 1
                    progress.record(frame)
                    stream.write_nowait(frame)
        except Exception:
            node = connection.node
            log.exception("writer_failed: cannot send to node %s", node, extra={"node": node})
            stream.cancel()

    def _hello(self, *, epoch: int, is_bulk: bool = False) -> bytes:
        return codec.encode_hello(
            cluster_id=self._owner.cluster_id, epoch=epoch, pair=self._pair, is_bulk=is_bulk
        )

    def _on_wake(self) -> None:
        if self._stream is not None:
            self._owner.writes.add(self._write)

    def _on_frame(self, data: bytes, *, is_bulk: bool = False) -> None:
        """Decode a frame from the node, and pass its contents to the engine."""
        response = pb.PipelineResponse.FromString(data)
        engine, connection, now = self._engine, self.connection, self._loop.time()
        if response.waiting != connection.waiting and not is_bulk:
            self._on_waiting(response.waiting)
        engine.metrics.frames_received += 1
        if response.epoch < engine.router.epoch and (response.failures or not self._has_received):
            self._owner.discovery.on_older_epoch()
        if response.node != connection.number and response.node and not self._has_received:
            self._owner.discovery.on_wrong_node()
        self._has_received = True
        if self._owner.rejection.why:
            self._owner.rejection.on_found()
        if self.is_foreign or self._is_rejected or self._is_turned_away:
            self.is_foreign = self._is_rejected = self._is_turned_away = False
            engine.on_connected(connection, now)
        engine.on_frame(connection, now, hlc=response.hlc, wall_ms=response.wall_ms)
        if response.HasField("topology"):
            self._owner.on_topology(response.topology)
        if response.wants_bulk:
            self._on_wake_bulk()
        if response.draining and connection.state < ConnectionState.DRAINING:
            connection.state = ConnectionState.DRAINING
        connection.supports_digests = response.node == connection.number != 0
        if response.HasField("digests"):
            digests = response.digests
            engine.on_digests(connection, zip(digests.id[:], digests.digest[:], strict=True), now)
        if response.HasField("gets"):
            engine.on_gets(codec.read_gets(response.gets, connection.unanswered), now)
        if response.HasField("puts"):
            engine.on_puts(codec.read_puts(response.puts, connection.unanswered), now)
        for failure in response.failures[:]:
            is_behind = response.epoch < engine.router.epoch
            operation = connection.unanswered.pop(failure.id, None)
            if operation is not None:
                engine.on_refusal(
                    connection, operation, codec.refusal_of(failure, is_behind=is_behind), now
                )
        if connection.outbox:
            self._on_wake()
        for partner in connection.partners:
            if partner.outbox:
                partner.wake()

    # ---- large values ----

    def _on_wake_bulk(self) -> None:
        """Wake the stream for large values, opening it first if necessary. It is opened only while
        the main stream is open.
        """
        if self._bulk is not None:
            self._bulk.wake()
        elif self._stream is not None and self.connection.has_bulk_stream:
            self._bulk = BulkStream(
                self.connection,
                self._open,
                hello=self._hello(epoch=self._engine.router.epoch, is_bulk=True),
                large_bytes=self.connection.bounds.bulk_bytes,
                router=self._engine.router,
                on_frame=partial(self._on_frame, is_bulk=True),
                on_end=self._on_bulk_end,
            )

    def _on_bulk_end(self, is_refused: bool) -> None:
        """End the main stream along with the bulk stream, so that all lost operations are
        rerouted.
        """
        if is_refused:
            self.connection.has_bulk_stream = False  # send large values on the main stream
        if self._stream is not None:
            self._stream.cancel()

    async def _close_bulk(self) -> None:
        bulk, self._bulk = self._bulk, None
        if bulk is not None:
            await bulk.close()

    # ---- failure detection ----

    def _listen(self, now: float) -> tuple[float, float]:
        """Return the times of the node's last activity on the main stream and on the bulk stream.

        While only the bulk stream is active, or a large operation is outstanding, this also pings
        the node on the main stream, where it might otherwise send no heartbeat.
        """
        if self._stream is None or self._progress is None:
            return 0.0, 0.0
        main_at = self._progress.last_at(now)
        bulk_at = 0.0 if self._bulk is None else self._bulk.last_activity_at(now)
        ping_due_at = now - self.connection.bounds.silence_ms / 2000
        is_bulk_active = bulk_at > main_at or self.connection.has_outstanding_large
        if is_bulk_active and max(main_at, self._pinged_at) <= ping_due_at:
            self._pinged_at = now
            self._stream.ping_nowait()
        if self._bulk is not None:
            self._bulk.probe(now, main_at)
        return main_at, bulk_at

    async def _probe_until_responsive(self) -> None:
        began = self._loop.time()
        pause_s = self.connection.bounds.probe_ms / 1000
        while self.connection.state is ConnectionState.SUSPECTED:
            if await self._answers(pause_s):
                self._engine.on_frame(self.connection, self._loop.time())
            elif self._loop.time() - began >= self.connection.bounds.reset_ms / 1000:
                await self._reset()
            elif await self._is_closed_within(pause_s):
                return

    async def _answers(self, timeout_s: float) -> bool:
        if (stream := self._stream) is None:
            return False
        last_activity_at = stream.received_at
        try:
            async with asyncio.timeout(timeout_s):
                await stream.ping()
        except StreamEnded:
            return False
        except TimeoutError:
            # On a slow link, a late reply to an earlier ping also counts.
            return stream.received_at > last_activity_at
        return True

    async def _reset(self) -> None:
        """Drop a connection that may be half-open, and reconnect."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        self._engine.on_broken(self.connection, PENDING, self._loop.time())
        self._task = self._loop.create_task(self._run(), name=f"kvclient {self.connection.node}")
