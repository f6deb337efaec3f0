"""One end of a gRPC stream on a dedicated connection, in an asyncio event loop.

This module performs the I/O for `kvproto.transport.http2`. A stream supports one reader and one
writer at a time. Reconnecting is left to the caller.

Invariants:
- Messages that were sent before the stream ended are read before its end.
- A slow reader applies backpressure to the sender, and is not mistaken for a dead peer.
- A silent peer is pinged, and is disconnected if it does not respond.
- The buffers in each direction are bounded by about one message.
"""

from __future__ import annotations

import asyncio
import math
import os
import socket
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from fcntl import ioctl
from functools import partial
from termios import TIOCOUTQ
from typing import cast

from kvproto.text.address import split_address
from kvproto.transport import frames
from kvproto.transport.connection_race import connect_first
from kvproto.transport.http2 import Connection
from kvproto.transport.messages import MESSAGE_BYTES_MAX
from kvproto.transport.receive_buffer import BufferedReceiver
from kvproto.transport.resolver import LOOKUP_S, LookupTimedOut, resolve
from kvproto.transport.status import Code, Status, StreamEnded, Unanswered
from kvproto.transport.tls import TLS
from kvproto.transport.tls_transport import TlsTransport

_UNREAD_BYTES_MAX = 1 << 20
"""Reading from the socket pauses while more than this many bytes of messages are unread."""
_MESSAGE_BYTES = 64
"""The memory overhead in bytes that is counted for each buffered message."""
_UNSENT_BYTES_MAX = 2 * MESSAGE_BYTES_MAX
"""The limit on unsent bytes. Only a peer that keeps sending but never reads can exceed it."""
_SO_NWRITE = 0x1024
"""The socket option with which macOS reports its send queue. Its TIOCOUTQ is only for terminals."""


