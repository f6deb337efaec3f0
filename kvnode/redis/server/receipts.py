"""Decides whether a Redis client has received a reply, for the work that depends on that.

A pop removes its claim if the client has the item, and otherwise returns the item to its list
(`Session.after_reply`). The Redis protocol has no acknowledgement, so a reply counts as received
when it is written to an open connection. Two kinds of reply need further evidence:

- The client has stopped sending. It may have closed its socket, or only the sending half, and a
  write succeeds in both cases. The reply counts once the client's kernel has acknowledged it.
- The command is a blocking one, whose client may have vanished long ago. The reply counts when the
  next command begins or the connection breaks, or else after `RECEIPT_MS` and the acknowledgement.

Other replies do not wait for the kernel. It delays its acknowledgements, and libraries such as
Jedis end every connection with a reset, so items that they had received would be delivered again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvnode.redis.state.session import Session
from kvnode.runtime.sockets import has_failed, has_sent_eof
from kvproto.transport.stream import unacknowledged_bytes

RECEIPT_MS = 1_000
"""How long the work that follows a blocking command waits for the client's next command.

A consumer such as Celery records an item elsewhere before it asks for the next one. If this node
dies in between, that write fails, and only the pop's claim keeps the item from being lost.
"""
_FIRST_POLL_S, _LONGEST_POLL_S = 0.001, 0.1


class Receipts:
    """Starts the follow-ups of one connection's latest wave, once the fate of its replies is known.

    Args:
        transport: The connection.
        session: Holds the follow-ups.
        on_acknowledged: Called when `awaits_acknowledgement` has ended with the connection intact.
    """

    def __init__(
        self, transport: asyncio.Transport, session: Session, on_acknowledged: Callable[[], None]
    ) -> None:
        self._transport, self._session = transport, session
        self._on_acknowledged = on_acknowledged
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self.awaits_acknowledgement = False
        """Whether the connection must stay open, and begin no command, until the kernel reports."""

    def send(self, write: Callable[[], None]) -> None:
        """Write replies that have follow-ups, and start or schedule those."""
        session = self._session
        # uvloop would otherwise write later, and the process could be paused before that.
        self._transport.set_write_buffer_limits(0)
        write()
        if self._transport.is_closing():
            self._settle(is_lost=True)
        elif session.client.has_eof or has_sent_eof(self._transport):
            self._poll()
        # `has_sent_eof` clears the error of a reset, which the transport would then take for EOF.
        elif session.follow_ups[-1].awaits_receipt and not has_failed(self._transport):
            delay_ms = min(RECEIPT_MS, session.host.limits.pop_in_doubt_ms / 4)
            self._timer = self._loop.call_later(delay_ms / 1_000, self._poll)
        else:
            self._settle(is_lost=False)

    def on_next_command(self) -> None:
        """Take the start of a command as a sign that the client has the previous reply."""
        if self._timer is not None:
            self._settle(is_lost=False)

    def on_closing(self) -> None:
        """Stop waiting for a next command, because none will begin."""
        if self._timer is not None and not self.awaits_acknowledgement:
            self._timer.cancel()
            self._poll()

    def on_connection_lost(self) -> None:
        """Apply `pop_in_doubt` at once if an acknowledgement is missing."""
        if self._timer is not None:
            requeues = self._session.host.limits.pop_in_doubt == "requeue"
            self._settle(is_lost=self.awaits_acknowledgement and requeues)

    def _poll(self, delay_s: float = _FIRST_POLL_S) -> None:
        """Check for the acknowledgement, and otherwise check again after `delay_s`."""
        transport = self._transport
        if transport.is_closing():  # `on_connection_lost` follows.
            return
        if not unacknowledged_bytes(transport):
            has_waited = self.awaits_acknowledgement
            self._settle(is_lost=False)
            if has_waited:
                self._on_acknowledged()
            return
        self.awaits_acknowledgement = True
        self._timer = self._loop.call_later(delay_s, self._poll, min(2 * delay_s, _LONGEST_POLL_S))
        if has_failed(transport):  # A transport that has read the end of its input sees no reset.
            transport.abort()

    def _settle(self, *, is_lost: bool) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self.awaits_acknowledgement = None, False
        self._session.on_replied(is_lost=is_lost)
