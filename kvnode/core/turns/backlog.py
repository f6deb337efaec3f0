"""Limits how much data one turn (iteration of the node's loop) reads, and queues the remaining
operations for later turns.

A node handles no messages during a turn, and its peers suspect it after 200 ms of silence. Reading
two hundred records of a megabyte each would take half a second. A turn therefore reads at most
`TURN_BYTES`, and operations that need more are spread over several turns. The records for new
events are read first, so that new events do not wait behind the backlog.

Invariants:
- Every turn handles the first queued operation, however large it is, so no operation starves.
- Each operation is handled exactly once, with all the records that it needs.
- The writes of a commit count as one operation (kvnode.core.base.commits).
- An event that needs no records never waits.
- A turn exceeds `TURN_BYTES` only by the last few records that it began to read, and by the first
  queued operation.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from kvnode.core.base.batch import Family
from kvnode.core.constants import TURN_BYTES, TURN_OPERATIONS
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import Event, Instant
from kvnode.core.turns.event_split import pieces, split
from kvnode.core.turns.prefetch import PrefetchKeys

_FIRST_KEYS = 4
_GROWTH = 4
"""The factor by which the number of keys grows from one multi-get to the next, as long as the
records are small. The first multi-get has few keys, because a record's size is unknown until the
record is read.
"""
_RECORDS = Family.RECORDS  # Looked up once, because access to enum members is slow.

Plan = Callable[[Sequence[Event]], PrefetchKeys]
Read = Callable[[Family, Sequence[Any]], dict[Any, bytes | None]]
"""A function that reads the stored value of each given key from a column family."""


class Portion(NamedTuple):
    """The events that one turn (iteration of the node's loop) handles, with the stored data that
    they need.
    """

    events: list[Event]
    records: dict[StorageKey, bytes | None]
    hints: dict[bytes, bytes | None]
    tombstones: dict[StorageKey, bytes | None]


class Backlog:
    """The queue of events that were deferred because an iteration of the node's loop (a turn)
    reached its limit on bytes read from the store.
    """

    __slots__ = ("_plan", "_read", "_waiting")

    def __init__(self, plan: Plan, read: Read) -> None:
        self._plan = plan
        self._read = read
        self._waiting: deque[tuple[Instant, Event]] = deque()
        """Each event with the time at which it was queued."""

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def first(self) -> Event | None:
        """The first queued event. The next iteration of the node's loop is certain to handle it."""
        return self._waiting[0][1] if self._waiting else None

    @property
    def since(self) -> Instant | None:
        """The time at which the first queued event was queued, or None if the queue is empty."""
        return self._waiting[0][0] if self._waiting else None

    def put(self, events: Iterable[Event], now: Instant) -> None:
        """Queue events for a later iteration of the node's loop."""
        self._waiting.extend((now, event) for event in events)

    def take(self, fresh: list[Event], needs: PrefetchKeys, now: Instant) -> Portion:
        """Return the events and data for the next turn, and queue the events that do not fit.

        Args:
            fresh: The newly arrived events, in order.
            needs: The keys that those events need.
            now: The time in monotonic microseconds.
        """
        is_more = self._waiting or needs.hints or needs.tombstones
        if len(needs.records) <= _FIRST_KEYS and not is_more:
            # Fast path: a turn always reads this small number of records, whatever their size, so
            # there is no need to count bytes.
            read = self._read(_RECORDS, needs.records) if needs.records else {}
            return Portion(fresh, read, {}, {})
        load = _Load(self._read)
        older = [self._waiting.popleft() for _ in range(min(len(self._waiting), TURN_OPERATIONS))]
        is_whole = load.add(needs)
        ready = fresh
        if not is_whole:
            ready, later = split(fresh, self._lacks(load))
            self.put(later, now)
        if older:
            ready = [*ready, *self._take_older(older, load)]
        tombstones = needs.tombstones if is_whole and not older else self._plan(ready).tombstones
        kept = self._read(Family.TOMBSTONES, tombstones) if tombstones else {}
        return Portion(ready, load.records, load.hints, kept)

    def _take_older(self, older: list[tuple[Instant, Event]], load: _Load) -> list[Event]:
        """Return the queued events whose data fits within the read limit, and requeue the
        others.
        """
        events = [event for _, event in older]
        if load.add(self._plan(events)):
            return events
        load.add_all(self._plan(pieces(events[0])[:1]))
        ready: list[Event] = []
        rest: list[tuple[Instant, Event]] = []
        for since, event in older:
            now, later = split([event], self._lacks(load))
            ready += now
            rest += [(since, one) for one in later]
        self._waiting.extendleft(reversed(rest))
        return ready

    def _lacks(self, load: _Load) -> Callable[[Event], bool]:
        return lambda event: not load.has(self._plan([event]))


class _Load:
    """The records and hints read so far for one iteration of the node's loop, and their size."""

    __slots__ = ("_bytes", "_read", "hints", "records")

    def __init__(self, read: Read) -> None:
        self._read = read
        self._bytes = 0
        self.records: dict[StorageKey, bytes | None] = {}
        self.hints: dict[bytes, bytes | None] = {}

    def add(self, needs: PrefetchKeys) -> bool:
        """Read keys in order until `TURN_BYTES` have been read. Return whether all keys were
        read.
        """
        is_whole = self._add(Family.RECORDS, needs.records, self.records)
        if needs.hints:  # Most events need no hints.
            is_whole = self._add(Family.HINTS, needs.hints, self.hints) and is_whole
        return is_whole

    def add_all(self, needs: PrefetchKeys) -> None:
        """Read all the keys that one operation needs, even if that exceeds `TURN_BYTES`."""
        self.records |= self._read(Family.RECORDS, _missing(needs.records, self.records))
        self.hints |= self._read(Family.HINTS, _missing(needs.hints, self.hints))

    def has(self, needs: PrefetchKeys) -> bool:
        """Return whether all the needed keys have been read."""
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
