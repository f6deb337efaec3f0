"""How much one turn reads, and what waits for the next.

    events that came --room in the turn--> heard
           '--none--> wait, operation by operation --room, or first in line--> heard

While a turn runs a node neither hears nor speaks, and one that is silent for 200 ms is given up. So
a turn reads some megabytes (`TURN_BYTES`), and operations on more than that are heard turn by turn:
two hundred records of a megabyte each, asked for at once, would take it half a second. What has
just come is read first, so that nobody waits behind them.

Laws: each turn hears whatever is first in line, however large, so that everything is heard after at
most as many turns as there are operations before it; each operation is heard once, with all that
it needs; what needs nothing never waits; a turn reads no more than `TURN_BYTES`, but for the last
few records that it began to read.
Tests: tests/unit/core/test_backlog.py; as whole clusters: every plan of tests/sim.
Left out: how events are parted (kvnode.core.event_split); reading, which is the driver's.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from kvnode.core.batch import Family
from kvnode.core.constants import TURN_BYTES, TURN_OPERATIONS
from kvnode.core.event_split import part, pieces
from kvnode.core.keys import StorageKey
from kvnode.core.messages import Event, Instant
from kvnode.core.turns.prefetch import PrefetchKeys

_FIRST_KEYS = 4
_GROWTH = 4
"""How long a record is shows once it is read. So a turn begins with a few, and reads four times as
many at once for as long as they are small."""

Plan = Callable[[Sequence[Event]], PrefetchKeys]
Read = Callable[[Family, Sequence[Any]], dict[Any, bytes | None]]
"""Returns what is stored under each key."""


class Portion(NamedTuple):
    """What one turn hears, and all that is stored of what it needs."""

    events: list[Event]
    records: dict[StorageKey, bytes | None]
    hints: dict[bytes, bytes | None]
    tombstones: dict[StorageKey, bytes | None]


class Backlog:
    """The events of one node that wait for a turn with room for them."""

    __slots__ = ("_plan", "_read", "_waiting")

    def __init__(self, plan: Plan, read: Read) -> None:
        self._plan = plan
        self._read = read
        self._waiting: deque[tuple[Instant, Event]] = deque()
        """With since when."""

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def first(self) -> Event | None:
        """What the next turn hears in any case."""
        return self._waiting[0][1] if self._waiting else None

    @property
    def since(self) -> Instant | None:
        """Since when that waits."""
        return self._waiting[0][0] if self._waiting else None

    def put(self, events: Iterable[Event], now: Instant) -> None:
        """Have these heard as soon as there is room."""
        self._waiting.extend((now, event) for event in events)

    def take(self, fresh: list[Event], needs: PrefetchKeys, now: Instant) -> Portion:
        """Return what the next turn hears; the rest waits.

        Args:
            fresh: what has come, in order.
            needs: of that, as planned.
            now: monotonic microseconds.
        """
        is_more = self._waiting or needs.hints or needs.tombstones
        if len(needs.records) <= _FIRST_KEYS and not is_more:
            # So few are read whatever they hold: the same, without counting.
            read = self._read(Family.RECORDS, needs.records) if needs.records else {}
            return Portion(fresh, read, {}, {})
        load = _Load(self._read)
        older = [self._waiting.popleft() for _ in range(min(len(self._waiting), TURN_OPERATIONS))]
        is_whole = load.add(needs)
        heard = fresh
        if not is_whole:
            heard, later = part(fresh, self._lacks(load))
            self.put(later, now)
        if older:
            heard = [*heard, *self._take_older(older, load)]
        tombstones = needs.tombstones if is_whole and not older else self._plan(heard).tombstones
        kept = self._read(Family.TOMBSTONES, tombstones) if tombstones else {}
        return Portion(heard, load.records, load.hints, kept)

    def _take_older(self, older: list[tuple[Instant, Event]], load: _Load) -> list[Event]:
        """Return those of the first in line for which there is room; put the others back."""
        events = [event for _, event in older]
        if load.add(self._plan(events)):
            return events
        load.add_all(self._plan(pieces(events[0])[:1]))
        heard: list[Event] = []
        rest: list[tuple[Instant, Event]] = []
        for since, event in older:
            now, later = part([event], self._lacks(load))
            heard += now
            rest += [(since, one) for one in later]
        self._waiting.extendleft(reversed(rest))
        return heard

    def _lacks(self, load: _Load) -> Callable[[Event], bool]:
        return lambda event: not load.has(self._plan([event]))


class _Load:
    """What one turn has read."""

    __slots__ = ("_bytes", "_read", "hints", "records")

    def __init__(self, read: Read) -> None:
        self._read = read
        self._bytes = 0
        self.records: dict[StorageKey, bytes | None] = {}
        self.hints: dict[bytes, bytes | None] = {}

    def add(self, needs: PrefetchKeys) -> bool:
        """Read what is needed, in order, while there is room; return whether that was all."""
        is_whole = self._add(Family.RECORDS, needs.records, self.records)
        if needs.hints:  # seldom
            is_whole = self._add(Family.HINTS, needs.hints, self.hints) and is_whole
        return is_whole

    def add_all(self, needs: PrefetchKeys) -> None:
        """Read what one operation needs, however much it is."""
        self.records |= self._read(Family.RECORDS, _missing(needs.records, self.records))
        self.hints |= self._read(Family.HINTS, _missing(needs.hints, self.hints))

    def has(self, needs: PrefetchKeys) -> bool:
        """Say whether all that is needed was read."""
        return all(key in self.records for key in needs.records) and all(
            name in self.hints for name in needs.hints
        )

    def _add(self, family: Family, keys: Sequence[Any], found: dict[Any, bytes | None]) -> bool:
        if found:
            keys = _missing(keys, found)
        at, count = 0, _FIRST_KEYS
        while at < len(keys) and self._bytes < TURN_BYTES:
            read = self._read(family, keys[at : at + count])
            found |= read
            self._bytes += sum(map(len, filter(None, read.values())))
            at += count
            fit = (TURN_BYTES - self._bytes) * at // (self._bytes + 1)
            count = max(1, min(_GROWTH * count, fit))
        return at >= len(keys)


def _missing(keys: Sequence[Any], found: dict[Any, bytes | None]) -> list[Any]:
    return [key for key in keys if key not in found]
