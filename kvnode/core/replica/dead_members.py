"""Counts the bytes of the members that a typed key's delete, replacement or expiry has left behind.

Such a write only raises the watermark in the key's header. The members at or under the watermark
stay in the store until they are swept, but must not count towards a size limit. A header that
changes in this way therefore has its members read once (kvnode.core.jobs.recount), and the
resulting tally follows all later changes.

Invariants:
- A tally covers exactly the key's members before its cursor.
- A key that is not tracked, because a table is full, counts in full until it is swept.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice

from sortedcontainers import SortedDict

from kvnode.core.keys import StorageKey, members_of, sort_part_at
from kvnode.core.replica.record_sizes import Sizes, sizes_of
from kvnode.core.versions.record import FOREVER, decode, has_typed_version
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.header import Header
from kvnode.core.versions.types.table import type_of

TRACKED_KEYS_MAX = 500_000
"""The most typed keys of one keyspace that have a tally, and the most that have a timer."""
_TIMER_MS = 500


@dataclass(slots=True)
class Tally:
    """The bytes of one typed key's members."""

    key: StorageKey
    watermark: int
    number: int
    """The tallies of a keyspace are numbered in the order of their creation."""
    cursor: bytes | None
    """The members before this storage key have been counted. None stands for all."""
    dead: int = 0
    live: int = 0
    newest: int = 0
    """The highest timestamp of a member that has been counted."""
    is_large: bool = False
    """Whether the members took several scans. The tally is then kept for the key's next delete."""

    @property
    def unread(self) -> tuple[bytes, bytes]:
        """The range of storage keys in which the remaining members lie."""
        assert self.cursor is not None
        return self.cursor, members_of(self.key)[1]


def header_of(key: StorageKey, data: bytes | None) -> Header | None:
    """Return the header in a valid record, or None if its key has never been a typed key."""
    if not data or not has_typed_version(data):
        return None
    record = decode(key, data, is_verified=True)
    if type_of(record) is not COUNTER:
        return None
    state = COUNTER.state_of(record.versions)
    return None if state.header is None else state.full_header()


class DeadMembers:
    """The members of one keyspace that are stored, but no longer belong to their keys."""

    __slots__ = ("_tallies", "_timer_count", "_timers", "created", "keys", "total", "uncounted")

    def __init__(self) -> None:
        self.total = 0
        """The bytes of the dead members that have been counted."""
        self.keys: dict[StorageKey, None] = {}
        """The keys that have such members."""
        self.created = 0
        """The number of the latest tally."""
        self.uncounted: dict[StorageKey, Tally] = {}
        """The tallies that need further scans, from the oldest."""
        self._tallies: dict[StorageKey, Tally] = {}
        self._timers: SortedDict[int, dict[StorageKey, int]] = SortedDict()
        """By time, the keys that expire, each with the watermark that it then has."""
        self._timer_count = 0

    def has_counted(self, number: int) -> bool:
        """Return whether all tallies up to this number are complete."""
        return all(oldest.number > number for oldest in islice(self.uncounted.values(), 1))

    def on_header(
        self, key: StorageKey, old: Header | None, new: Header | None, now_ms: int
    ) -> None:
        """Follow the replacement of a key's header. `old` is None if it is unknown."""
        if old is not None and old.expiry:
            self._cancel_timer(key, old.expiry)
        if new is None:
            self._forget(key)
            return
        if new.expiry > now_ms:
            self._set_timer(key, new.expiry, new.watermark(new.expiry))
        watermark = new.watermark(now_ms)
        if key in self._tallies or watermark > (new.swept if old is None else old.cleared):
            self._move_watermark(key, watermark)

    def on_member(self, key: StorageKey, old: Sizes, new: Sizes) -> None:
        """Follow the replacement of a member."""
        if (tally := self._tallies.get(StorageKey(key[: sort_part_at(key)]))) is None:
            return
        if tally.cursor is None or key < tally.cursor:
            self._add(tally, old, -1)
            self._add(tally, new, 1)
            self._review(tally)

    def expire(self, now_ms: int) -> None:
        """Raise the watermarks of the keys that have expired."""
        while self._timers and self._timers.peekitem(0)[0] <= now_ms:
            _, watermarks = self._timers.popitem(0)
            self._timer_count -= len(watermarks)
            for key, watermark in watermarks.items():
                self._move_watermark(key, watermark)

    def forget(self, is_gone: Callable[[StorageKey], bool]) -> None:
        """Drop the tallies of keys whose records have been removed together."""
        for key in [*filter(is_gone, self._tallies)]:
            self._forget(key)

    def add_page(
        self, tally: Tally, records: Iterable[tuple[StorageKey, bytes]], end: bytes | None
    ) -> None:
        """Count a key's valid members up to `end`, which is None after the last one."""
        tally.cursor = end
        for key, data in records:
            self._add(tally, sizes_of(key, data), 1)
        if end is None:
            del self.uncounted[tally.key]
        else:
            tally.is_large = True
        self._review(tally)

    def _move_watermark(self, key: StorageKey, watermark: int) -> None:
        tally = self._tallies.get(key)
        if tally is not None and tally.watermark == watermark:
            return
        if tally is not None and watermark >= max(tally.watermark, tally.newest):
            self.total += tally.live
            tally.watermark, tally.dead, tally.live = watermark, tally.dead + tally.live, 0
            self._review(tally)
            return
        self._forget(key)
        if len(self._tallies) < TRACKED_KEYS_MAX:
            self.created += 1
            tally = Tally(key, watermark, self.created, members_of(key)[0])
            self._tallies[key] = self.uncounted[key] = tally

    def _add(self, tally: Tally, sizes: Sizes, sign: int) -> None:
        for size, until_ms, timestamp in sizes:
            if until_ms != FOREVER:
                continue  # A tombstone does not count, and an expiry is subtracted by itself.
            if timestamp <= tally.watermark:
                tally.dead += sign * size
                self.total += sign * size
            else:
                tally.live += sign * size
                tally.newest = max(tally.newest, timestamp)

    def _review(self, tally: Tally) -> None:
        if tally.dead:
            self.keys[tally.key] = None
        elif tally.cursor is None and not tally.is_large:
            self._forget(tally.key)
        else:
            self.keys.pop(tally.key, None)

    def _forget(self, key: StorageKey) -> None:
        if (tally := self._tallies.pop(key, None)) is not None:
            self.total -= tally.dead
            self.keys.pop(key, None)
            self.uncounted.pop(key, None)

    def _set_timer(self, key: StorageKey, expires_ms: int, watermark: int) -> None:
        if self._timer_count < TRACKED_KEYS_MAX:
            watermarks = self._timers.setdefault(_timer_at(expires_ms), {})
            self._timer_count += key not in watermarks
            watermarks[key] = watermark

    def _cancel_timer(self, key: StorageKey, expires_ms: int) -> None:
        watermarks = self._timers.get(at := _timer_at(expires_ms))
        if watermarks is not None and watermarks.pop(key, None) is not None:
            self._timer_count -= 1
            if not watermarks:
                del self._timers[at]


def _timer_at(expires_ms: int) -> int:
    return expires_ms + -expires_ms % _TIMER_MS