class Stream(BufferedReceiver):
    """Reads and writes the messages of one gRPC stream."""

    def __init__(self, *, quiet_s: float, is_single: bool = True) -> None:
        """Create either end.

        Args:
            quiet_s: After this long without data, the peer is pinged. It is disconnected after half
                as long again, which must be enough to transfer the largest message. This is also
                how long a server that has ended the stream waits for the client to disconnect.
            is_single: Whether to announce that the connection carries only one stream.
        """
        self._connection = Connection(is_single=is_single)
        self._loop = asyncio.get_running_loop()
        self._process = os.getpid()
        self._transport: asyncio.Transport
        self._unread: deque[bytes] = deque()
        self._unread_bytes = 0
        self._is_paused = False
        self._is_full = False
        self._status: Status | None = None
        self._waiters: dict[asyncio.Future[None], None] = {}
        self._on_change: Callable[[], None] | None = None
        self._reader: asyncio.Future[bool] | None = None
        """The future on which `read_each` sleeps. Messages are handled only while it is pending."""
        self._handle: Callable[[bytes], object]
        self._handler_error: Exception | None = None
        self._quiet_s = quiet_s
        self.on_silence: Callable[[], None] | None = None
        """If set, it is called instead of disconnecting a peer that does not answer pings."""
        self.received_at = 0.0
        """The loop time at which data was last received, even part of a message."""
        self._pinged_at = 0.0
        self._expected_at = math.inf
        """Pings cease once data has been received after this loop time."""
        self._timer: asyncio.TimerHandle | None = None
        self.on_partial: Callable[[int, bool], None] | None = None
        """A callback for changes in the number of buffered bytes of a partly received message.

        Its arguments are that number, and whether the bytes belong to a new message.
        """
        self._partial_bytes = 0

    async def read(self) -> bytes | None:
        """Return the next message, or None at the normal end. Raise StreamEnded if the stream
        failed.
        """
        while not self._unread:
            if self._has_ended():
                return None
            await self._wait_for_change()
        message = self._unread.popleft()
        self._unread_bytes -= len(message) + _MESSAGE_BYTES
        if self._is_paused and self._unread_bytes < _UNREAD_BYTES_MAX // 2:
            self._resume_reading()
        return message

    async def read_each(self, handle: Callable[[bytes], object]) -> bool:
        """Pass each message to `handle`, until it returns a true value or the stream ends.

        This is cheaper than calling `read` in a loop, because `handle` is called as soon as the
        bytes arrive, without waking a task. It runs with the caller's context variables, and is not
        called again once the caller has been cancelled.

        Returns:
            True if `handle` stopped the reading, and False at the normal end of the stream.

        Raises:
            StreamEnded: The stream failed.
            Exception: `handle` raised it.
        """
        self._handle = partial(copy_context().run, handle)  # type: ignore[call-arg]
        try:
            while self._unread or not self._has_ended():
                self._reader = reader = self._loop.create_future()
                self._deliver(reader)
                if self._status is not None and not reader.done():
                    continue
                if await reader or self._handler_error is not None:
                    return True
            return False
        finally:
            del self._handle
            error, self._handler_error, self._reader = self._handler_error, None, None
            if error is not None:
                raise error

    async def write(self, *messages: bytes) -> None:
        """Send messages in one write to the socket, and wait while the peer applies backpressure.

        If this is cancelled, the messages may have been sent, but never in part.

        Raises:
            StreamEnded: The stream has ended.
        """
        if not self.is_writable:
            await self._wait_writable()  # a cancelled earlier write may have left unsent data
        for message in messages:
            self._connection.send(message)
        self._flush()
        if self._is_full or self._connection.unsent:
            await self._wait_writable()

    @property
    def is_writable(self) -> bool:
        """Whether a message can be sent now without waiting."""
        return not (self._is_full or self._connection.unsent or self._status is not None)

    def write_nowait(self, message: bytes) -> None:
        """Send a message without waiting. Call this only if the stream `is_writable`."""
        self._connection.send(message)
        if len(out := self._connection.out) == 1:  # a small message
            self._transport.write(out.pop())
        else:
            self._flush()

    def call_on_change(self, callback: Callable[[], None]) -> None:
        """Call back once when the stream may have become writable, replacing any earlier call."""
        self._on_change = callback

    async def ping(self) -> None:
        """Ping the peer and wait for its acknowledgement, or raise StreamEnded."""
        number = self._connection.ping()
        if self._status is None:
            self._flush()
        while self._connection.pong < number:
            await self._wait_while_open()

    def ping_nowait(self) -> None:
        """Ping the peer without waiting. The acknowledgement updates `received_at`."""
        if self._status is None:
            self._connection.ping()
            self._flush()

    def unacknowledged_bytes(self) -> int:
        """Return the number of written bytes that the peer's kernel has not acknowledged yet."""
        if self._status is not None:
            return 0
        return sum(map(len, self._connection.unsent)) + unacknowledged_bytes(self._transport)

    def cancel(self) -> None:
        """Abort the stream at once."""
        self._lose(Status(Code.CANCELLED, "cancelled locally"))

    def ping_on_demand(self) -> asyncio.Transport:
        """Ping only after `expect_data` from now on. Return the transport, for TCP keepalive."""
        if self._status is None:
            self._cancel_timer()
            self._timer = None
        return self._transport

    def expect_data(self) -> None:
        """Resume the pings that `ping_on_demand` has stopped, until the peer sends anything."""
        self._expected_at = self._loop.time()
        if self._timer is None and self._status is None:
            self._timer = self._loop.call_later(self._quiet_s, self._check_keepalive)

    # ---- asyncio.Protocol ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport, and start the keepalive timer."""
        self._transport = cast("asyncio.Transport", transport)
        self.received_at = self._loop.time()
        self._timer = self._loop.call_later(self._quiet_s, self._check_keepalive)

    def data_received(self, data: bytes) -> None:
        """Process incoming bytes."""
        self.received_at = self._loop.time()
        if self._status is not None:
            return
        connection = self._connection
        try:
            messages = connection.receive(data)
        except frames.ProtocolError as error:
            self._lose(Status(Code.INTERNAL, str(error)))
            return
        if messages:
            self._unread.extend(messages)
            self._unread_bytes += sum(map(len, messages)) + _MESSAGE_BYTES * len(messages)
        if connection.status is not None:
            self._lose(connection.status)
            return
        if connection.out:
            self._flush()
            if self._is_full and self._transport.get_write_buffer_size() > _UNSENT_BYTES_MAX:
                self._lose(Status(Code.INTERNAL, "the peer does not read its responses"))
        if connection.partial_bytes != self._partial_bytes:
            self._report_partial(is_new=bool(messages))
        if self._reader is not None:
            self._deliver(self._reader)
        if self._unread_bytes > _UNREAD_BYTES_MAX and not self._is_paused and self._status is None:
            self._is_paused = True
            self._transport.pause_reading()
        if self._waiters or self._on_change is not None:
            self._wake_waiters()

    def connection_lost(self, exc: Exception | None) -> None:
        """End the stream, because the connection has closed."""
        self._cancel_timer()
        why = f": {exc}" if exc else ""
        lost = Status(Code.UNAVAILABLE, f"the connection was lost{why}")
        self._end(exc.status if isinstance(exc, StreamEnded) else lost)

    def pause_writing(self) -> None:
        """Block writers, because the transport's buffer is full."""
        self._is_full = True

    def resume_writing(self) -> None:
        """Unblock writers, because the transport's buffer has drained."""
        self._is_full = False
        self._wake_waiters()

    # ---- internals ----

    def _has_ended(self) -> bool:
        """Return whether no more messages will arrive. Raise StreamEnded if the stream failed."""
        if self._status is not None and self._status.code != Code.OK:
            raise StreamEnded(*self._status)
        return self._status is not None or self._connection.has_peer_ended

    def _deliver(self, reader: asyncio.Future[bool]) -> None:
        """Pass the unread messages to the handler, and wake `read_each` if it has to return."""
        unread, should_stop = self._unread, False
        while unread and not should_stop and not reader.done():
            message = unread.popleft()
            self._unread_bytes -= len(message) + _MESSAGE_BYTES
            try:
                should_stop = bool(self._handle(message))
            except Exception as error:  # noqa: BLE001 (`read_each` raises it)
                self._handler_error, should_stop = error, True
        if self._is_paused and self._unread_bytes < _UNREAD_BYTES_MAX // 2:
            self._resume_reading()
        if (should_stop or self._connection.has_peer_ended) and not reader.done():
            reader.set_result(should_stop)

    def _flush(self) -> None:
        out = self._connection.out
        if out:
            if len(out) == 1:
                self._transport.write(out[0])
            else:
                self._transport.writelines(out)
            out.clear()

    async def _wait_writable(self) -> None:
        """Wait until more can be sent, or raise StreamEnded."""
        while self._status is None and (self._is_full or self._connection.unsent):
            await self._wait_for_change()
        if self._status is not None:
            raise StreamEnded(*self._status)

    async def _wait_while_open(self) -> None:
        """Wait for the next change of state. Raise StreamEnded if the stream has already ended."""
        if self._status is not None:
            raise StreamEnded(*self._status)
        await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        """Wait for the next change of state."""
        waiter = self._loop.create_future()
        self._waiters[waiter] = None
        try:
            await waiter
        finally:
            del self._waiters[waiter]

    def _wake_waiters(self) -> None:
        callback, self._on_change = self._on_change, None
        if callback is not None:
            callback()
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _resume_reading(self) -> None:
        """Resume reading from the socket."""
        self._is_paused = False
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def _end(self, status: Status) -> None:
        if self._status is None:
            self._status = status
            self._cancel_timer()
            self._connection.discard_input()
            self._report_partial(is_new=False)
            self._wake_waiters()
            if self._reader is not None and not self._reader.done():
                self._reader.set_result(False)

    def _report_partial(self, *, is_new: bool) -> None:
        self._partial_bytes = self._connection.partial_bytes
        if self.on_partial is not None:
            self.on_partial(self._partial_bytes, is_new)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _lose(self, status: Status) -> None:
        self._end(status)
        # A forked child must not close the connection, which belongs to its parent.
        if os.getpid() == self._process and not self._transport.is_closing():
            _shut(self._transport.get_extra_info("socket"))
            self._transport.abort()

    def _check_keepalive(self) -> None:
        """Ping a silent peer, and disconnect one that did not answer the last ping."""
        if self.received_at > self._expected_at:
            self._timer = None
            return
        now = self._loop.time()
        wait_s = self.received_at + self._quiet_s - now
        if wait_s <= 0:
            if self._pinged_at > self.received_at and not self._is_paused:
                if self.on_silence is None:
                    self._lose(Status(Code.UNAVAILABLE, "the peer does not answer pings"))
                    return
                self.on_silence()
            # While reading is paused we cannot see the reply, but the ping still shows the peer
            # that this end is alive.
            self._pinged_at = now
            self._connection.ping()
            self._flush()
            wait_s = self._quiet_s / 2
        self._timer = self._loop.call_later(wait_s, self._check_keepalive)


