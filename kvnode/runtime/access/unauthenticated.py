"""Limits on what callers can cost a node before they have authenticated.

Anybody who can reach a port can open connections and send bytes. A node has one `Unauthenticated`
object, and every port accounts for its connections there, whatever protocol it speaks:

    def connection_made(self, transport):            # before the TLS handshake
        self._ticket = unauthenticated.admit(lambda reason: transport.abort())

    def data_received(self, data):                   # and whenever a buffer shrinks
        if not self._ticket.hold(len(self._buffer) + len(data)):
            return                                   # the connection was evicted

    self._ticket.release()                           # in connection_lost

`Gate.authenticate` and `Gate.identify` release the ticket of a `CallerConnection` when its caller
turns out to be a user or a node. Without a gate, a port releases it once the first request has
arrived. The ports may run on different event loops in different threads.

Invariants:
- At most CONNECTIONS_MAX tickets exist, and together they hold at most TOTAL_BYTES_MAX.
- No ticket is older than DEADLINE_S or holds more than CONNECTION_BYTES_MAX.
- The limits are enforced by evicting old connections and never by refusing a new one, because a
  legitimate caller authenticates within milliseconds.

docs/operate/security.md states the resulting bound.
"""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Callable
from contextlib import suppress
from threading import Lock
from typing import Final

CONNECTIONS_MAX: Final = 512
"""The most unauthenticated connections that a node keeps, on all ports together."""
CONNECTION_BYTES_MAX: Final = 1 << 20
"""The bytes that may be buffered for one unauthenticated connection, in both directions."""
TOTAL_BYTES_MAX: Final = 32 << 20
"""The bytes that may be buffered for all unauthenticated connections together."""
DEADLINE_S: Final = 10.0
"""The seconds that a new connection has to authenticate before it is closed."""
_FILES_PER_CONNECTION = 8
"""Under a low open-file limit, one unauthenticated connection is allowed per this many files.

A connection uses up to three descriptors, and the store and authenticated callers need the rest.
"""

Close = Callable[[str], None]
"""Closes a connection without waiting for the other side. The argument is the reason, for logs."""


class Ticket:
    """Tracks the buffered bytes and the deadline of one connection until it authenticates.

    Use it only on that connection's event loop.
    """

    def __init__(self, owner: Unauthenticated, close: Close) -> None:
        self.close = close
        """The callback that closes the connection. It is called at most once, on the connection's
        loop.

        A protocol that takes over the connection replaces the callback.
        """
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self.deadline = self._loop.time() + DEADLINE_S
        """When the connection is closed unless it has authenticated, by the loop's clock."""
        self._timer = self._loop.call_at(self.deadline, self._expire)
        self.is_released = False
        """Whether the connection has authenticated or ended, so that no limit applies to it."""
        self.on_release: Callable[[], None] | None = None
        """Called when the limits are lifted, so that a protocol can process the input that it held
        back.
        """

    def hold(self, size: int) -> bool:
        """Record that `size` bytes are now buffered for this connection, in total.

        Returns:
            False if the connection has been evicted. The caller then drops its input, and `close`
            is called soon. Always True after `release`.
        """
        return self.is_released or self._owner.resize(self, size)

    def release(self) -> None:
        """Stop applying the limits to a connection that has authenticated or ended. Idempotent."""
        # An evicted connection may have lost input, so it is closed even if it authenticates now.
        if not self.is_released and self._owner.remove(self):
            self.is_released = True
            self._timer.cancel()
            callback, self.on_release = self.on_release, None
            self.close = _ignore
            if callback is not None:
                callback()

    def close_soon(self, reason: str) -> None:
        """Have the connection closed on its own loop. Any thread may call this."""
        with suppress(RuntimeError):  # The loop has ended, and its connections with it.
            self._loop.call_soon_threadsafe(self._close_now, reason)

    def _close_now(self, reason: str) -> None:
        self._timer.cancel()
        # Without these references, the connection's buffers are freed as soon as it has ended.
        close, self.close, self.on_release = self.close, _ignore, None
        close(reason)

    def _expire(self) -> None:
        self._owner.evict(self, f"it did not authenticate within {DEADLINE_S:g} s")


class Unauthenticated:
    """The connections of one node that have not authenticated. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._held: dict[Ticket, int] = {}
        """The bytes buffered for each unauthenticated connection, oldest connection first."""
        self.buffered_bytes = 0
        """The bytes buffered for all unauthenticated connections together."""
        self.evictions = 0
        """How many connections were closed because of a limit."""

    @property
    def connections(self) -> int:
        """The number of open connections that have not authenticated yet."""
        return len(self._held)

    def admit(self, close: Close) -> Ticket:
        """Account for a connection that was just accepted. Call this on the connection's loop."""
        ticket = Ticket(self, close)
        most = _connections_max()
        with self._lock:
            while len(self._held) >= most:
                self._evict(next(iter(self._held)), "too many connections have not authenticated")
            self._held[ticket] = 0
        return ticket

    def evict_oldest(self, reason: str, *, keep: Ticket) -> bool:
        """Evict the oldest connection other than `keep`. Return whether there was one."""
        with self._lock:
            oldest = next((ticket for ticket in self._held if ticket is not keep), None)
            if oldest is not None:
                self._evict(oldest, reason)
            return oldest is not None

    def evict(self, ticket: Ticket, reason: str) -> None:
        """Close a connection, unless it has already authenticated, ended or been evicted."""
        with self._lock:
            if ticket in self._held:
                self._evict(ticket, reason)

    def resize(self, ticket: Ticket, size: int) -> bool:
        """Record a connection's buffered bytes and enforce the limits. Return False if it is
        evicted.
        """
        with self._lock:
            if ticket not in self._held:
                return False
            if size > CONNECTION_BYTES_MAX:
                self._evict(ticket, "it sent too much before authenticating")
                return False
            self.buffered_bytes += size - self._held[ticket]
            self._held[ticket] = size
            while self.buffered_bytes > TOTAL_BYTES_MAX:
                # Evict the oldest connection of at least average size. Evicting small ones would
                # free little, and would let a few large senders interrupt everybody's handshakes.
                average = self.buffered_bytes // len(self._held)
                oldest = next(each for each, held in self._held.items() if held >= average)
                self._evict(oldest, "unauthenticated connections hold too much memory")
            return ticket in self._held

    def remove(self, ticket: Ticket) -> bool:
        """Stop tracking a connection. Return False if it had already been evicted."""
        with self._lock:
            held = self._held.pop(ticket, None)
            self.buffered_bytes -= held or 0
            return held is not None

    def _evict(self, ticket: Ticket, reason: str) -> None:
        self.buffered_bytes -= self._held.pop(ticket)
        self.evictions += 1
        ticket.close_soon(reason)


def _connections_max() -> int:
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files == resource.RLIM_INFINITY:
        return CONNECTIONS_MAX
    return max(1, min(CONNECTIONS_MAX, files // _FILES_PER_CONNECTION))


def _ignore(_: str) -> None:
    """Do nothing: the connection is closed already, or has authenticated."""
