"""Tracks an exchange's position in the key ranges that it compares.

All entries of a collection share one leaf of the hash tree, so a single difference could cause
millions of keys to be listed. After several consecutive pages of one collection, the exchange
therefore requests the collection's chunk digests (kvnode.core.replica.chunk_digests). The cursor
then visits only the chunks that differ, and continues after the collection.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.keys import StorageKey
from kvnode.core.replica.chunk_digests import collection_of, end_of

Range = tuple[bytes, bytes | None]
"""A key range with an inclusive start and an exclusive end. An end of None means no bound."""
FEW = 16
"""After listing this many pages of one collection's keys, an exchange requests the collection's
chunk digests (hashes of key ranges) in order to skip the equal chunks.
"""


class RangeCursor:
    """The key ranges that one anti-entropy comparison has yet to list on both nodes."""

    __slots__ = ("_collection", "_left", "_narrowed", "_pages")

    def __init__(self, ranges: Sequence[Range]) -> None:
        self._left = [*reversed(ranges)]
        self._collection: StorageKey | None = None
        """The collection of the last key that was scanned."""
        self._pages = 0
        """The number of consecutive pages of keys that ended in the current collection."""
        self._narrowed: dict[StorageKey, None] = {}

    @property
    def next(self) -> Range | None:
        """The next key range to compare with the peer, or None if none is left."""
        return self._left[-1] if self._left else None

    def go_on(self, covered: bytes | None) -> bytes | None:
        """Advance past `covered`, the last key compared. None means that the whole range was
        compared.

        Returns the exclusive end of the part that was compared.
        """
        _, end = self._left.pop()
        if covered is None:
            self._collection, self._pages = None, 0
            return end
        after = covered + b"\x00"
        self._left.append((after, end))
        collection = collection_of(StorageKey(covered))
        self._pages = self._pages + 1 if collection == self._collection else 1
        self._collection = collection
        return after

    def long_one(self) -> StorageKey | None:
        """Return the collection being listed if it is large enough to compare by chunk digests
        (hashes of key ranges). Otherwise return None.

        A collection is returned after every `FEW` pages, until `keep_to` has been called with it.
        """
        if self._collection is None or self._pages < FEW or self._collection in self._narrowed:
            return None
        self._pages = 0
        return self._collection

    def keep_to(self, collection: StorageKey, ranges: Sequence[tuple[bytes, bytes]]) -> None:
        """Restrict the rest of a collection's comparison to these key ranges, and skip its other
        keys.
        """
        self._narrowed[collection] = None
        at, end = self._left.pop()
        after = end_of(collection)
        if end is None or after < end:
            self._left.append((after, end))
        self._left += [(max(at, start), to) for start, to in reversed(ranges) if to > at]
