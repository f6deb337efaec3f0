"""Signs that a node lives while something large is on its way to it or from it.

A node that owes an answer says every tenth of a second that it lives. But it owes none before it
has the whole of a request, and what it says may wait behind an answer that fills the line. So
bytes count too: those that come, and those of a large message that the node's machine takes.

Laws: small messages that are taken are no sign: the machine of a stopped node takes them as well,
for a long time. Of a large one it takes some hundred KiB; then there are no more signs.
Tests: tests/unit/client/transport/test_progress.py.
Source: docs/client.md.
Left out: how long a node may go without a sign (`silence`).
"""

from __future__ import annotations

from typing import Protocol


class Connection(Protocol):
    """What is asked of a stream; kvproto's are such."""

    @property
    def heard_at(self) -> float:
        """When something last came."""
        ...

    def untaken(self) -> int:
        """Return how many bytes wait to be taken."""
        ...

    async def write(self, message: bytes, /) -> None:
        """Send a message."""
        ...


class TransferProgress:
    """Of one stream, all messages of which are written here."""

    def __init__(self, stream: Connection, *, large_bytes: int) -> None:
        self._stream = stream
        self._large_bytes = large_bytes
        self._left = 0
        """Of the last large message, and what is before it: not taken yet, at the last look."""
        self._behind = 0
        """Bytes that were written after it."""
        self._taken_at = 0.0

    async def write(self, message: bytes) -> None:
        """Send a message. Raises: StreamEnded."""
        if len(message) > self._large_bytes:
            self._left = self._stream.untaken() + len(message)
            self._behind = 0
        else:
            self._behind += len(message)
        await self._stream.write(message)

    def last_at(self, now: float) -> float:
        """Return when there was a sign. To be asked time and again: bytes taken bear no date."""
        if self._left:
            left = max(0, self._stream.untaken() - self._behind)
            if left < self._left:
                self._taken_at = now
            self._left = left
        return max(self._stream.heard_at, self._taken_at)
