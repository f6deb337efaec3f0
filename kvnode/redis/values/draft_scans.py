"""Lays the drafts of a typed key's members over the pages of a scan.

A loop that removes members and scans for the next one must not pass over its own removals again and
again. A key that has drafts therefore keeps its members in order: those that its drafts store, and
the stored ones that scans have returned. Only the other ranges are read from the store. Where the
latches do not exclude other writers, a scan thus misses their changes until the buffer is stored.

The store's cursor is opaque, so it does not say which drafts a page has passed. A scan through a
buffer therefore has a cursor of its own:

    u16 bytes of the bound at which the scan goes on | that bound | the store's cursor, if needed

Invariant: a page ends where the known range ends, or earlier. No stored member is skipped.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from heapq import merge
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

from sortedcontainers import SortedDict

from kvnode.core.constants import PAGE_KEYS
from kvnode.core.keys import StorageKey
from kvnode.core.messages.scans import ListedKey, ScanDetail
from kvnode.core.requests.key_ranges import behind_all
from kvnode.core.ring.topology import Keyspace
from kvnode.redis.values.drafts import Draft
from kvnode.runtime.clients.requests import ScanRequest, ScanResult

KEPT_BYTES_MAX = 16 << 20
"""A buffer forgets the stored members that its scans have returned once they need this much."""

_ROW_BYTES = 320
"""The memory of a known range, or of a kept member apart from its name and value."""
_SIZE_BYTES = 2
_NO_KEY = StorageKey(b"")

_Name: TypeAlias = tuple[str, bytes]
"""The keyspace and the name of a key."""


class _Range(NamedTuple):
    """The entry keys in [low, high), in the direction of a scan."""

    low: bytes
    high: bytes
    is_reverse: bool

    def up_to(self, bound: bytes) -> _Range:
        """Return the part that the scan passes before it reaches a bound."""
        if self.is_reverse:
            return _Range(max(self.low, bound), self.high, True)
        return _Range(self.low, min(self.high, bound), False)

    @property
    def end(self) -> bytes:
        """The bound at which the scan leaves the range."""
        return self.low if self.is_reverse else self.high


class _ScannedMembers:
    """What the scans with one watermark and one quorum have found of a key's stored members."""

    __slots__ = ("_bounds", "cursors", "rows", "terms")

    def __init__(self, scan: ScanRequest) -> None:
        self.terms = scan.watermark, scan.r
        self.rows: SortedDict[bytes, ListedKey] = SortedDict()
        """The members that have no draft."""
        self.cursors: dict[_Range, bytes] = {}
        """The store's cursor for each range in which a scan has met only tombstones so far."""
        self._bounds: list[bytes] = []
        """The low and the high bound of each range that is known, in order."""

    def known_part(self, wanted: _Range) -> _Range | None:
        """Return the beginning of a range whose members are all known, if there is one."""
        low, high, is_reverse = wanted
        at = bisect_left(self._bounds, high) if is_reverse else bisect_right(self._bounds, low)
        return wanted.up_to(self._bounds[at - is_reverse]) if at % 2 else None

    def add_known(self, known: _Range) -> None:
        """Note that `rows` has all members of a range, which must not be empty."""
        first, last = bisect_left(self._bounds, known.low), bisect_right(self._bounds, known.high)
        self._bounds[first:last] = [known.low] * (1 - first % 2) + [known.high] * (1 - last % 2)


class MemberDrafts:
    """The drafts of one key's members, since the buffer has last put or deleted the key itself."""

    __slots__ = ("_ordered", "_rows", "by_entry", "changes", "is_replaced", "scanned", "tallies")

    def __init__(self, *, is_replaced: bool) -> None:
        self.is_replaced = is_replaced
        """Whether the key has a put or a delete, so that its stored members no longer count."""
        self.by_entry: dict[bytes, Draft] = {}
        self.changes: list[bytes] = []
        """The entry key of each change of a draft. Readers catch up with it when they need to."""
        self.tallies: dict[tuple[bytes, int], Any] = {}
        """By a type's letter and a watermark, a `Tally` (kvnode.redis.typed.draft_counts)."""
        self.scanned: _ScannedMembers | None = None
        self._rows: SortedDict[bytes, ListedKey] | None = None
        """The members that the drafts store, as of the first `_ordered` changes."""
        self._ordered = 0

    def scanned_for(self, scan: ScanRequest) -> _ScannedMembers | None:
        """Return the stored members that earlier scans have found, if this one may use them."""
        scanned = self.scanned
        return scanned if scanned and scanned.terms == (scan.watermark, scan.r) else None

    def known_part(self, scan: ScanRequest) -> _Range | None:
        """Return the beginning of the rest of a scan that needs no request, if there is one."""
        rest = _rest_of(scan)
        if self.is_replaced or rest.low >= rest.high:
            return rest
        return scanned.known_part(rest) if (scanned := self.scanned_for(scan)) else None

    def keep(self, scan: ScanRequest, page: ScanResult) -> int:
        """Remember the store's page for the rest of a scan, and return the memory that it needs."""
        scanned = self.scanned = self.scanned_for(scan) or _ScannedMembers(scan)
        rest, rows = _rest_of(scan), zip(page.keys, page.rows, strict=True)
        kept = {entry: row for entry, row in rows if entry not in self.by_entry}
        scanned.rows.update(kept)
        if not page.cursor:
            scanned.add_known(rest)
        elif page.keys:
            scanned.add_known(rest.up_to(_behind(scan, page.keys[-1])))
        else:
            scanned.cursors[rest] = page.cursor
        return _ROW_BYTES + sum([_ROW_BYTES + len(x) + len(row.value) for x, row in kept.items()])

    def page(self, scan: ScanRequest, settings: Keyspace, now_ms: int) -> ScanResult:
        """Return the next page of a scan, as far as its members are known."""
        if (known := self.known_part(scan)) is None:
            return ScanResult(settings, (), (), 0, _joined(_split(scan.cursor)[0]))
        drafted = self._drafted_rows(now_ms)
        stored = self.scanned.rows if self.scanned else SortedDict()
        low, high, is_reverse = known
        ordered = [x.irange(low, high, (True, False), is_reverse) for x in (drafted, stored)]
        limit = scan.limit or PAGE_KEYS
        keys = [*islice(merge(*ordered, reverse=is_reverse), limit + 1)]
        if len(keys) > limit:
            del keys[limit:]
            cursor = _joined(_behind(scan, keys[-1]))
        else:
            cursor = b"" if known == _rest_of(scan) else _joined(known.end)
        rows = [drafted.get(entry) or stored[entry] for entry in keys]
        return ScanResult(settings, keys, rows, len(keys), cursor)

    def _drafted_rows(self, now_ms: int) -> SortedDict[bytes, ListedKey]:
        if self._rows is None:
            self._rows = SortedDict()
        for entry in dict.fromkeys(self.changes[self._ordered :]):
            if self.scanned is not None:
                self.scanned.rows.pop(entry, None)
            if (seen := self.by_entry[entry].shown(now_ms)).value is None:
                self._rows.pop(entry, None)
            else:
                self._rows[entry] = ListedKey(_NO_KEY, seen.value, b"", seen.timestamp)
        self._ordered = len(self.changes)
        return self._rows


