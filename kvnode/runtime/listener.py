"""A node's main port. It serves single-stream connections itself and relays the rest to grpcio.

The Python client and other nodes announce in their first bytes that their HTTP/2 connection carries
a single stream (kvproto.transport.http2). All other HTTP/2 connections are relayed (proxied) to the
grpcio server, which listens on an unadvertised loopback port. A connection that does not begin with
the HTTP/2 preface speaks the Redis protocol (kvnode.redis). With authentication enabled, every
connection starts with a TLS handshake, and only authorized callers are served.

Invariants:
- The limits of kvnode.runtime.access.unauthenticated apply to every connection from the moment it
  is accepted until it has authenticated, or, without authentication, until its protocol is known.
- When file descriptors run low, unauthenticated connections are evicted or the new one is refused,
  because a store that cannot open a file stops the node.
- Every connection ends with the listener, after GOAWAY.
- No call starts that its client has cancelled during a pause of the process.
- A caller that uses TLS with a plaintext node, or the reverse, gets an error that says so.

See docs/decisions/0018-own-grpc-transport.md.
"""

from __future__ import annotations

import asyncio
import logging
import resource
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache, partial
from typing import Any, cast

from kvnode.core.settings import Limits
from kvnode.runtime.access.gate import PLAIN, CallerConnection, Gate
from kvnode.runtime.access.principals import CALLER
from kvnode.runtime.access.unauthenticated import Ticket, Unauthenticated
from kvnode.runtime.grpc_wire import StreamMethod
from kvnode.runtime.memory_budget import PartialMessages
from kvnode.runtime.rejections import TOO_MANY_CLIENTS, plaintext_error
from kvnode.runtime.relay import Relay
from kvnode.runtime.sockets import host_of, listen
from kvnode.runtime.watchdog import BACKLOG_S, CheckPause, never_paused
from kvnode.storage.tuning import Tuning
from kvproto.formats.reasons import Reason
from kvproto.transport import frames
from kvproto.transport.status import Code, Status, StreamEnded
from kvproto.transport.stream import ServerEnd
from kvproto.transport.tls_transport import HANDSHAKE, NO_TLS, TlsTransport

log = logging.getLogger(__name__)

_PLAINTEXT_CLOSE_S = 0.2
"""How long a plaintext connection to a TLS node stays open, so that the error reaches the
caller.
"""
_EARLY_BYTES = 32 << 10
"""How many bytes of a connection are parsed before its caller is authenticated.

The request headers must fit in this limit.
"""
_PARSED_COST = 8
"""The most memory that one byte of parsed input can use, through tiny messages or ping replies."""
_BACKLOG = 1_024
"""Connections that may wait to be accepted."""
_SPARE_FILES = 320
"""File descriptors reserved for logs and for the store's first 256 files (`_store_growth`)."""
_OWN_FILES = 128
"""Further file descriptors reserved for single-stream connections, such as those between nodes.

Otherwise a client that leaks gRPC connections could lock out the other nodes.
"""
_RELAY_FILES = 3
"""Descriptors per relayed connection: the client's socket and both ends of the loopback one."""
_ACKNOWLEDGE_S = 1.0
"""How long a stopping node waits for idle clients to confirm that they will send no more calls."""
_POLL_S = 0.01
_LOG_REPEAT_S = 60.0
_CLOSED = "the connection was closed before its caller was admitted"

AcceptRedis = Callable[[asyncio.Transport, bytes, Ticket, Callable[[], None]], None]
"""Takes over a connection with its first bytes and its ticket. It calls the last argument once the
connection has ended.
"""


