"""The state of a counter writer: the total that it has added, and the increments waiting to be
sent.

A client is a writer, and so is a node on behalf of callers of the unary Increment. A writer sends
its new total, never "+1", so an attempt can safely arrive at any node any number of times. It has
one write in flight per counter, and sends the increments that arrive in the meantime together as
the next write. A *rider* is the caller's handle for one of those increments.

Invariants:
- Each total is sent under a sequence number that its writer never reuses.
- An increment that may have been applied stays in the total, so the next write makes it certain.
- A writer id is used for one counter, and says when it ends. Nodes refuse it from then on, so they
  can later fold its total into one sum, or purge the counter if that is deleted or expired.

The first 27 bits of an id are minutes since 1970, and the other 37 a fraction of that minute. The
id ends a day after that time. A writer gets a shorter life by backdating its id.

The writes are sent by kvclient._routing.increments and kvnode.runtime.clients.increments.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Generic, NamedTuple, TypeVar

from kvproto.formats.amounts import Amount, amount_in, amount_text
from kvproto.formats.reasons import Reason

TOTAL_MAX = (1 << 62) - 1
"""The largest absolute value of an increment, and of the total that one writer id has added.

A writer whose total would exceed it switches to a new id.
"""
FIRST_LIFE_MS = 120_000
"""The life of a writer's first id for a counter, in ms. Most counters are used only briefly."""
LIFE_MS = 8 * 3_600_000
"""The longest life of a writer id, in ms. The write's timeout is added to each life."""
_LIFE_FACTOR = 8
"""A further id lasts this many times as long as the writer has used the counter."""
_MARGIN_MS = 60_000
"""A writer gives up an id this long before its end, because a node's clock may be ahead."""
_DAY_MS = 24 * 3_600_000
_MINUTE_MS = 60_000
_MINUTE_SHIFT = 37
_CHANCE_BITS = 31
"""The random part of an id, which delays the id's end by less than a second."""
_CHANCE_BYTES = 8
_DIGITS = len(str(TOTAL_MAX))

Rider = TypeVar("Rider")


def is_in_range(amount: Amount) -> bool:
    """Return whether an amount fits into an increment or a total."""
    return -TOTAL_MAX <= amount <= TOTAL_MAX


def is_total(value: bytes) -> bool:
    """Return whether `value` is a valid counter total: a decimal number within `TOTAL_MAX`."""
    digits, point, _ = value.removeprefix(b"-").partition(b".")
    has_total = digits.isdigit() and len(digits) <= _DIGITS and int(digits) <= TOTAL_MAX
    return has_total and (not point or amount_in(value) is not None)


def writer_end_ms(writer: int) -> int:
    """Return the time from which nodes refuse a writer id, in ms since 1970."""
    return (writer * _MINUTE_MS >> _MINUTE_SHIFT) + _DAY_MS


