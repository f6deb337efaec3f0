"""Relays (proxies) one connection between the node's port and the grpcio server on loopback.

Until the caller has authenticated, frames are forwarded only within a memory allowance. Further
input is held back and the socket is not read, so a legitimate first request of any size only waits
for its password to be checked. An anonymous health check frees its part of the allowance when it
ends.

A node stops in the two steps of RFC 9113, section 6.8. Its first GOAWAY excludes no call, because
clients do not repeat a large request by themselves. The relay keeps forwarding all frames, and
pings reveal when the client has read that GOAWAY and, later, the last response. Only the GOAWAY
that precedes the close excludes further calls.

Invariants:
- The frames of both sides arrive unchanged, and the only additions are GOAWAY and PING. They arrive
  in order, except for those of calls that were cancelled during a pause of the process.
- No call is passed on after a GOAWAY that excludes it, so a client may safely repeat such a call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol, cast

from kvnode.runtime.access.unauthenticated import CONNECTION_BYTES_MAX, Ticket
from kvnode.runtime.memory_budget import PartialMessages
from kvnode.runtime.relayed_backlog import PING, Backlog
from kvnode.runtime.relayed_calls import RelayedCalls
from kvnode.runtime.sockets import has_stopped_sending
from kvnode.runtime.watchdog import CheckPause
from kvproto.transport import frames

_ALLOWANCE_BYTES = CONNECTION_BYTES_MAX // 2
"""The memory that an unauthenticated connection's calls may use in the gRPC server.