class ClientEnd(Stream):
    """The client's end of a stream."""

    def __init__(
        self,
        path: str,
        authority: str,
        *,
        quiet_s: float,
        is_single: bool,
        within_ms: int = 0,
        tls: TLS | None = None,
        cluster_id: bytes = b"",
    ) -> None:
        """Prepare a call. `dial` makes the connection."""
        super().__init__(quiet_s=quiet_s, is_single=is_single)
        self._path, self._authority, self._within_ms = path, authority, within_ms
        self._tls, self._cluster_id = tls, cluster_id

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the request headers."""
        super().connection_made(transport)
        self._connection.open_request(
            self._path,
            self._authority,
            within_ms=self._within_ms,
            is_secured=self._tls is not None,
            authorization="" if self._tls is None else self._tls.authorization,
            cluster_id=self._cluster_id,
        )
        self._flush()

    async def wait_for_settings(self) -> None:
        """Wait for the server's HTTP/2 settings, or raise StreamEnded."""
        while not self._connection.has_settings:
            await self._wait_while_open()

    @property
    def has_status(self) -> bool:
        """Whether the server has reported the stream's final status."""
        return self._connection.status is not None

    def finish(self) -> None:
        """End the request stream."""
        if self._status is None:
            self._connection.finish()
            self._flush()


