"""Finds keys to evict, by reading a sample of the records and keeping its least recently used.

Each sample continues where the previous one ended, so all keys are examined equally often. If one
sample covers all keys of the partitions, their order is that of an exact LRU.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import LocalStore
from kvnode.core.jobs.eviction.protection import is_protected, may_be_protected
from kvnode.core.jobs.eviction.recency import Recency
from kvnode.core.keys import (
    Partition,
    StorageKey,
    head_of,
    is_member,
    is_part,
    partition_bounds,
    sort_part_at,
)
from kvnode.core.replica.large_values import LargeValue
from kvnode.core.replica.record_sizes import live_size
from kvnode.core.replica.replica import Replica
from kvnode.core.tasks.steps import Sleep, Steps
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.versions.record import DamagedRecord, decode, visible_value
from kvnode.core.versions.types.table import has_header, is_absence

SAMPLE_KEYS = 4_096
"""The number of keys at which a sample ends. With more keys, the LRU order is approximate."""
_SAMPLE_BYTES = 64 << 20
_SCAN_RECORDS = 128
_WORTH_A_DELETE = 512
"""The size in bytes from which an expired record takes much more memory than a tombstone."""


class Candidate(NamedTuple):
    """A key that may be evicted, unless it has been used after `used_ms`."""

    used_ms: int
    key: StorageKey
    size: int
    """The bytes that the eviction is expected to free on this node."""


def written_ms(record: Record) -> int:
    """Return when a record that has versions was last written, in ms since 1970."""
    return max([version.timestamp for version in record.versions]) >> LOGICAL_BITS


class Sample:
    """The sampling of one keyspace."""

    __slots__ = ("_bytes", "_found", "_recency", "_stored", "_takes_expired", "_todo", "is_partial")

    def __init__(self, stored: str, recency: Recency, *, takes_expired: bool) -> None:
        """With `takes_expired`, the values that have expired are the first candidates."""
        self._stored, self._recency, self._takes_expired = stored, recency, takes_expired
        self._todo: deque[tuple[bytes, bytes | None]] = deque()
        """The ranges of storage keys to read. Each reaches to the end of a partition."""
        self._found: dict[StorageKey, Candidate] = {}
        self._bytes = 0
        self.is_partial = False
        """Whether the last sample ended before it had covered all keys."""

    def take(
        self, store: LocalStore, partitions: Sequence[Partition], replica: Replica
    ) -> Steps[None]:
        """Read on in these partitions, until the sample is large enough or has covered them."""
        bits, head = replica.topology.partition_bits, head_of(self._stored)
        whole = [partition_bounds(partition, bits) for partition in partitions]
        ends = {end for _, end in whole}
        self._todo = deque(dict.fromkeys([span for span in self._todo if span[1] in ends] + whole))
        is_in_key = False  # The size of a typed key must include all its members.
        while self._todo and (is_in_key or not self._is_large_enough()):
            if store.is_turn_full:
                yield Sleep()
            start, end = self._todo.popleft()
            page = store.scan(
                Family.RECORDS, start, end, _SCAN_RECORDS, keyspace=self._stored.encode()
            )
            for key, data in page.pairs:
                if key.startswith(head, 8):
                    with suppress(DamagedRecord):  # The scrub or a read will have it repaired.
                        self._examine(StorageKey(key), data, replica.wall_ms)
            is_in_key = page.next is not None and is_member(page.pairs[-1][0])
            if page.next is not None:
                self._todo.appendleft((page.next, end))

    def _is_large_enough(self) -> bool:
        return len(self._found) >= SAMPLE_KEYS or self._bytes >= _SAMPLE_BYTES

    def add_large(self, values: Iterable[LargeValue]) -> None:
        """Add large values, whose manifests are too far apart for the scans to find enough."""
        for key, size, written_ms, _ in values:
            used_ms = max(written_ms, self._recency.read_ms(key))
            self._found.setdefault(key, Candidate(used_ms, key, size))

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
        self._bytes += len(data)
        if is_part(key):
            return  # It goes with its manifest. Leases have such keys too.
        size = live_size(key, data, now_ms)
        if is_member(key):
            if owner := self._found.get(StorageKey(key[: sort_part_at(key)])):
                self._found[owner.key] = owner._replace(size=owner.size + size)
            return
        if plain is None or may_be_protected(data):
            record = decode(key, data)
            if is_protected(record, now_ms):
                return
            if is_absence(record, now_ms) and has_header(record):
                self._found[key] = Candidate(0, key, 0)  # Any members that it has left go first.
                return
            used_ms = written_ms(record)
        else:
            used_ms = plain.timestamp >> LOGICAL_BITS
        if size:
            self._found[key] = Candidate(max(used_ms, self._recency.read_ms(key)), key, size)
        elif self._takes_expired and len(data) >= _WORTH_A_DELETE:
            self._found[key] = Candidate(0, key, len(data))
