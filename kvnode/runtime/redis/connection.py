"""One Redis connection: reads commands, runs them one wave at a time, and writes the replies.

Invariants:
- Replies are written in the order of their commands.
- Only malformed input closes the connection, because some clients repeat a command if it closes.
- A client that does not read its replies gets no further commands run.
- A command that has begun runs to its end, even if its client disconnects.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from kvnode.runtime.access.unauthenticated import CONNECTION_BYTES_MAX, Ticket
from kvnode.runtime.redis.dispatch import Call, Wave, prepare
from kvnode.runtime.redis.driver import Driver
from kvnode.runtime.redis.parser import CommandParser, ProtocolError
from kvnode.runtime.redis.replies import CommandError, Reply, encode
from kvnode.runtime.redis.session import Session

READ_AHEAD_BYTES = 1 << 20
"""Reading pauses while this many bytes of commands wait for earlier commands to end."""


class RedisConnection(asyncio.Protocol):
    """The protocol of a connection that the listener has recognized as Redis.

    Args:
        open_session: Returns the session for this connection.
        driver: Runs the commands.
        ticket: Counts the connection towards the limits on unauthenticated callers.
        on_closed: Called once the connection has ended.
    """

    _transport: asyncio.Transport

    def __init__(
        self,
        open_session: Callable[[RedisConnection], Session],
        driver: Driver,
        ticket: Ticket,
        on_closed: Callable[[RedisConnection], None],
    ) -> None:
        self._driver, self._ticket, self._on_closed = driver, ticket, on_closed
        self._parser = CommandParser()
        self._next: Call | None = None
        """A command that did not fit into the previous wave."""
        self._is_running = self._is_advancing = self._is_write_paused = False
        self._is_read_paused = self._has_eof = self._is_closing = False
        self._error: ProtocolError | None = None
        self.session = open_session(self)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to serve a transport."""
        self._transport = cast("asyncio.Transport", transport)
        self._ticket.close = lambda _: self._transport.abort()

    def data_received(self, data: bytes) -> None:
        """Buffer input, and run the commands that are complete."""
        if self._is_closing:
            return
        self._parser.feed(data)
        if self._ticket.is_released or self._ticket.hold(self._parser.buffered_bytes):
            self._advance()

    def eof_received(self) -> bool:
        """Keep the connection open until the commands that have arrived are answered."""
        self._has_eof = True
        self._advance()
        return True

    def pause_writing(self) -> None:
        """Stop running commands until the client has read its replies."""
        self._is_write_paused = True

    def resume_writing(self) -> None:
        """Continue with the next commands."""
        self._is_write_paused = False
        self._advance()

    def connection_lost(self, exc: Exception | None) -> None:
        """Drop the commands that have not begun."""
        self._is_closing = True
        self._ticket.release()
        self._on_closed(self)

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes that wait for the client to read them."""
        return 0 if self._transport.is_closing() else self._transport.get_write_buffer_size()

    def push(self, data: bytes) -> None:
        """Send an encoded message that is not the reply to a command."""
        if not self._transport.is_closing():
            self._transport.write(data)

    def abort(self) -> None:
        """Close the connection at once, and drop its unsent bytes."""
        self._is_closing = True
        self._transport.abort()

    def close(self) -> None:
        """Close the connection once the commands that are running have been answered."""
        self._is_closing = True
        self._advance()

    def _advance(self) -> None:
        """Start waves until one has to wait, or no complete command is left."""
        if self._is_advancing:  # A wave has ended within `Driver.run`, and the loop below goes on.
            return
        self._is_advancing, is_drained = True, False
        try:
            while not (self._is_running or self._is_write_paused or self._is_closing):
                wave = self._next_wave()
                if is_drained := not wave.calls:
                    break
                self._is_running = True
                self._driver.run(wave.run(self.session), self.session.caller, self._on_replies)
        finally:
            self._is_advancing = False
        if is_drained and self._error is not None:
            self._write([CommandError(f"Protocol error: {self._error}")])
        if is_drained and (self._has_eof or self._error is not None):
            self._is_closing = True
        if not self._is_closing:
            self._limit_input(is_drained)
        elif not self._is_running:
            self._transport.close()

    def _next_wave(self) -> Wave:
        wave, session, parser = Wave(), self.session, self._parser
        if self._next is not None:
            wave.add(self._next)
            self._next = None
        is_known = session.is_authenticated
        max_bytes = session.host.limits.client_bytes if is_known else CONNECTION_BYTES_MAX
        while not wave.is_full and self._error is None:
            try:
                arguments = parser.next_command(max_bytes)
            except ProtocolError as error:
                self._error = error
                break
            if arguments is None:
                break
            if not wave.add(call := prepare(session, arguments)):
                self._next = call
                break
        return wave

    def _on_replies(self, replies: list[Reply]) -> None:
        self._is_running = False
        self._write(replies)
        self._advance()

    def _write(self, replies: list[Reply]) -> None:
        out: list[bytes] = []
        protocol = self.session.protocol
        for reply in replies:
            encode(reply, protocol, out)
        if not self._transport.is_closing():
            self._transport.write(b"".join(out))

    def _limit_input(self, is_drained: bool) -> None:
        should_pause = not is_drained and self._parser.unparsed_bytes > READ_AHEAD_BYTES
        if should_pause != self._is_read_paused and not self._transport.is_closing():
            self._is_read_paused = should_pause
            (self._transport.pause_reading if should_pause else self._transport.resume_reading)()
