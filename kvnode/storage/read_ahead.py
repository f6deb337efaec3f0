"""Buffers large records between the reader thread that loads them and the turn that uses them.

    being read --there is space--> buffered --taken by a turn--> dropped
         '----------------------------'--the key is written--------^

RocksDB caches small records but not large ones (`BLOB_BYTES`). A turn that had to read a megabyte
from its file again would block the node for over a millisecond.

Invariants:
- A returned record is the store's current value, even if its key was written during the read.
- The buffer's size is bounded.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import COLD_READERS, TURN_BYTES
from kvnode.storage.port import Found
from kvnode.storage.rocks import BLOB_BYTES

_BYTES_MAX = COLD_READERS * TURN_BYTES
"""The prefetch buffer's size limit in bytes, enough for a few turns (batches of events).

Concurrent reads may exceed it slightly.
"""


class ReadAhead:
    """A buffer of prefetched large records, by key.

    Any thread may call `read`. Only the thread that writes to the store may call `take` and
    `forget`.
    """

    __slots__ = ("places",)

    def __init__(self) -> None:
        self.places: dict[bytes, list[bytes]] = {}
        """A slot per key, into which a reader thread puts the record.

        A write removes the key's slot, so a read that is still running fills a slot that nobody
        sees. Each step is a single dict operation and is therefore atomic.
        """

    def read(self, keys: list[bytes], get: Callable[[list[bytes]], list[Found]]) -> list[Found]:
        """Return the records from `get`, and buffer the large ones. Exceptions pass through."""
        places: dict[bytes, list[bytes]] = {key: [] for key in keys}
        self.places.update(places)
        try:
            found = get(keys)
            for key, one in zip(keys, found, strict=True):
                if isinstance(one, bytes) and len(one) >= BLOB_BYTES and self._has_room(len(one)):
                    places[key].append(one)
            return found
        finally:
            for key, place in places.items():
                if not place:
                    # This may drop another thread's slot, which only causes a second read from the
                    # store.
                    self.places.pop(key, None)

    def take(self, key: bytes) -> bytes | None:
        """Remove and return a buffered record, or return None if the store must be read."""
        place = self.places.pop(key, None)
        return place[0] if place else None

    def forget(self, batch: WriteBatch) -> None:
        """Drop the buffered records that a batch has changed."""
        if batch.ranges:
            self.places.clear()
        for family, key, _ in batch.changes:
            if family is Family.RECORDS:
                self.places.pop(key, None)

    def _has_room(self, size: int) -> bool:
        kept = [place[0] for place in [*self.places.values()] if place]
        return size + sum(map(len, kept)) <= _BYTES_MAX
