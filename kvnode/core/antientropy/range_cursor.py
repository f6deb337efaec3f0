"""The way of an exchange through the keys that it compares: range by range, page by page.

All of a collection is in one leaf of the hash trees, and a difference in that leaf would have
millions of keys listed. So where page after page is of one collection, its sums are asked for
(kvnode.core.replica.chunk_digests), and the rest of the way goes only through runs that differ.

    pages of one collection --so many--> its sums: where they differ --> pages of these runs
                                                                    '--> behind the collection

Laws: what is left out was equal, or is behind the end. Tests:
tests/unit/core/antientropy/test_range_cursor.py, test_exchange.py.
Left out: what is compared, and how (kvnode.core.antientropy.exchange).
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.keys import StorageKey
from kvnode.core.replica.chunk_digests import end_of, room_of

Range = tuple[bytes, bytes | None]
"""Of keys, from the first to before the second; None: to the last."""
FEW = 16
"""Pages of one collection that are listed without asking for its sums."""


class RangeCursor:
    """The ranges that are still to be compared."""

    __slots__ = ("_left", "_narrowed", "_pages", "_room")

    def __init__(self, ranges: Sequence[Range]) -> None:
        self._left = [*reversed(ranges)]
        self._room: StorageKey | None = None
        """The collection of the last key that was looked at."""
        self._pages = 0
        """Of it, one after another."""
        self._narrowed: dict[StorageKey, None] = {}

    @property
    def next(self) -> Range | None:
        """What is to be compared next; None: nothing."""
        return self._left[-1] if self._left else None

    def go_on(self, covered: bytes | None) -> bytes | None:
        """The next range was compared up to here; None: all of it. Returns where it ended."""
        _, end = self._left.pop()
        if covered is None:
            self._room, self._pages = None, 0
            return end
        after = covered + b"\x00"
        self._left.append((after, end))
        room = room_of(StorageKey(covered))
        self._pages = self._pages + 1 if room == self._room else 1
        self._room = room
        return after

    def long_one(self) -> StorageKey | None:
        """Return the current collection after each `FEW` pages of it, until it is narrowed."""
        if self._room is None or self._pages < FEW or self._room in self._narrowed:
            return None
        self._pages = 0
        return self._room

    def keep_to(self, room: StorageKey, ranges: Sequence[tuple[bytes, bytes]]) -> None:
        """What is left of a collection is equal but for these ranges."""
        self._narrowed[room] = None
        at, end = self._left.pop()
        behind = end_of(room)
        if end is None or behind < end:
            self._left.append((behind, end))
        self._left += [(max(at, start), to) for start, to in reversed(ranges) if to > at]
