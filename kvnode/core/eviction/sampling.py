"""Finds keys to evict, by reading a sample of the records and keeping its least recently used.

Each sample continues where the previous one ended, so all keys are examined equally often. If one
sample covers all keys of the partitions, their order is that of an exact LRU.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Sequence
from contextlib import suppress
from typing import NamedTuple

from kvnode.core.batch import Family, is_end
from kvnode.core.eviction.protection import is_protected, may_be_protected
from kvnode.core.eviction.recency import Recency
from kvnode.core.keys import (
    Partition,
    StorageKey,
    called,
    head_of,
    is_member,
    is_part,
    partition_bounds,
    sort_part_at,
)
from kvnode.core.messages import Scan, Scanned
from kvnode.core.replica.live_bytes import live_size
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.versions.record import DamagedRecord, decode, visible_value
from kvnode.core.versions.types.table import has_header, is_absence
from kvproto.parts import MANIFEST_MARK, BadManifest, Manifest, is_card_key, split
from kvproto.reserved import is_lease_key

SAMPLE_KEYS = 4_096
"""The number of keys at which a sample ends. With more keys, the LRU order is approximate."""
_SAMPLE_BYTES = 64 << 20
_SCAN_RECORDS = 128


class Candidate(NamedTuple):
    """A key that may be evicted, unless it has been used after `used_ms`."""

    used_ms: int
    key: StorageKey
    size: int
    """The bytes that the eviction is expected to free on this node."""


def written_ms(record: Record) -> int:
    """Return when a record that has versions was last written, in ms since 1970."""
    return max([version.timestamp for version in record.versions]) >> LOGICAL_BITS


def manifest_in(value: bytes) -> Manifest | None:
    """Return the manifest that a stored value holds, or None for any other value."""
    if value.startswith(MANIFEST_MARK):
        with suppress(BadManifest):
            if isinstance(found := split(value), Manifest):
                return found
    return None


class Sample:
    """The sampling of one keyspace."""

    __slots__ = ("_bytes", "_found", "_recency", "_stored", "_todo", "is_partial")

    def __init__(self, stored: str, recency: Recency) -> None:
        self._stored, self._recency = stored, recency
        self._todo: deque[tuple[bytes, bytes | None]] = deque()
        """The ranges of storage keys to read. Each reaches to the end of a partition."""
        self._found: dict[StorageKey, Candidate] = {}
        self._bytes = 0
        self.is_partial = False
        """Whether the last sample ended before it had covered all keys."""

    def begin(self, partitions: Sequence[Partition], bits: int) -> None:
        """Start a sample of these partitions."""
        whole = [partition_bounds(partition, bits) for partition in partitions]
        ends = {end for _, end in whole}
        unread = [span for span in self._todo if span[1] in ends]
        self._todo = deque(dict.fromkeys(unread + whole))

    def next_scan(self) -> Scan | None:
        """Return a scan that the sample needs, without an id, or None if it needs none now."""
        if not self._todo or len(self._found) >= SAMPLE_KEYS or self._bytes >= _SAMPLE_BYTES:
            return None
        start, end = self._todo.popleft()
        return Scan(0, Family.RECORDS, start, end, _SCAN_RECORDS, keyspace=self._stored.encode())

    def add(self, scan: Scan, result: Scanned, now_ms: int) -> Scan | None:
        """Add a scan's records, and return the next scan as `next_scan` does."""
        head, pairs = head_of(self._stored), result.pairs or []
        for key, data in pairs:
            if key.startswith(head, 8):
                try:
                    self._examine(StorageKey(key), data, now_ms)
                except DamagedRecord:
                    continue  # The scrub or a read will have the record repaired.
        if result.is_cut or not is_end(pairs, scan.limit):
            last = pairs[-1][0]
            if is_member(last):  # The size of a typed key must include all its members.
                return scan._replace(start=last + b"\x00")
            self._todo.appendleft((last + b"\x00", scan.end))
        return self.next_scan()

    def end(self, excluded: Container[StorageKey], max_bytes: int) -> deque[Candidate]:
        """End the sample, and return its keys above `max_bytes`, followed by its oldest keys."""
        found = sorted(one for one in self._found.values() if one.size and one.key not in excluded)
        found.sort(key=lambda one: one.size <= max_bytes)
        self._found, self._bytes, self.is_partial = {}, 0, bool(self._todo)
        # Of a partial sample, only the oldest quarter is likely to be old among all keys.
        return deque(found[: len(found) // 4 + 1] if self._todo else found)

    def _examine(self, key: StorageKey, data: bytes, now_ms: int) -> None:
        plain = visible_value(key, data)
        if plain is not None and plain.is_tombstone:
            return
        if plain is None or may_be_protected(plain.value):
            record = decode(key, data)
            if is_protected(record, now_ms) and not is_member(key):
                return
            if is_absence(record, now_ms):
                if has_header(record):  # Any members that it has left are the first to go.
                    self._found[key] = Candidate(0, key, 0)
                return
            size, used_ms = live_size(key, data, now_ms), written_ms(record)
        else:
            size, used_ms = live_size(key, data, now_ms), plain.timestamp >> LOGICAL_BITS
            if size and (manifest := manifest_in(plain.value)):
                size += manifest.size
        if is_member(key):
            if owner := self._found.get(StorageKey(key[: sort_part_at(key)])):
                self._found[owner.key] = owner._replace(size=owner.size + size)
        elif size and not is_bookkeeping(key):
            self._found[key] = Candidate(max(used_ms, self._recency.read_ms(key)), key, size)
            self._bytes += len(data)


def is_bookkeeping(key: StorageKey) -> bool:
    """Return whether a key holds a card or a lease, which are never chosen for eviction."""
    return is_part(key) and (is_card_key(called(key)) or is_lease_key(called(key)))