class ServerEnd(Stream):
    """The server's end of a stream."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the initial settings."""
        super().connection_made(transport)
        self._connection.send_settings()
        self._flush()

    async def path(self) -> str:
        """Wait for the request headers and return the method's path, or raise StreamEnded."""
        while self._connection.headers is None:
            await self._wait_while_open()
        return self._connection.headers.get(":path", "")

    @property
    def authorization(self) -> str:
        """The request's Authorization header, once `path` has returned; empty if there is none."""
        return (self._connection.headers or {}).get("authorization", "")

    @property
    def has_request(self) -> bool:
        """Whether the headers of the request have arrived."""
        return self._connection.headers is not None

    def go_away(self) -> None:
        """Announce that the server is shutting down."""
        if not self._transport.is_closing():
            self._connection.go_away()
            self._flush()

    def end(self, status: Status) -> None:
        """End the stream with a status. The client then closes the connection."""
        if self._status is None:
            self._connection.end(status)
            self._flush()
            self._end(status)
            # Closing with unread data would reset the connection, and could lose the status.
            if self._is_paused:
                self._resume_reading()
            self._timer = self._loop.call_later(self._quiet_s, self._transport.abort)


def _shut(own: socket.socket) -> None:
    """Shut a connection down, even if forked children still hold its descriptor."""
    # Use a duplicate, because the socket objects of some event loops do not support shutdown.
    with suppress(OSError), socket.fromfd(own.fileno(), own.family, own.type) as same:
        same.shutdown(socket.SHUT_RDWR)


def unacknowledged_bytes(transport: asyncio.Transport) -> int:
    """Return the number of bytes that were written to a transport, and may not have arrived."""
    count = transport.get_write_buffer_size()
    if (own := transport.get_extra_info("socket")) is not None:
        with suppress(OSError):
            if sys.platform == "darwin":
                count += own.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)
            else:
                count += int.from_bytes(ioctl(own.fileno(), TIOCOUTQ, bytes(4)), sys.byteorder)
    return count


