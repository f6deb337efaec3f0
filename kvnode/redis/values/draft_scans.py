"""Lays the drafts of a typed key's members over the pages of a scan.

The store's cursor is opaque, so it does not say which drafts a page has passed. A scan through a
buffer therefore has a cursor of its own:

    u16 bytes of the last entry key that was passed | that key | the store's cursor, if it is needed

Invariant: a page ends where the store's page ends, or earlier. No stored member is skipped.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from sortedcontainers import SortedList

from kvnode.core.constants import PAGE_KEYS
from kvnode.core.keys import StorageKey
from kvnode.core.messages.scans import ListedKey, ScanDetail
from kvnode.core.requests.key_ranges import behind_all
from kvnode.redis.values.drafts import Draft
from kvnode.runtime.clients.requests import ScanRequest, ScanResult

_SIZE_BYTES = 2
_NO_KEY = StorageKey(b"")


class MemberDrafts:
    """The drafts of one key's members, by entry key."""

    __slots__ = ("_order", "by_entry")

    def __init__(self) -> None:
        self.by_entry: dict[bytes, Draft] = {}
        self._order: SortedList[bytes] | None = None
        """Only a scan needs it."""

    def add(self, entry: bytes, draft: Draft) -> None:
        """Add the draft of a member that has none."""
        self.by_entry[entry] = draft
        if self._order is not None:
            self._order.add(entry)

    def rows(self, scan: ScanRequest, now_ms: int) -> Iterator[tuple[bytes, ListedKey]]:
        """Return the members in the range of a scan that the drafts store, in the scan's order."""
        if self._order is None:
            self._order = SortedList(self.by_entry)
        high = min(filter(None, (scan.end, behind_all(scan.prefix))))
        low = max(scan.prefix, scan.start)
        for entry in self._order.irange(low, high, (True, False), reverse=scan.is_reverse):
            if (seen := self.by_entry[entry].shown(now_ms)).value is not None:
                yield entry, ListedKey(_NO_KEY, seen.value, b"", seen.timestamp)


def for_store(scan: ScanRequest, drafts: MemberDrafts | None) -> ScanRequest:
    """Return the request that reads the stored members for the next page of a scan."""
    if drafts is not None:  # Even a count needs the names.
        scan = scan._replace(what=ScanDetail.ITEMS)
    if not scan.cursor:
        return scan
    last, cursor = _split(scan.cursor)
    if last and scan.is_reverse:
        return scan._replace(end=last, cursor=cursor)
    return scan._replace(start=last + b"\0" if last else scan.start, cursor=cursor)


def overlaid(
    scan: ScanRequest, page: ScanResult, drafts: MemberDrafts | None, now_ms: int
) -> ScanResult:
    """Return the next page of a scan, given the store's result for `for_store`."""
    last = page.keys[-1] if page.keys else _split(scan.cursor)[0]
    if drafts is None:
        return page._replace(cursor=_joined(last, page.cursor)) if page.cursor else page
    limit, rest = scan.limit or PAGE_KEYS, for_store(scan, drafts)
    rows = {x: row for x, row in zip(page.keys, page.rows, strict=True) if x not in drafts.by_entry}
    if page.cursor:
        rest = rest._replace(start=last) if scan.is_reverse else rest._replace(end=last + b"\0")
    if page.keys or not page.cursor:
        rows.update(islice(drafts.rows(rest, now_ms), limit + 1))
    keys = sorted(rows, reverse=scan.is_reverse)
    if len(keys) > limit:
        cursor = _joined(keys[limit - 1], b"")
        del keys[limit:]
    else:
        cursor = page.cursor and _joined(last, page.cursor)
    return page._replace(keys=keys, rows=[rows[x] for x in keys], total=len(keys), cursor=cursor)


def _joined(last: bytes, cursor: bytes) -> bytes:
    return len(last).to_bytes(_SIZE_BYTES) + last + cursor


def _split(cursor: bytes) -> tuple[bytes, bytes]:
    end = _SIZE_BYTES + int.from_bytes(cursor[:_SIZE_BYTES])
    return cursor[_SIZE_BYTES:end], cursor[end:]
