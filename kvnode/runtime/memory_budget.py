"""Limits on memory that is shared by many clients, so that no one client can take all of it.

Each holder may use at most as much as remains free. A single holder gets half of the budget, the
next gets half of the rest, and holders that keep releasing and taking converge on equal shares.
This follows Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet
switches" (1998).

The caller must release exactly what it took, and decides what happens when there is no space.
"""

from __future__ import annotations

from typing import Protocol


class MemoryBudget:
    """A shared budget of bytes. Each holder keeps track of its own usage."""

    def __init__(self, size: float) -> None:
        self._size = size
        self.free = size
        """The remaining bytes. Negative if more was taken than the budget allows."""

    def has_room(self, size: int, *, held: int = 0) -> bool:
        """Return whether a holder that already has `held` bytes may take `size` more."""
        return held + size <= self.free - size

    def take(self, size: int) -> None:
        """Take bytes from the budget, even if that exceeds it."""
        self.free -= size

    def give_back(self, size: int) -> None:
        """Return bytes to the budget."""
        self.free += size
        assert self.free <= self._size, (
            "more bytes were returned to the memory budget than were taken from it"
        )


class Evictable(Protocol):
    """A connection that can be closed to free its memory."""

    def evict(self) -> None:
        """Close the connection and drop what it has buffered."""


class PartialMessages:
    """Limits the total bytes of the partly received messages of all authenticated clients.

    The node cannot reject such a message, because its request is not known yet. Pausing the senders
    could deadlock, with every one holding an incomplete message. So above the limit a connection is
    closed: the one with the oldest message among those that buffer at least the average.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._held: dict[Evictable, int] = {}
        """The buffered bytes of each connection's incomplete message, oldest message first."""
        self.buffered_bytes = 0
        self.evictions = 0

    def update(self, connection: Evictable, size: int, *, is_new: bool = False) -> None:
        """Record that a connection now buffers `size` bytes of an incomplete message.

        `is_new` means that the previous message was completed, so these bytes start a new one.
        """
        self.buffered_bytes += size - self._held.get(connection, 0)
        if is_new or not size:
            self._held.pop(connection, None)
        if size:
            self._held[connection] = size
        while self.buffered_bytes > self._size:
            average = self.buffered_bytes // len(self._held)
            oldest = next(each for each, held in self._held.items() if held >= average)
            self.buffered_bytes -= self._held.pop(oldest)
            self.evictions += 1
            oldest.evict()


class Reader(Evictable, Protocol):
    """A connection whose client may be slow to read."""

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes that wait for the client to read them."""


class UnreadOutput:
    """Limits the total bytes that wait in the send buffers of connections.

    Above the limit a connection is closed: the one that has been behind for longest among those
    that buffer at least the average. A single connection may hold a reply of any size.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._held: dict[Reader, int] = {}
        """The unsent bytes of each connection after its latest write, oldest backlog first."""
        self._total = 0

    def update(self, connection: Reader) -> None:
        """Record that a connection has written more than its socket took."""
        size = connection.unsent_bytes
        self._total += size - self._held.get(connection, 0)
        self._held[connection] = size
        if self._total <= self._size:
            return
        # The other clients may have read their output since it was recorded.
        self._held = {each: held for each in self._held if (held := each.unsent_bytes)}
        self._total = sum(self._held.values())
        while self._total > self._size and len(self._held) > 1:
            average = self._total // len(self._held)
            oldest = next(each for each, held in self._held.items() if held >= average)
            self.forget(oldest)
            oldest.evict()

    def forget(self, connection: Reader) -> None:
        """Record that a connection has caught up or ended."""
        self._total -= self._held.pop(connection, 0)