It is half of the connection's limit. The other half covers one held-back read and unsent responses.
"""
_NOTICE_S = 2.0
"""The seconds before its authentication deadline at which a client gets GOAWAY, to reconnect."""
_FLUSH_S = 0.05
"""The seconds allowed for sending GOAWAY before an evicted connection is aborted."""
_PING = frames.frame(frames.Kind.PING, 0, 0, b"stopping")
"""The gRPC server ignores the acknowledgement of this ping, which it has not sent."""


class Port(Protocol):
    """The part of the listener that a relay uses."""

    quiet_s: float
    partial_messages: PartialMessages
    check_pause: CheckPause

    def enter(self, transport: asyncio.Transport, *, files: int = 1) -> None:
        """Record a new connection."""

    def leave(self, transport: asyncio.Transport) -> None:
        """Record that a connection has ended."""

    def part(self, transport: asyncio.Transport) -> None:
        """Record that a connection closes once its output is sent."""

    def note_refusal(self, transport: asyncio.Transport, reason: str) -> None:
        """Log and count a connection that was closed before it authenticated."""


class Relay:
    """Proxies a client's connection to the internal gRPC server.

    `first` holds the bytes that were already read from the client. Connect the protocol `server` to
    the gRPC server, and then call `start`.
    """

    def __init__(self, port: Port, near: asyncio.Transport, first: bytes, ticket: Ticket) -> None:
        self._port = port
        self._ticket = ticket
        self._loop = asyncio.get_running_loop()
        self._calls = RelayedCalls()
        self.client = _End(port, self, self._from_client)
        self.server = _End(port, self, self._from_server)
        self.on_end: Callable[[], object] | None = None
        """Called once, before the connection to the server is closed."""
        self._for_server, self._for_client = first, b""
        """The bytes that were read but not yet forwarded, to the server and to the client."""
        self._backlog: Backlog | None = None
        """Holds the client's bytes in place of `_for_server`, for a moment after a pause."""
        self._own_frames = b""
        """The frames that wait to be inserted between two of the server's frames."""
        self._is_sent_away = self._has_late_response = False
        self._is_started = self._is_shut = self.is_ended = False
        self._is_paused = True
        self._partial_bytes = self._completed = 0
        self._notice: asyncio.TimerHandle | None = None
        near.pause_reading()
        near.set_protocol(self.client)
        self.client.connection_made(near)
        if not ticket.is_released:
            self._calls.allowance = _ALLOWANCE_BYTES
            ticket.close, ticket.on_release = self._refuse, self._on_authenticated
            self._notice = self._loop.call_at(
                ticket.deadline - _NOTICE_S, self._insert, frames.goaway(frames.STREAM_ID_MAX)
            )
            ticket.hold(len(first))

    def start(self) -> None:
        """Begin to relay, now that `server` is connected."""
        self._is_started = True
        if self.is_ended:
            self.server.finish()
        else:
            self._from_client(b"")

    def on_resumed(self) -> None:
        """Hold the client's frames until it is known which calls it has given up during a pause."""
        if not self._is_shut:
            held = self._for_server if self._backlog is None else self._backlog.release()
            self._backlog, self._for_server = Backlog(self._calls.client_left), b""
            if self._backlog.add(held):
                self._ping(PING)

    def send_away(self) -> None:
        """Ask the client to make its further calls elsewhere. All its calls are still relayed."""
        if not self._is_shut:
            self._is_sent_away = True
            self._insert(frames.goaway(frames.STREAM_ID_MAX))
            self._ping()

    @property
    def may_call(self) -> bool:
        """After `send_away`, whether calls can still be on their way from the client."""
        return not self._is_shut and self._calls.pings > 0

    @property
    def awaits_server(self) -> bool:
        """Whether the server has yet to begin its response to a call."""
        return not self._is_shut and bool(self._calls.unanswered)

    @property
    def is_delivering(self) -> bool:
        """After `send_away`, whether a call is open, or the client may not have read its end."""
        is_unread = self._has_late_response and self._calls.pings > 0
        return not self._is_shut and (bool(self._calls.open) or is_unread)

    def shut(self) -> None:
        """Stop forwarding to the server, and send the client GOAWAY with the last forwarded stream
        id.
        """
        if not self._is_shut and not self.is_ended:
            self._is_shut = True
            self._for_server, self._backlog = b"", None
            self.regulate()
            if self._notice is not None:
                self._notice.cancel()
            self._insert(frames.goaway(self._calls.last_stream))

    def evict(self) -> None:
        """Close the connection, even if the client reads nothing."""
        self.shut()
        self.end()
        self._loop.call_later(_FLUSH_S, self.client.abort)
        self.server.abort()

    def end(self) -> None:
        """Close both connections once their output is sent."""
        if self.is_ended:
            return
        self.is_ended = self._is_shut = True
        self._for_server, self._backlog = b"", None
        if self._notice is not None:
            self._notice.cancel()
        self._port.partial_messages.update(self, 0)
        if self.on_end is not None:
            self.on_end()
        self.client.finish()
        self.server.finish()

    def on_lost(self, end: _End) -> None:
        """Handle the end of either connection."""
        self.end()
        if end is self.client:
            self._ticket.release()

    def regulate(self) -> None:
        """Pause or resume reading from the client, depending on whether its bytes can be
        forwarded.
        """
        must_pause = self._is_shut or self.server.is_full or self._calls.is_stalled
        if must_pause != self._is_paused and self._is_started:
            self._is_paused = must_pause
            self.client.set_reading(is_on=not must_pause)

    def _from_client(self, data: bytes) -> None:
        self._port.check_pause()
        if self._is_shut:
            return
        if self._backlog is not None:
            if self._keeps(self._backlog, data):
                return
            data, self._backlog = self._backlog.release(), None
        data, calls = self._for_server + data, self._calls
        size = calls.from_client(data) if self._is_started else 0
        self._for_server = data[size:]
        if calls.allowance is not None and not self._account():
            return
        if size:
            self.server.transport.write(data[:size])
        if calls.partial_bytes or self._partial_bytes:
            self._report_partial()
        if calls.is_stalled and not calls.open:
            # Its allowance is used up, and no open call could still authenticate it.
            self._refuse("it sent too much before authenticating")
        elif calls.is_stalled or self._is_paused:
            self.regulate()

    def _keeps(self, backlog: Backlog, data: bytes) -> bool:
        """Add bytes to the backlog, and return whether it must still be held."""
        if backlog.add(data):
            self._ping(PING)
        # An unauthenticated client may have sent more before the ping than the node may hold.
        is_full = self._calls.allowance is not None and len(backlog) > _ALLOWANCE_BYTES // 2
        if is_full and has_stopped_sending(self.client.transport):
            self.end()
            return True
        if is_full or backlog.is_complete:
            return False
        if self._calls.allowance is None:
            self._partial_bytes = self._calls.partial_bytes + len(backlog)
            self._port.partial_messages.update(self, self._partial_bytes)
        else:
            self._account()
        self.regulate()
        return True

    def _from_server(self, data: bytes) -> None:
        if self.is_ended:
            return
        data, calls = self._for_client + data, self._calls
        is_finishing = self._is_sent_away and bool(calls.open)
        if self._own_frames:
            size = calls.from_server(data, until_gap=True)
            self.client.transport.write(data[:size])
            data = data[size:]
            self._insert()
        size = calls.from_server(data)
        self._for_client = data[size:]
        self.client.transport.write(data[:size])
        if is_finishing and not calls.open:
            # A close while the client still sends window updates would reset the connection, and
            # discard the rest of the response.
            self._has_late_response = True
            self._ping()
        if self._partial_bytes and self._backlog is None:
            self._report_partial()
        if calls.allowance is not None:
            # Finished calls have freed allowance, so retry the client's held-back bytes.
            self._from_client(b"")

    def _account(self) -> bool:
        """Report an unauthenticated connection's memory use. Return False if that gets it
        evicted.
        """
        unsent = self.client.transport.get_write_buffer_size()
        if self._ticket.hold(self._calls.cost + len(self._backlog or self._for_server) + unsent):
            return True
        self.shut()
        return False

    def _report_partial(self) -> None:
        calls = self._calls
        has_advanced, self._completed = calls.completed > self._completed, calls.completed
        self._partial_bytes = calls.partial_bytes
        if calls.allowance is None and not self.is_ended:
            self._port.partial_messages.update(self, calls.partial_bytes, is_new=has_advanced)

    def _on_authenticated(self) -> None:
        self._calls.allowance = None
        if self._notice is not None:
            self._notice.cancel()
        self._from_client(b"")

    def _refuse(self, reason: str) -> None:
        if not self.is_ended:
            self._port.note_refusal(self.client.transport, reason)
        self.evict()

    def _ping(self, ping: bytes = _PING) -> None:
        self._calls.pings += 1
        self._insert(ping)

    def _insert(self, frame: bytes = b"") -> None:
        """Send the pending frames and `frame` now, or at the next gap in the server's frames."""
        self._own_frames += frame
        if self._calls.can_insert and not self.client.transport.is_closing():
            self.client.transport.write(self._own_frames)
            self._own_frames = b""