class Listener:
    """Listens on a node's port.

    Args:
        streams: The streaming methods that are served directly, by path.
        accept_redis: Serves the Redis protocol.
        behind: The loopback port of the grpcio server.
        quiet_s: An idle client is pinged after this long without a byte.
        on_crash: Called with an unexpected exception from a method, which is always a bug.
        gate: Requires TLS and authorizes callers. None admits everyone in plaintext.
        unauthenticated: The node's account of connections that have not authenticated.
        partial_messages: Bounds the incomplete messages of all clients together.
        web_port: The node's HTTP port, for the error that an HTTP request gets.
        check_pause: Calls `on_resumed` if the process has just been paused.
    """

    def __init__(
        self,
        streams: Mapping[str, StreamMethod],
        *,
        accept_redis: AcceptRedis,
        behind: int,
        quiet_s: float,
        on_crash: Callable[[BaseException], None],
        gate: Gate | None = None,
        unauthenticated: Unauthenticated | None = None,
        partial_messages: PartialMessages | None = None,
        web_port: int = 0,
        check_pause: CheckPause = never_paused,
    ) -> None:
        self.check_pause = check_pause
        self.gate = gate
        self.unauthenticated = unauthenticated or Unauthenticated()
        self.partial_messages = partial_messages or PartialMessages(Limits().clients_bytes)
        self.web_port = web_port
        self._streams = streams
        self._accept_redis = accept_redis
        self._behind = behind
        self.quiet_s = quiet_s
        self._on_crash = on_crash
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._open: dict[asyncio.Transport, int] = {}
        """The open connections, each with the number of file descriptors that it uses.

        All descriptors of a relayed connection are counted on its client side.
        """
        self._relays: dict[asyncio.Transport, Relay] = {}
        """The open connections that are relayed to the grpcio server."""
        self._single: dict[asyncio.Transport, ServerEnd] = {}
        """The open connections that carry a single stream."""
        self._is_stopping = False
        self._parting: set[asyncio.Transport] = set()
        """The open connections that will close once their output is sent."""
        self._has_less = asyncio.Event()
        self._servers: list[asyncio.Server] = []
        self._logged_at = -_LOG_REPEAT_S

    async def open(self, address: str) -> None:
        """Start listening.

        Raises:
            OSError: The address cannot be bound.
        """
        for own in listen(address, backlog=_BACKLOG):
            server = await self._loop.create_server(
                lambda: _NewConnection(self), sock=own, backlog=_BACKLOG
            )
            self._servers.append(server)

    async def send_away(self, timeout_s: float) -> None:
        """Stop accepting connections, and move the clients of relayed ones to other nodes.

        This returns once the server has begun to answer all their calls, or after `timeout_s`.
        """
        ends_at = self._loop.time() + timeout_s
        self._stop_accepting()
        for relay in self._relays.values():
            relay.send_away()
        await self._wait_while(lambda relay: relay.may_call, min(timeout_s, _ACKNOWLEDGE_S))
        await self._wait_while(lambda relay: relay.awaits_server, ends_at - self._loop.time())

    async def deliver(self, timeout_s: float) -> None:
        """After `send_away`, wait at most `timeout_s` until the clients have their responses."""
        await self._wait_while(lambda relay: relay.is_delivering, timeout_s)

    async def _wait_while(self, is_busy: Callable[[Relay], bool], timeout_s: float) -> None:
        ends_at = self._loop.time() + timeout_s
        while any(map(is_busy, self._relays.values())) and self._loop.time() < ends_at:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    def _stop_accepting(self) -> None:
        self._is_stopping = True
        while self._servers:
            self._servers.pop().close()

    def on_resumed(self) -> None:
        """Let the relayed connections find out which calls were cancelled during a pause."""
        for relay in list(self._relays.values()):
            relay.on_resumed()

    def announce_close(self) -> None:
        """Announce on every single-stream connection that it is about to close."""
        while self._single:
            self._single.popitem()[1].go_away()

    async def close(self, *, grace_s: float = 0.0) -> None:
        """Close all connections. Those that are already closing get `grace_s` to send their
        output.

        The grpcio server would cancel a call that arrives while it stops, leaving the caller unsure
        of the outcome. Such a call is held back here, and GOAWAY signals that the caller can retry
        elsewhere.
        """
        self._stop_accepting()
        self.announce_close()
        for relay in list(self._relays.values()):
            relay.shut()
            relay.end()
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                while self._tasks or self._parting:
                    self._has_less.clear()
                    await self._has_less.wait()
        for transport in list(self._open):
            transport.abort()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def enter(self, transport: asyncio.Transport, *, files: int = 1) -> None:
        """Record a new connection that uses `files` descriptors."""
        self._open.setdefault(transport, files)

    def leave(self, transport: asyncio.Transport) -> None:
        """Record that a connection has ended."""
        self._open.pop(transport, None)
        self._relays.pop(transport, None)
        self._single.pop(transport, None)
        self._parting.discard(transport)
        self._has_less.set()

    def turn_away(
        self,
        transport: asyncio.Transport,
        ticket: Ticket,
        *,
        spare: int,
        files: int = 1,
        error: bytes = b"",
    ) -> bool:
        """Abort a new connection if fewer than `spare` file descriptors remain; return True if
        aborted.

        If evicting unauthenticated connections can free the `files` descriptors that it needs,
        those connections are evicted instead. `error` is sent before the connection is aborted.
        """
        most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        # Estimate the descriptors in use. A new descriptor is the lowest free one, so all below it
        # were in use. The listener's own count also covers later connections and the loopback
        # sockets that relayed connections have yet to open. The store's share is added to it.
        newest = transport.get_extra_info("socket").fileno()
        taken = max(newest, sum(self._open.values()) + _store_growth(most))
        if most == resource.RLIM_INFINITY or taken < most - min(spare, most // 2):
            return False
        evict, reason = self.unauthenticated.evict_oldest, "the node is short of open files"
        if all(evict(reason, keep=ticket) for _ in range(files)):
            return False
        if error:
            transport.write(error)
        transport.abort()
        self._open.pop(transport, None)  # free its share for the next connection
        if self._loop.time() - self._logged_at >= _LOG_REPEAT_S:
            self._logged_at = self._loop.time()
            log.error("connections_refused open_files=%d may_open=%d", taken, most)
        return True

    def part(self, transport: asyncio.Transport) -> None:
        """Record that a connection will close once its output is sent."""
        if transport in self._open:
            self._parting.add(transport)

    def note_refusal(self, transport: asyncio.Transport, reason: str) -> None:
        """Log and count a connection that was closed before it authenticated."""
        if self.gate is not None:
            self.gate.refuse(host_of(transport), reason)

    def metrics(self) -> Iterable[tuple[str, str, str, float]]:
        """Yield the metrics of the limits on connections. Any thread may call this."""
        waiting, parts = self.unauthenticated, self.partial_messages
        text = "Connections that have not authenticated, on all ports."
        yield "gauge", "unauthenticated_connections", text, waiting.connections
        text = "Bytes buffered for connections that have not authenticated."
        yield "gauge", "unauthenticated_bytes", text, waiting.buffered_bytes
        text = "Unauthenticated connections closed because of a limit."
        yield "counter", "unauthenticated_evictions", text, waiting.evictions
        text = "Bytes of messages that authenticated clients have not finished sending."
        yield "gauge", "partial_message_bytes", text, parts.buffered_bytes
        text = "Connections closed because unfinished messages exceeded clients_bytes."
        yield "counter", "partial_message_evictions", text, parts.evictions

    def start_tls(self, transport: asyncio.Transport, first: bytes, ticket: Ticket) -> None:
        """Start TLS on a connection. `first` holds the bytes that were already read from it."""
        assert self.gate is not None
        self.leave(transport)
        secured = TlsTransport(_NewConnection(self, ticket), self.gate.context(), host=None)
        transport.set_protocol(secured)
        secured.connection_made(transport)
        secured.data_received(first)

    def serve(self, transport: asyncio.Transport, first: bytes, ticket: Ticket) -> None:
        """Serve a connection with a single gRPC stream. `first` holds the bytes already read from
        it.
        """
        stream = self._single[transport] = _Stream(self, quiet_s=self.quiet_s)
        stream.connection_made(transport)
        waiting = _WaitingStream(self, stream, transport, ticket)
        transport.set_protocol(waiting)
        waiting.data_received(first[len(frames.PREFACE) :])
        self._spawn(self._run(stream, transport, ticket, waiting))

    def serve_redis(self, transport: asyncio.Transport, first: bytes, ticket: Ticket) -> None:
        """Serve a connection that speaks the Redis protocol."""
        spare = _SPARE_FILES + _OWN_FILES
        if not self.turn_away(transport, ticket, spare=spare, error=TOO_MANY_CLIENTS):
            self.part(transport)  # A stopping node closes it, and then waits for its last replies.
            self._accept_redis(transport, first, ticket, partial(self.leave, transport))

    def relay_to_grpc(self, transport: asyncio.Transport, first: bytes, ticket: Ticket) -> None:
        """Relay a connection to the grpcio server."""
        if self._is_stopping:
            # The client has no settings from us yet, so it tries another address and loses no call.
            transport.abort()
            return
        self._open[transport] = _RELAY_FILES
        spare = _SPARE_FILES + _OWN_FILES
        if self.turn_away(transport, ticket, spare=spare, files=_RELAY_FILES - 1):
            return
        connection = connection_of(transport, ticket)
        if self.gate is None or self.gate.bearer(connection).is_known:
            ticket.release()
        relay = self._relays[transport] = Relay(self, transport, first, ticket)
        if self.check_pause() < BACKLOG_S:
            relay.on_resumed()
        self._spawn(self._join(relay, connection))

    async def _run(
        self, stream: _Stream, transport: asyncio.Transport, ticket: Ticket, waiting: _WaitingStream
    ) -> None:
        status = Status(Code.OK, "")
        try:
            path = await stream.path()
            if self.gate is not None:
                await self._admit(self.gate, stream, transport, ticket, path)
            method = self._streams.get(path)
            if method is None:
                raise StreamEnded(Code.UNIMPLEMENTED, f"unknown streaming method {path!r}")
            # Only clients count towards the memory limit for partial messages, so that peer links
            # are never evicted.
            if not CALLER.get().node:
                stream.on_partial = stream.account
            waiting.let_in()
            await method(stream)
        except StreamEnded as ended:
            status = ended.status
        except Exception as exc:  # noqa: BLE001  # noqa: BLE001 (passed on: it stops the node)
            status = Status(Code.UNKNOWN, "internal error in the node")
            self._on_crash(exc)
        finally:
            stream.end(status)
            waiting.discard()
            self.part(transport)
            if self.gate is not None and not isinstance(transport, TlsTransport):
                # Close a plaintext connection to a TLS node, once the error has had time to arrive.
                self._loop.call_later(_PLAINTEXT_CLOSE_S, transport.close)

    async def _admit(
        self, gate: Gate, stream: _Stream, transport: asyncio.Transport, ticket: Ticket, path: str
    ) -> None:
        """Authenticate and authorize the caller. Raise StreamEnded if it is denied."""
        if not isinstance(transport, TlsTransport):
            raise StreamEnded(Code.UNAUTHENTICATED, PLAIN, Reason.TLS_REQUIRED)
        if transport.is_closing():
            raise StreamEnded(Code.UNAVAILABLE, _CLOSED)
        # Let a disconnect cancel this task. Otherwise it would keep using memory that the limits on
        # unauthenticated connections no longer count.
        stream.admission = asyncio.current_task()
        try:
            caller = await gate.authenticate(connection_of(transport, ticket), stream.authorization)
        finally:
            stream.admission = None
        gate.admit(caller, path)
        CALLER.set(caller)  # for the serving task and the tasks that it starts

    async def _join(self, relay: Relay, connection: CallerConnection) -> None:
        try:
            far, _ = await self._loop.create_connection(
                lambda: relay.server, "127.0.0.1", self._behind
            )
        except OSError:  # the node is stopping
            relay.evict()
            return
        if self.gate is not None and not relay.is_ended:
            port = far.get_extra_info("sockname")[1]
            self.gate.relayed[port] = connection
            # Forget the port when the relay ends, because another relay may reuse it.
            relay.on_end = partial(self.gate.relayed.pop, port)
        relay.start()

    def _spawn(self, work: Any) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._has_less.set()


class _NewConnection(asyncio.Protocol):
    """A connection whose protocol is not known yet.

    Args:
        listener: The port that accepted it.
        ticket: If this connection is inside TLS, the outer connection's entry in the limits on
            unauthenticated callers.
    """

    def __init__(self, listener: Listener, ticket: Ticket | None = None) -> None:
        self._listener = listener
        self._is_secured = ticket is not None
        self._ticket = ticket or listener.unauthenticated.admit(self._evict)
        self._ticket.close = self._evict
        self._received = b""
        self._reason = ""
        self._is_refused = False
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._listener.enter(self._transport)
        if self._reason:
            self._transport.abort()
        elif not self._is_secured:
            self._listener.turn_away(self._transport, self._ticket, spare=_SPARE_FILES)

    def data_received(self, data: bytes) -> None:
        listener, transport = self._listener, self._transport
        assert transport is not None
        if self._is_refused:
            return
        self._received += data
        if not self._ticket.hold(len(self._received)):
            self._received = b""
            return
        is_single = frames.is_single(self._received)
        if is_single is None:
            return
        first, self._received = self._received, b""
        self._ticket.hold(0)
        if not self._is_secured and first[0] == HANDSHAKE:
            self._begin_tls(transport, first)
        elif listener.gate is not None and not self._is_secured:
            self._refuse_plain(transport, first)
        elif is_single:
            listener.serve(transport, first, self._ticket)
        elif first.startswith(frames.PREFACE):
            listener.relay_to_grpc(transport, first, self._ticket)
        else:
            listener.serve_redis(transport, first, self._ticket)

    def connection_lost(self, exc: Exception | None) -> None:
        assert self._transport is not None
        self._ticket.release()
        self._listener.leave(self._transport)
        reason = str(exc) if self._is_secured and exc is not None else self._reason
        if reason:
            self._listener.note_refusal(self._transport, reason)

    def _evict(self, reason: str) -> None:
        self._reason = reason
        if self._transport is not None:
            self._transport.abort()

    def _begin_tls(self, transport: asyncio.Transport, first: bytes) -> None:
        if self._listener.gate is not None:
            self._listener.start_tls(transport, first, self._ticket)
            return
        why = "the client uses TLS, but this cluster does not: see `kvnode certs`"
        log.warning("connection_refused from=%s why=%s", host_of(transport), why)
        transport.write(NO_TLS)
        transport.close()

    def _refuse_plain(self, transport: asyncio.Transport, first: bytes) -> None:
        """Reject a plaintext connection. Its client gets an error in its own protocol."""
        self._listener.note_refusal(transport, "the client does not use TLS")
        if first.startswith(frames.PREFACE):
            self._listener.serve(transport, first, self._ticket)
            return
        self._is_refused = True
        transport.write(plaintext_error(first, self._listener.web_port))
        # Closing at once could reset the connection, and discard the error.
        asyncio.get_running_loop().call_later(_PLAINTEXT_CLOSE_S, transport.close)


class _Stream(ServerEnd):
    """The server end of a single-stream connection."""

    def __init__(self, listener: Listener, *, quiet_s: float) -> None:
        super().__init__(quiet_s=quiet_s)
        self._listener = listener
        self.admission: asyncio.Task[Any] | None = None
        """The task that waits for the caller's credentials to be checked."""

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.on_partial = None
        self._listener.leave(self._transport)
        if self.admission is not None:
            self.admission.cancel()

    def account(self, size: int, is_new: bool) -> None:
        """Count this stream's partly received message towards the memory limit for all clients."""
        self._listener.partial_messages.update(self, size, is_new=is_new)

    def evict(self) -> None:
        """Close the connection, because incomplete messages take too much memory."""
        self.cancel()


class _WaitingStream(asyncio.Protocol):
    """Sits between a connection and its single stream until the caller is admitted.

    The first bytes are parsed, so that the headers arrive and pings are answered. After that, one
    read is held back and reading pauses. Once the caller is admitted, the stream reads the
    connection directly, so this adds no cost for an authenticated caller.
    """

    def __init__(
        self, listener: Listener, stream: _Stream, transport: asyncio.Transport, ticket: Ticket
    ) -> None:
        self._listener, self._stream, self._transport = listener, stream, transport
        self._ticket = ticket
        self._parsed = 0
        self._held = b""
        self._is_over = False
        ticket.close = self._evict

    def data_received(self, data: bytes) -> None:
        if self._is_over:
            return
        room = _EARLY_BYTES - self._parsed
        early = data[:room]
        self._parsed += len(early)
        self._held += data[room:]
        if not self._ticket.hold(_PARSED_COST * self._parsed + len(self._held)):
            self.discard()
            return
        self._stream.data_received(early)
        if self._transport.is_closing() or not self._held:
            return
        if self._stream.has_request:
            self._transport.pause_reading()
        else:
            self._evict("it sent too much before authenticating")

    def pause_writing(self) -> None:
        self._stream.pause_writing()

    def resume_writing(self) -> None:
        self._stream.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._held = b""
        self._ticket.release()
        self._stream.connection_lost(exc)

    def let_in(self) -> None:
        """Hand the connection over to the stream. Raise StreamEnded if it was evicted meanwhile."""
        self._ticket.release()
        if not self._ticket.is_released or self._transport.is_closing():
            raise StreamEnded(Code.UNAVAILABLE, _CLOSED)
        held = self._held
        self.discard()
        self._transport.set_protocol(self._stream)
        if held:
            self._stream.data_received(held)

    def discard(self) -> None:
        """Discard buffered and future input, but keep reading in order to notice the disconnect."""
        if self._held and not self._transport.is_closing():
            self._transport.resume_reading()
        self._held, self._is_over = b"", True

    def _evict(self, reason: str) -> None:
        if not self._transport.is_closing():
            self._listener.note_refusal(self._transport, reason)
        self._transport.abort()


@cache
def _store_growth(file_limit: int) -> int:
    """Return how many descriptors to reserve beyond `_SPARE_FILES` under a limit on open files.

    A higher limit lets the store open more files. An eighth is added for the descriptors that the
    listener does not count, such as those of outgoing links and of the HTTP port.
    """
    growth = Tuning().for_file_limit(file_limit).open_files - Tuning().open_files
    return growth + growth // 8


def connection_of(transport: asyncio.Transport, ticket: Ticket) -> CallerConnection:
    """Return the details that authentication needs about a connection, such as its certificate."""
    return CallerConnection(
        transport.get_extra_info("peercert"), host_of(transport), transport.close, ticket
    )