async def dial(
    address: str,
    path: str,
    *,
    timeout_s: float,
    quiet_s: float,
    is_single: bool = True,
    within_ms: int = 0,
    tls: TLS | None = None,
    cluster_id: bytes = b"",
    hosts: Sequence[str] = (),
) -> ClientEnd:
    """Connect to a server, and open a stream to one of its methods.

    Args:
        address: The server, as `host:port`.
        path: The path of the gRPC method.
        timeout_s: The timeout for connecting. It starts once the host name has been resolved.
        quiet_s: As for `Stream`.
        is_single: As for `Stream`.
        within_ms: The call's timeout, which is sent to the server; 0 for none.
        tls: The credentials and trusted authority; None for plaintext.
        cluster_id: The cluster that a unary call is meant for; empty for any.
        hosts: The server's IP addresses, if the caller has resolved its name already.

    Raises:
        StreamEnded: The name could not be resolved, no HTTP/2 server responded within `timeout_s`,
            or the TLS handshake failed.
    """
    hosts = hosts or await _hosts_of(address, LOOKUP_S)
    name, port = split_address(address)

    async def reach(host: str) -> ClientEnd:
        stream = ClientEnd(
            path,
            address,
            quiet_s=quiet_s,
            is_single=is_single,
            within_ms=within_ms,
            tls=tls,
            cluster_id=cluster_id,
        )
        protocol: asyncio.Protocol = stream
        if tls is not None:
            protocol = TlsTransport(stream, tls.context(), host=tls.host or name)
        try:
            await asyncio.get_running_loop().create_connection(lambda: protocol, host, port)
        except BaseException:
            # If cancelled just as it connects, uvloop closes the socket without a callback.
            stream.connection_lost(None)
            raise
        try:
            await stream.wait_for_settings()
        except BaseException:
            stream.cancel()
            raise
        return stream

    try:
        return await connect_first(hosts, reach, ClientEnd.cancel, timeout_s=timeout_s)
    except (OSError, ValueError) as error:  # ValueError: unusable TLS credentials
        raise StreamEnded(*_unreached(error)) from error


async def _hosts_of(address: str, timeout_s: float) -> Sequence[str]:
    """Return the IP addresses of `host:port`, or raise StreamEnded."""
    try:
        return await resolve(split_address(address)[0], timeout_s=timeout_s)
    except (OSError, ValueError) as error:  # ValueError: a malformed address
        raise StreamEnded(*_unreached(error)) from error


def _unreached(error: Exception) -> Status:
    if isinstance(error, LookupTimedOut):
        return Status(Code.DEADLINE_EXCEEDED, f"cannot connect: {error}")
    if isinstance(error, TimeoutError):
        return Status(Code.DEADLINE_EXCEEDED, "cannot connect: timed out")
    return Status(Code.UNAVAILABLE, f"cannot connect: {error}")


async def call_unary(
    address: str,
    path: str,
    request: bytes,
    *,
    timeout_s: float,
    tls: TLS | None = None,
    cluster_id: bytes = b"",
    includes_lookup: bool = False,
) -> bytes:
    """Make a unary call, and return the response.

    The timeout starts once the host name has been resolved, so that a slow resolver does not make a
    node look dead. A caller that has a deadline to keep sets `includes_lookup`.

    Raises:
        Unanswered: The server may have received the request, but returned no status.
        StreamEnded: The call failed in any other way, including a timeout while connecting.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    hosts = await _hosts_of(address, timeout_s if includes_lookup else LOOKUP_S)
    if includes_lookup:
        timeout_s -= loop.time() - began
    stream = None
    try:
        async with asyncio.timeout(timeout_s):
            # Do not announce a single-stream connection, so that the node passes the call to its
            # general gRPC server, which handles the unary methods.
            stream = await dial(
                address,
                path,
                timeout_s=timeout_s,
                quiet_s=timeout_s,
                is_single=False,
                within_ms=max(1, int(1000 * timeout_s)),
                tls=tls,
                cluster_id=cluster_id,
                hosts=hosts,
            )
            try:
                await stream.write(request)
                stream.finish()
                answer = await stream.read()
            finally:
                stream.cancel()
    except TimeoutError as error:
        kind = StreamEnded if stream is None else Unanswered
        raise kind(Code.DEADLINE_EXCEEDED, "timed out waiting for a response") from error
    except StreamEnded as ended:
        if stream is None or stream.has_status:
            raise
        raise Unanswered(*ended.status) from ended
    if answer is None:
        raise Unanswered(Code.INTERNAL, "the call ended without a response")
    return answer
