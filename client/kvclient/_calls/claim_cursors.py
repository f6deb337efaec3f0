"""Chooses the entries that `claim` tries, so that workers rarely try the same one.

A worker takes entries in key order from a listing that it keeps between calls. It lists on from its
last entry, and so does not read the tombstones of the claimed entries again. If another worker was
faster, it skips a random number of entries, and the two then work on separate ranges. From time to
time it returns to the start, for entries that all workers have skipped or that were added there.

This module does no I/O. Its choices affect only speed and order: the conditional delete decides
which worker gets an entry.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from random import Random

from kvclient._base.randomness import RANDOM

WINDOW_LEAST = 32
"""The number of entries in one listing while no other worker is met."""
WINDOW_MOST = 256
"""The number to which that grows with contention."""
WINDOW_BYTES = 256 << 10
"""A listing ends early once its entries have this many bytes."""
CURSORS_MAX = 256
"""The number of idle cursors that a client keeps."""
_REWIND_S = 1.0
"""The shortest time between two returns to the start, unless the end was reached."""
_REWIND_COST = 0.05
"""The largest share of a worker's time that those returns may take. They read all tombstones."""

Item = tuple[bytes, bytes, int]
"""An entry's key, value and expiry."""


class ClaimCursor:
    """One worker's position in a collection."""

    def __init__(self, rng: Random) -> None:
        self.start: bytes | None = None
        """The key at which the next listing starts, or None for the collection's first key."""
        self.window = WINDOW_LEAST
        """The number of entries that the next listing requests."""
        self._rng = rng
        self._items: deque[Item] = deque()
        self._has_collided = False
        self._rewind_at = math.inf

    def rewind_if_due(self, now: float) -> None:
        """Return to the start of the collection if that has not happened for a while."""
        if now >= self._rewind_at:
            self._items.clear()
            self.start, self._has_collided = None, False

    def note_listing_from_start(self, began: float, now: float) -> None:
        """Record a listing from the collection's first key, and plan the next one."""
        self.start = None
        self._rewind_at = now + max(_REWIND_S, (now - began) / _REWIND_COST)

    def fill(self, items: Sequence[Item]) -> None:
        """Keep the entries of a listing as the next ones to try."""
        if self._has_collided and items:
            items = items[self._rng.randrange(len(items)) :]
        else:
            self.window = max(WINDOW_LEAST, self.window // 2)
        self._items, self._has_collided = deque(items), False

    def take(self) -> Item | None:
        """Return the next entry to try, or None if another listing is needed."""
        if not self._items:
            return None
        item = self._items.popleft()
        self.start = item[0]
        return item

    def note_collision(self) -> None:
        """Record that another worker has taken the last entry, and probably the following ones."""
        self._items.clear()
        self._has_collided = True
        self.window = min(WINDOW_MOST, self.window * 2)


class ClaimCursors:
    """The idle cursors of one client. Concurrent calls each use a cursor of their own."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._idle: deque[tuple[tuple[str, bytes], ClaimCursor]] = deque(maxlen=CURSORS_MAX)

    @contextmanager
    def borrow(self, keyspace: str, collection: bytes) -> Iterator[ClaimCursor]:
        """Lend the collection's most recently used cursor, or a new one if none is idle."""
        name = keyspace, collection
        with self._lock:
            found = next((each for each in self._idle if each[0] == name), None)
            if found is not None:
                self._idle.remove(found)
        found = found or (name, ClaimCursor(RANDOM))
        try:
            yield found[1]
        finally:
            with self._lock:
                self._idle.appendleft(found)
