"""Large records that threads have read, kept for the turn that asks for them.

    being read --there is room--> kept --asked for--> gone
        '-----------'--the key is written-------------^

Small records stay in RocksDB's cache once they were read; large ones (`BLOB_BYTES`) do not, and a
turn that reads a megabyte from its file once more neither hears nor speaks for over a millisecond.

Laws: what is given is what the store holds at that moment, whatever was written while it was read;
what is kept is bounded. Tests: tests/unit/storage/test_read_ahead.py.
Left out: which records are read so (kvnode.runtime.disk.cold_reads).
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.constants import COLD_READERS, TURN_BYTES
from kvnode.storage.port import Found
from kvnode.storage.rocks import BLOB_BYTES

_BYTES_MAX = COLD_READERS * TURN_BYTES
"""Of all that is kept, but for what is being read as that is reached: a few turns' worth."""


class ReadAhead:
    """Records by key. `read` is for any thread, `take` and `forget` for the one that writes."""

    __slots__ = ("places",)

    def __init__(self) -> None:
        self.places: dict[bytes, list[bytes]] = {}
        """Where what is read will be. Whoever writes a key takes its place away, so that what a
        thread is still reading ends up where nobody looks. Each step is one call of a dict's: no
        thread sees half of it."""

    def read(self, key: bytes, get: Callable[[], Found]) -> Found:
        """Return what `get` reads, and keep it if it is large. Raises what `get` does."""
        place = self.places[key] = []
        try:
            found = get()
            if isinstance(found, bytes) and len(found) >= BLOB_BYTES and self._has_room(len(found)):
                place.append(found)
            return found
        finally:
            if not place:
                self.places.pop(key, None)  # be it another thread's: that one is read again

    def take(self, key: bytes) -> bytes | None:
        """Return a record that is kept, and keep it no more; None: the store is to be asked."""
        place = self.places.pop(key, None)
        return place[0] if place else None

    def forget(self, batch: WriteBatch) -> None:
        """This was written."""
        if batch.ranges:
            self.places.clear()
        for family, key, _ in batch.changes:
            if family is Family.RECORDS:
                self.places.pop(key, None)

    def _has_room(self, size: int) -> bool:
        kept = [place[0] for place in [*self.places.values()] if place]
        return size + sum(map(len, kept)) <= _BYTES_MAX
