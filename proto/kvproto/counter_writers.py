"""A writer of counters: what it has added to each, and what it is about to add.

Both sides are writers: a client, and a node for whoever calls it by plain gRPC. A writer sends its
new total, never "+1", so that any attempt may arrive anywhere, any number of times. Of one counter
it has one write under way; what is added meanwhile leaves together, as the next.

Laws: a total is sent under a number that no other total of its writer has; what may have been
applied stays in the total, so that the next write makes it certain; a writer's name is used for a
few hours and for one counter (nodes fold those that are long gone).
Tests: tests/unit/test_counter_writers.py, tests/property/test_counter_histories.py.
Left out: how a write is sent, and what becomes of it (kvclient._routing.increments,
kvnode.runtime.clients.increments).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Generic, NamedTuple, TypeVar

TOTAL_MAX = (1 << 62) - 1
"""Of one increment and of one writer, either way: with it a writer begins anew."""
LIFE_MS = 8 * 3_600_000
"""For how long a writer takes its name for new increments: nodes know it for a day."""
_MINUTE_MS = 60_000
_CHANCE_BITS = 37
_CHANCE_BYTES = 8
_DIGITS = len(str(TOTAL_MAX))

Rider = TypeVar("Rider")


def is_total(value: bytes) -> bool:
    """Say whether this is what a writer may send."""
    digits = value.removeprefix(b"-")
    return digits.isdigit() and len(digits) <= _DIGITS and int(digits) <= TOTAL_MAX


class PendingIncrement(NamedTuple, Generic[Rider]):
    """One write: what its riders add, in a writer's new total."""

    write_id: bytes
    """The writer, then the number of the write: 8 bytes each, big-endian."""
    value: bytes
    """The total, in digits."""
    added: int
    riders: tuple[Rider, ...]


class CounterWriter(Generic[Rider]):
    """One writer of one counter."""

    __slots__ = ("_born_ms", "_name", "_number", "_total", "under_way", "waiting")

    def __init__(self) -> None:
        self._name = 0
        self._born_ms = 0
        self._number = self._total = 0
        self.waiting: list[tuple[int, Rider]] = []
        """What is to be added, by whom."""
        self.under_way: PendingIncrement[Rider] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether nobody waits for it."""
        return self.under_way is None and not self.waiting

    def leave(
        self, now_ms: int, random_bytes: Callable[[int], bytes]
    ) -> PendingIncrement[Rider] | None:
        """Return the next write, of all that waits; None: one is under way, or nothing waits."""
        if self.under_way is not None or not self.waiting:
            return None
        added = sum(by for by, _ in self.waiting)
        riders = tuple(rider for _, rider in self.waiting)
        self.waiting = []
        is_old = not 0 <= now_ms - self._born_ms < LIFE_MS
        if is_old or abs(self._total + added) > TOTAL_MAX:
            self._begin(now_ms, random_bytes)
        return self._send(added, riders)

    def leave_anew(
        self, now_ms: int, random_bytes: Callable[[int], bytes]
    ) -> PendingIncrement[Rider]:
        """Return the write that is under way as one of another writer.

        Nodes know a later one by this name: the process was put back to an earlier state, or is a
        copy of one. What it holds to be its total is not.
        """
        assert self.under_way is not None
        self._begin(now_ms, random_bytes)
        return self._send(self.under_way.added, self.under_way.riders)

    def end(self, *, may_count: bool) -> tuple[Rider, ...]:
        """The write under way is over; return its riders. `may_count`: it did, or perhaps will."""
        assert self.under_way is not None
        over, self.under_way = self.under_way, None
        if not may_count:
            self._total -= over.added
        return over.riders

    def _send(self, added: int, riders: tuple[Rider, ...]) -> PendingIncrement[Rider]:
        self._number += 1
        self._total += added
        write_id = self._name.to_bytes(8, "big") + self._number.to_bytes(8, "big")
        self.under_way = PendingIncrement(write_id, b"%d" % self._total, added, riders)
        return self.under_way

    def _begin(self, now_ms: int, random_bytes: Callable[[int], bytes]) -> None:
        chance = int.from_bytes(random_bytes(_CHANCE_BYTES), "big") % (1 << _CHANCE_BITS)
        self._name = now_ms // _MINUTE_MS << _CHANCE_BITS | chance
        self._born_ms = now_ms
        self._number = self._total = 0


class CounterWriters(Generic[Rider]):
    """The writers of one process, by counter. Forgets those that were idle for longest."""

    __slots__ = ("_most", "_of")

    def __init__(self, *, most: int) -> None:
        self._most = most
        self._of: dict[Hashable, CounterWriter[Rider]] = {}

    def of(self, counter: Hashable) -> CounterWriter[Rider]:
        """Return the writer of a counter."""
        tally = self._of.pop(counter, None) or CounterWriter()
        self._of[counter] = tally
        if len(self._of) > self._most:
            idle = next((name for name, each in self._of.items() if each.is_idle), None)
            if idle is not None:
                del self._of[idle]
        return tally
