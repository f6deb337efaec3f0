"""An in-memory index that lets a scan of one keyspace skip the records of other keyspaces.

A storage key starts with a hash token, and the keyspace follows it. The records of all keyspaces
are therefore interleaved at random, and no seek can find the next record of one keyspace. This
index divides the tokens into equal buckets and remembers which buckets each keyspace uses.

Nothing is stored on disk. A bucket is *unknown* until a scan has read all of it, and a scan never
skips an unknown bucket. In a store that was empty when it was opened, every bucket is known.

Invariant: if a bucket is known, the keyspace of every record in it is marked for that bucket. It
holds because a record either existed when the bucket was read, or was written later and marked
then. Marks are never removed, so a deleted record can cost a needless read but never hides another.

The index is used only by the thread that writes and scans.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

from kvnode.core.base.batch import is_end
from kvnode.core.constants import SCAN_BYTES

Pairs: TypeAlias = list[tuple[bytes, bytes]]
Read: TypeAlias = Callable[[bytes, bytes | None, int], Pairs]
"""A function that scans records in ascending order, given a start key, an end key and a limit."""

_TOKEN_BYTES = 8
_BUCKET_BITS = 18
BUCKETS = 1 << _BUCKET_BITS
"""The number of equal buckets into which the token range is divided.

A keyspace's bucket map takes one byte per bucket.
"""
_MAPS_MAX = 128
"""The number of keyspaces that get a bucket map of their own.

