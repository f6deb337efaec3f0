"""The state of a counter writer: the total that it has added, and the increments waiting to be
sent.

A client is a writer, and so is a node on behalf of callers of the unary Increment. A writer sends
its new total, never "+1", so an attempt can safely arrive at any node any number of times. It has
one write in flight per counter, and sends the increments that arrive in the meantime together as
the next write. A *rider* is the caller's handle for one of those increments.

Invariants:
- Each total is sent under a sequence number that its writer never reuses.
- An increment that may have been applied stays in the total, so the next write makes it certain.
- A writer id is used for one counter and for a few hours only. Nodes fold the totals of expired
  writers into the counter's base.

The writes are sent by kvclient._routing.increments and kvnode.runtime.clients.increments.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Generic, NamedTuple, TypeVar

TOTAL_MAX = (1 << 62) - 1
"""The largest absolute value of an increment, and of the total that one writer id has added.

A writer whose total would exceed it switches to a new id.
"""
LIFE_MS = 8 * 3_600_000
"""How long a writer keeps one writer id for new increments, in ms. Nodes accept an id for a day."""
_MINUTE_MS = 60_000
_CHANCE_BITS = 37
_CHANCE_BYTES = 8
_DIGITS = len(str(TOTAL_MAX))

Rider = TypeVar("Rider")


def is_total(value: bytes) -> bool:
    """Return whether `value` is a valid counter total: a decimal integer within `TOTAL_MAX`."""
    digits = value.removeprefix(b"-")
    return digits.isdigit() and len(digits) <= _DIGITS and int(digits) <= TOTAL_MAX


class PendingIncrement(NamedTuple, Generic[Rider]):
    """One write to a counter: the sum of all this writer's increments, and the newly added ones."""

    write_id: bytes
    """The writer id and the write's sequence number, 8 bytes each, big-endian."""
    value: bytes
    """The sum of all increments made under this writer id, in decimal digits."""
    added: int
    riders: tuple[Rider, ...]


class CounterWriter(Generic[Rider]):
    """Tracks this process's increments to one counter: their running total, and the unsent ones."""

    __slots__ = ("_born_ms", "_name", "_number", "_total", "in_flight", "waiting")

    def __init__(self) -> None:
        self._name = 0
        self._born_ms = 0
        self._number = self._total = 0
        self.waiting: list[tuple[int, Rider]] = []
        """The increments that have not been sent yet, as (amount, the caller's handle)."""
        self.in_flight: PendingIncrement[Rider] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether no increment is in flight or waiting."""
        return self.in_flight is None and not self.waiting

    def next_write(
        self, now_ms: int, random_bytes: Callable[[int], bytes]
    ) -> PendingIncrement[Rider] | None:
        """Combine the waiting increments into the next write, and return that write.

        Return None if a write is already in flight, or if no increment is waiting.
        """
        if self.in_flight is not None or not self.waiting:
            return None
        added = sum(by for by, _ in self.waiting)
        riders = tuple(rider for _, rider in self.waiting)
        self.waiting = []
        is_old = not 0 <= now_ms - self._born_ms < LIFE_MS
        if is_old or abs(self._total + added) > TOTAL_MAX:
            self._begin(now_ms, random_bytes)
        return self._send(added, riders)

    def reissue(self, now_ms: int, random_bytes: Callable[[int], bytes]) -> PendingIncrement[Rider]:
        """Reissue the write in flight under a new writer id, and return it.

        This is needed when the nodes already hold a later write with the current id. That means
        that this process was rolled back or cloned, so its running total is wrong.
        """
        assert self.in_flight is not None
        self._begin(now_ms, random_bytes)
        return self._send(self.in_flight.added, self.in_flight.riders)

    def end(self, *, may_count: bool) -> tuple[Rider, ...]:
        """Finish the write in flight, and return the callers' handles (riders) of its increments.

        `may_count` is true if the write may have been applied. Otherwise its amount is subtracted
        from the running total.
        """
        assert self.in_flight is not None
        over, self.in_flight = self.in_flight, None
        if not may_count:
            self._total -= over.added
        return over.riders

    def _send(self, added: int, riders: tuple[Rider, ...]) -> PendingIncrement[Rider]:
        self._number += 1
        self._total += added
        write_id = self._name.to_bytes(8, "big") + self._number.to_bytes(8, "big")
        self.in_flight = PendingIncrement(write_id, b"%d" % self._total, added, riders)
        return self.in_flight

    def _begin(self, now_ms: int, random_bytes: Callable[[int], bytes]) -> None:
        chance = int.from_bytes(random_bytes(_CHANCE_BYTES), "big") % (1 << _CHANCE_BITS)
        self._name = now_ms // _MINUTE_MS << _CHANCE_BITS | chance
        self._born_ms = now_ms
        self._number = self._total = 0


class CounterWriters(Generic[Rider]):
    """The counter writers of one process, one per counter.

    When there are more than `most`, the least recently used idle writer is dropped.
    """

    __slots__ = ("_most", "_of")

    def __init__(self, *, most: int) -> None:
        self._most = most
        self._of: dict[Hashable, CounterWriter[Rider]] = {}

    def of(self, counter: Hashable) -> CounterWriter[Rider]:
        """Return the writer of a counter, creating it if necessary."""
        writer = self._of.pop(counter, None) or CounterWriter()
        self._of[counter] = writer
        if len(self._of) > self._most:
            idle = next((name for name, each in self._of.items() if each.is_idle), None)
            if idle is not None:
                del self._of[idle]
        return writer
