"""Detects that a node is alive while a large message is in transit to or from it.

A node with outstanding requests sends a heartbeat every 100 ms. But it sends none until it has
received a whole request, and a heartbeat can be queued behind a large response. Transferred bytes
therefore also count as activity: any bytes received, and the bytes of a large message that the
node's kernel accepts.

Accepted bytes of small messages do not count, because the kernel of a stopped node keeps accepting
them for a long time. Of a large message it accepts only a few hundred KiB.
"""

from __future__ import annotations

from typing import Protocol


class Connection(Protocol):
    """The part of a kvproto stream that progress tracking needs."""

    @property
    def received_at(self) -> float:
        """When data was last received."""
        ...

    def unacknowledged_bytes(self) -> int:
        """Return the number of written bytes that the peer has not accepted yet."""
        ...


class TransferProgress:
    """Tracks the activity of one stream. Each message must be recorded before it is written."""

    def __init__(self, stream: Connection, *, large_bytes: int) -> None:
        self._stream = stream
        self._large_bytes = large_bytes
        self._left = 0
        """At the last poll, how many bytes the peer had yet to accept before the last large message
        was fully sent.
        """
        self._behind = 0
        """The number of bytes written to the stream since the last large message."""
        self._taken_at = 0.0

    def record(self, message: bytes) -> None:
        """Record a message that is about to be written."""
        if len(message) > self._large_bytes:
            self._left = self._stream.unacknowledged_bytes() + len(message)
            self._behind = 0
        else:
            self._behind += len(message)

    def last_at(self, now: float) -> float:
        """Return the time of the last activity. Call this regularly: progress is seen only by
        polling.
        """
        if self._left:
            left = max(0, self._stream.unacknowledged_bytes() - self._behind)
            if left < self._left:
                self._taken_at = now
            self._left = left
        return max(self._stream.received_at, self._taken_at)