Further keyspaces share these maps, so their scans skip fewer buckets.
"""
_SEEK_RECORDS = 32
"""Starting another read costs about as much as reading this many records."""
_DENSE_RECORDS = 3
"""A keyspace with this many records for each bucket of a range has some in 95% of those buckets."""


class KeyspaceIndex:
    """The token buckets in which each keyspace may have records."""

    __slots__ = ("_by_name", "_maps", "_read_until", "_unknown")

    def __init__(self, *, is_empty: bool) -> None:
        """Create an empty index. `is_empty` means that the store has no records to discover."""
        self._unknown = bytearray([not is_empty]) * BUCKETS
        self._maps: list[bytearray] = []
        self._by_name: dict[bytes, bytearray] = {}
        self._read_until: dict[int, bytes] = {}
        """For each partly scanned bucket, the storage key up to which its records are indexed."""

    def mark(self, keys: Iterable[bytes]) -> None:
        """Add these storage keys to the index. This costs about 0.3 microseconds per key."""
        by_name = self._by_name
        for key in keys:
            end = key.find(0, _TOKEN_BYTES)
            if end > 0:
                name = key[_TOKEN_BYTES:end]
                marks = by_name.get(name) or self._map_for(name)
                marks[(key[0] << 16 | key[1] << 8 | key[2]) >> (24 - _BUCKET_BITS)] = 1

    def learn(
        self, start: bytes, end: bytes | None, pairs: Sequence[tuple[bytes, bytes]], limit: int
    ) -> None:
        """Index the records returned by an ascending scan that skipped no buckets."""
        first = _bucket_of(start)
        last = BUCKETS if end is None else _bucket_of(end)
        if self._unknown.find(1, first, last + 1) < 0:
            return
        if not is_end(pairs, limit):
            # Treat further keys with the last key's token and keyspace as read, because they would
            # set the same index entry.
            key = pairs[-1][0]
            name_end = key.find(0, _TOKEN_BYTES)
            end = key[:name_end] + b"\x01" if name_end > 0 else key
            last = _bucket_of(end)
        if start > self._read_until.get(first, _start_of(first)):
            first += 1  # The beginning of this bucket has not been read.
        if first > last:
            return
        self._mark_sorted([key for key, _ in pairs])
        self._unknown[first:last] = bytes(last - first)
        if first < last:
            self._read_until.pop(first, None)
        if end is not None and self._unknown[last] and end > _start_of(last):
            self._read_until[last] = max(end, self._read_until.get(last, b""))

    def _mark_sorted(self, keys: list[bytes]) -> None:
        """Add ascending keys to the index. A keyspace with several of them for each bucket is
        marked in all those buckets at once, because a scan would skip none of them anyway.
        """
        if keys and (end := keys[0].find(0, _TOKEN_BYTES)) > 0:
            head = keys[0][_TOKEN_BYTES : end + 1]
            others = [key for key in keys if key[_TOKEN_BYTES : end + 1] != head]
            first, stop = _bucket_of(keys[0]), _bucket_of(keys[-1]) + 1
            if len(keys) - len(others) >= _DENSE_RECORDS * (stop - first):
                self._map_for(head[:-1])[first:stop] = b"\x01" * (stop - first)
                keys = others
        self.mark(keys)

    def scan(
        self,
        read: Read,
        keyspace: bytes,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        total: int,
    ) -> Pairs:
        """Scan a range, leaving out buckets in which `keyspace` is known to have no records.

        Args:
            read: Reads a range of the store.
            keyspace: The name under which the keyspace is stored.
            start: The first key of the range.
            end: The key after the range, or None for no bound.
            limit: The largest number of records to read.
            total: About how many records the store has. It decides which gaps are worth a seek.

        Returns:
            All records that were read, including those of other keyspaces. The scan ends by the
            same rule as any other; see `kvnode.core.base.batch.is_end`.
        """
        gap = bytes(min(BUCKETS, 1 + _SEEK_RECORDS * BUCKETS // max(1, total)))
        marks = self._existing_map(keyspace)
        bucket = _bucket_of(start)
        stop = BUCKETS if end is None else _bucket_of(end) + 1
        pairs: Pairs = []
        size = 0
        while len(pairs) < limit and size < SCAN_BYTES:
            first, bucket = self._next_stretch(marks, gap, bucket, stop)
            if first >= stop:
                break
            low = max(start, _start_of(first))
            high = end if bucket >= stop else _start_of(bucket)
            found = read(low, high, limit - len(pairs))
            if len(found) == limit:
                return found  # A dense keyspace needs one read, which observes the byte limit too.
            for pair in found:
                if size >= SCAN_BYTES:
                    break
                pairs.append(pair)
                size += len(pair[0]) + len(pair[1])
        return pairs

    def _next_stretch(
        self, marks: bytearray | None, gap: bytes, bucket: int, stop: int
    ) -> tuple[int, int]:
        """Return the next buckets to read as (first, end); `first` is `stop` if there are none."""
        unknown = _find(self._unknown, b"\x01", bucket, stop)
        if marks is not None and (marked := _find(marks, b"\x01", bucket, unknown)) < unknown:
            return marked, _find(marks, gap, marked, stop)
        return unknown, _find(self._unknown, gap, unknown, stop)

    def _existing_map(self, name: bytes) -> bytearray | None:
        """Return the map of the token ranges in which a keyspace has keys, or None if absent."""
        if name not in self._by_name and len(self._maps) == _MAPS_MAX:
            return self._maps[zlib.crc32(name) % _MAPS_MAX]
        return self._by_name.get(name)

    def _map_for(self, name: bytes) -> bytearray:
        marks = self._existing_map(name)
        if marks is None:
            marks = self._by_name[name] = bytearray(BUCKETS)
            self._maps.append(marks)
        return marks


def _find(marks: bytearray, pattern: bytes, start: int, stop: int) -> int:
    found = marks.find(pattern, start, stop)
    return stop if found < 0 else found


def _bucket_of(key: bytes) -> int:
    return int.from_bytes(key[:3].ljust(3, b"\x00"), "big") >> (24 - _BUCKET_BITS)


def _start_of(bucket: int) -> bytes:
    """Return the least token of a bucket."""
    return (bucket << (8 * _TOKEN_BYTES - _BUCKET_BITS)).to_bytes(_TOKEN_BYTES, "big")