class DraftScans:
    """The drafts of all members in a buffer, and the scans that must show them."""

    __slots__ = ("_kept_bytes", "_members", "_replaced")

    def __init__(self) -> None:
        self._members: dict[_Name, MemberDrafts] = {}
        self._replaced: set[_Name] = set()
        self._kept_bytes = 0

    def drafts_of(self, name: _Name) -> MemberDrafts | None:
        """Return the drafts of a key's members, or None if the store has its members."""
        if name in self._replaced and name not in self._members:
            self._members[name] = MemberDrafts(is_replaced=True)
        return self._members.get(name)

    def note_change(self, name: _Name, entry: bytes, draft: Draft) -> None:
        """Note that the draft of a member is being written or loaded."""
        if (drafts := self._members.get(name)) is None:
            drafts = self._members[name] = MemberDrafts(is_replaced=name in self._replaced)
        drafts.by_entry[entry] = draft
        drafts.changes.append(entry)

    def note_replaced(self, name: _Name) -> None:
        """Note a put or a delete of a key, which hides its stored members and their drafts."""
        self._replaced.add(name)
        self._members.pop(name, None)

    def knows(self, scan: ScanRequest) -> bool:
        """Return whether `page` can go on with a scan. Otherwise the store must be read."""
        drafts = self.drafts_of((scan.keyspace, scan.collection))
        return drafts is not None and drafts.known_part(scan) is not None

    def page(self, scan: ScanRequest, settings: Keyspace, now_ms: int) -> ScanResult:
        """Return the next page of a scan that the buffer `knows`."""
        drafts = self.drafts_of((scan.keyspace, scan.collection))
        assert drafts is not None
        return drafts.page(scan, settings, now_ms)

    def for_store(self, scan: ScanRequest) -> ScanRequest:
        """Return the request that reads the stored members for the next page of a scan."""
        bound, cursor = _split(scan.cursor)
        if (drafts := self.drafts_of((scan.keyspace, scan.collection))) is not None:
            scanned = drafts.scanned_for(scan)
            cursor = scanned.cursors.get(_rest_of(scan), b"") if scanned else b""
            scan = scan._replace(what=ScanDetail.ITEMS)  # Even a count needs the names.
        if scan.is_reverse:
            return scan._replace(end=bound or scan.end, cursor=cursor)
        return scan._replace(start=bound or scan.start, cursor=cursor)

    def overlaid(self, scan: ScanRequest, page: ScanResult, now_ms: int) -> ScanResult:
        """Return the next page of a scan, given the store's result for `for_store`."""
        if (drafts := self.drafts_of((scan.keyspace, scan.collection))) is None:
            bound = _behind(scan, page.keys[-1]) if page.keys else _split(scan.cursor)[0]
            return page._replace(cursor=_joined(bound, page.cursor)) if page.cursor else page
        if self._kept_bytes > KEPT_BYTES_MAX:
            self._kept_bytes = 0
            for each in self._members.values():
                each.scanned = None
        if not drafts.is_replaced:
            self._kept_bytes += drafts.keep(scan, page)
        return drafts.page(scan, page.keyspace, now_ms)


def _rest_of(scan: ScanRequest) -> _Range:
    """Return the range that a scan has not passed yet."""
    bound = _split(scan.cursor)[0]
    low = max(scan.prefix, scan.start)
    high = min(filter(None, (scan.end, behind_all(scan.prefix))))
    if scan.is_reverse:
        return _Range(low, bound or high, True)
    return _Range(bound or low, high, False)


def _behind(scan: ScanRequest, entry: bytes) -> bytes:
    """Return the bound at which a scan goes on after an entry key."""
    return entry if scan.is_reverse else entry + b"\0"


def _joined(bound: bytes, cursor: bytes = b"") -> bytes:
    return len(bound).to_bytes(_SIZE_BYTES) + bound + cursor


def _split(cursor: bytes) -> tuple[bytes, bytes]:
    end = _SIZE_BYTES + int.from_bytes(cursor[:_SIZE_BYTES])
    return cursor[_SIZE_BYTES:end], cursor[end:]
