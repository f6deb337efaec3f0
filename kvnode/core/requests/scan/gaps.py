"""Remembers long runs of removed entries, so that only the first scan of a replica reads them.

A collection or a typed key keeps its removed entries, or their tombstones, for minutes.

Invariant: every record in a gap is a tombstone, or lies at or under the gap's watermark.
"""

from __future__ import annotations

from typing import NamedTuple

from sortedcontainers import SortedDict

from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.scans import KeyRange
from kvnode.core.versions.record import is_removed

GAPS_MAX = 4_096
"""The most gaps on one node. It forgets all of them once it has more."""
GAP_RECORDS = 128
"""A shorter run of removed entries is not remembered."""


class _Gap(NamedTuple):
    start: bytes
    end: bytes
    watermark: int


class Gaps:
    """The disjoint key ranges of one replica in which scans have found only removed entries."""

    key_mark = b""

    def __init__(self) -> None:
        self._by_start = SortedDict()

    def skip(self, span: KeyRange) -> KeyRange:
        """Return what remains of a range after the gap in which its scan begins, if any."""
        if not self._by_start or span.watermark is None:
            return span
        place = span.end if span.is_reverse else span.start + b"\0"
        if (gap := self._before(place)) is None or gap.watermark > span.watermark:
            return span
        if span.is_reverse:
            return span.after(max(gap.start, span.start)) if span.end <= gap.end else span
        return span.after(min(gap.end, span.end)) if span.start < gap.end else span

    def note(self, span: KeyRange, place: bytes) -> None:
        """Note that a scan has omitted every record up to a position, or to its end without one."""
        assert span.watermark is not None
        (start, end), watermark = span.up_to(place)[:2], span.watermark
        while (gap := self._before(end + b"\0")) is not None and gap.end >= start:
            del self._by_start[gap.start]
            start, end = min(start, gap.start), max(end, gap.end)
            watermark = max(watermark, gap.watermark)
        self._add(_Gap(start, end, watermark))

    def on_commit(self, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        """Divide the gap in which an entry has been written."""
        if not (self._by_start and new) or (gap := self._before(after := key + b"\0")) is None:
            return
        if key < gap.end and not is_removed(new, gap.watermark):
            del self._by_start[gap.start]
            self._add(gap._replace(end=key))
            self._add(gap._replace(start=after))

    def on_discarded(self, key: StorageKey) -> None:
        """Do nothing, because a gap stays true if a record disappears."""

    def on_cleared(self, partition: Partition) -> None:
        """Forget the gaps, because the partition's records may return by another path."""
        self._by_start.clear()

    def _before(self, place: bytes) -> _Gap | None:
        """Return the last gap that begins before a position."""
        at = self._by_start.bisect_left(place)
        return self._by_start.peekitem(at - 1)[1] if at else None

    def _add(self, gap: _Gap) -> None:
        if len(self._by_start) >= GAPS_MAX:
            self._by_start.clear()
        if gap.start < gap.end:
            self._by_start[gap.start] = gap