class _End(asyncio.Protocol):
    """One of the two connections of a relay."""

    def __init__(self, port: Port, relay: Relay, receive: Callable[[bytes], None]) -> None:
        self._port = port
        self._relay = relay
        self.data_received = receive  # type: ignore[assignment, method-assign]
        self.transport: asyncio.Transport
        self._is_connected = False
        self._timeout: asyncio.TimerHandle | None = None
        self.is_full = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._is_connected = True
        self._port.enter(self.transport, files=0)

    def pause_writing(self) -> None:
        self.is_full = True
        self._start_timeout()
        self._regulate_other()

    def resume_writing(self) -> None:
        self.is_full = False
        if not self.transport.is_closing():
            self._cancel_timeout()
        self._regulate_other()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_connected = False
        self._cancel_timeout()
        self._port.leave(self.transport)
        self._relay.on_lost(self)

    def set_reading(self, *, is_on: bool) -> None:
        """Resume or pause reading."""
        if self._is_connected and not self.transport.is_closing():
            (self.transport.resume_reading if is_on else self.transport.pause_reading)()

    def finish(self) -> None:
        """Close the connection once its output is sent."""
        if self._is_connected:
            self.transport.close()
            if self.transport.get_write_buffer_size():
                self._port.part(self.transport)
                self._start_timeout()

    def abort(self) -> None:
        """Close the connection at once."""
        if self._is_connected:
            self.transport.abort()

    def _regulate_other(self) -> None:
        if self is self._relay.server:
            self._relay.regulate()
        else:
            self._relay.server.set_reading(is_on=not self.is_full)

    def _start_timeout(self) -> None:
        """Start a timer that aborts this connection if its remote end reads nothing for too long.

        gRPC's own timeout cannot do that, because gRPC sees only the relay.
        """
        if self._timeout is None:
            self._timeout = asyncio.get_running_loop().call_later(self._port.quiet_s, self.abort)

    def _cancel_timeout(self) -> None:
        if self._timeout is not None:
            self._timeout.cancel()
            self._timeout = None