def first_writer_id(end_ms: int) -> int:
    """Return the lowest writer id that does not end before `end_ms`."""
    return max(0, -((_DAY_MS - end_ms << _MINUTE_SHIFT) // _MINUTE_MS))


class PendingIncrement(NamedTuple, Generic[Rider]):
    """One write to a counter: the sum of all this writer's increments, and the newly added ones."""

    write_id: bytes
    """The writer id and the write's sequence number, 8 bytes each, big-endian."""
    value: bytes
    """The sum of all increments made under this writer id, in decimal digits."""
    added: Amount
    riders: tuple[Rider, ...]


class CounterWriter(Generic[Rider]):
    """Tracks this process's increments to one counter: their running total, and the unsent ones."""

    __slots__ = (
        "_began_ms", "_born_ms", "_life_ms", "_name", "_number", "_total", "in_flight", "waiting",
    )  # fmt: skip

    def __init__(self) -> None:
        self._name = 0
        self._began_ms = self._born_ms = self._life_ms = 0
        """When the writer got its first id, when it got the current one, and that one's life."""
        self._number = 0
        self._total: Amount = 0
        self.waiting: list[tuple[Amount, Rider]] = []
        """The increments that have not been sent yet, as (amount, the caller's handle)."""
        self.in_flight: PendingIncrement[Rider] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether no increment is in flight or waiting."""
        return self.in_flight is None and not self.waiting

    def next_write(
        self,
        now_ms: int,
        random_bytes: Callable[[int], bytes],
        timeout_ms: float = 0,
        most: int | None = None,
    ) -> PendingIncrement[Rider] | None:
        """Combine the waiting increments, or the first `most`, into the next write, and return it.

        Return None if a write is already in flight, or if no increment is waiting. The write's id
        stays valid during `timeout_ms`, for which the write may be retried.
        """
        if self.in_flight is not None or not self.waiting:
            return None
        added: Amount = 0
        count = 0
        for by, _ in self.waiting[:most]:
            if count and not is_in_range(added + by):
                break  # The sum would not fit in a total, so the rest waits for the next write.
            added, count = added + by, count + 1
        riders = tuple([rider for _, rider in self.waiting[:count]])
        self.waiting = self.waiting[count:]
        retry_ms = int(min(max(timeout_ms, 0), LIFE_MS))
        last_ms = writer_end_ms(self._name) - min(_MARGIN_MS, self._life_ms // 2) - retry_ms
        is_usable = self._life_ms and self._born_ms <= now_ms < last_ms
        if not is_usable or not is_in_range(self._total + added):
            self._began_ms = self._began_ms or now_ms
            life_ms = min(LIFE_MS, max(FIRST_LIFE_MS, _LIFE_FACTOR * (now_ms - self._began_ms)))
            self._begin(now_ms, life_ms, retry_ms, random_bytes)
        return self._send(added, riders)

    def reissue(self, now_ms: int, random_bytes: Callable[[int], bytes]) -> PendingIncrement[Rider]:
        """Reissue the write in flight under a new writer id, and return it.

        This is needed when the nodes already hold a later write with the current id. That means
        that this process was rolled back or cloned, so its running total is wrong. It is also
        needed if `has_ended_early`. The new id has the longest life.
        """
        assert self.in_flight is not None
        self._begin(now_ms, LIFE_MS, 0, random_bytes)
        return self._send(self.in_flight.added, self.in_flight.riders)

    def has_ended_early(self, reason: Reason) -> bool:
        """Return whether a node has refused the write in flight for a cause that `reissue` removes.

        The id is too short-lived for that node's clock, or the nodes have lost its earlier total.
        No attempt of the write may have been applied.
        """
        return reason is Reason.WRITER_EXPIRED and (self._life_ms < LIFE_MS or self._number > 1)

    def may_have_followed(self, write_id: bytes, number: int) -> bool:
        """Return whether this writer may have sent write `number` after the one with `write_id`.

        The total of that write then includes the earlier one. A writer keeps no numbers of the ids
        that it has given up.
        """
        name, earlier = int.from_bytes(write_id[:8]), int.from_bytes(write_id[8:])
        return earlier < number and (name != self._name or number <= self._number)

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

    def retire(self) -> None:
        """Make the next write begin a new total under a new writer id."""
        self._life_ms = 0

    def _send(self, added: Amount, riders: tuple[Rider, ...]) -> PendingIncrement[Rider]:
        self._number += 1
        self._total += added
        write_id = self._name.to_bytes(8, "big") + self._number.to_bytes(8, "big")
        self.in_flight = PendingIncrement(write_id, amount_text(self._total), added, riders)
        return self.in_flight

    def _begin(
        self, now_ms: int, life_ms: int, retry_ms: int, random_bytes: Callable[[int], bytes]
    ) -> None:
        chance = int.from_bytes(random_bytes(_CHANCE_BYTES), "big") % (1 << _CHANCE_BITS)
        self._name = first_writer_id(now_ms + life_ms + retry_ms) + chance
        self._born_ms, self._life_ms = now_ms, life_ms
        self._number = self._total = 0


class CounterWriters(Generic[Rider]):
    """The counter writers of one client or node, one per counter.

    When there are more than `most`, the least recently used idle writer is dropped.
    """

    __slots__ = ("_most", "_of")

    def __init__(self, *, most: int) -> None:
        self._most = most
        self._of: dict[Hashable, CounterWriter[Rider]] = {}

    def forget(self, counter: Hashable) -> None:
        """Drop the writer of a counter."""
        self._of.pop(counter, None)

    def of(
        self,
        counter: Hashable,
        obtain: Callable[[Hashable], CounterWriter[Rider]] = lambda _: CounterWriter(),
    ) -> CounterWriter[Rider]:
        """Return the writer of a counter. If there is none, `obtain` provides one."""
        writer = self._of.pop(counter, None) or obtain(counter)
        self._of[counter] = writer
        if len(self._of) > self._most:
            idle = next((name for name, each in self._of.items() if each.is_idle), None)
            if idle is not None:
                del self._of[idle]
        return writer
