"""Tracks the position of a scan over the entries of many collections.

The scan requests `LIST_COLLECTIONS` with `with_entries`, so that one page holds the entries of many
collections. A resumed scan requests its page again, and skips the entries that it has returned.
"""

from __future__ import annotations

from kvclient._calls.scan_position import ScanPosition
from kvproto import kv_pb2 as pb
from kvproto.formats.token import token

_LENGTH_BYTES = 4


class EntryPosition(ScanPosition):
    """A `ScanPosition` whose rows are identified by collection and key."""

    def __init__(self, request: pb.ListRequest, *, limit: int | None, cursor: str | None) -> None:
        """Start a listing, or continue one from its cursor.

        Raises:
            InvalidRequest: The cursor is not valid.
        """
        request.with_entries = True
        super().__init__(request, limit=limit, cursor=cursor)

    def accept_page(self, page: pb.ListResponse) -> int:
        """Buffer the entries of a received page, and return the page's `count` field."""
        self._next = page.next
        for entry in page.entries:
            # Pages are sorted, so all entries after the first new one are new too.
            if self._rows or self._is_new(entry):
                self._rows.append(entry)
        return page.count

    def next_entry(self) -> pb.ListEntry | None:
        """Return the next entry, or None if another page is needed first."""
        entry = super().next_entry()
        if entry is not None:
            length = len(entry.collection).to_bytes(_LENGTH_BYTES, "big")
            self._last = self._skipped = length + entry.collection + entry.key
        return entry

    def _is_new(self, entry: pb.ListEntry) -> bool:
        """Return whether an entry sorts after the last one that was returned."""
        if not self._last:
            return True
        end = _LENGTH_BYTES + int.from_bytes(self._last[:_LENGTH_BYTES], "big")
        last = self._order(self._last[_LENGTH_BYTES:end], self._last[end:])
        return self._order(entry.collection, entry.key) > last

    def _order(self, collection: bytes, key: bytes) -> tuple[int, bytes, bytes]:
        return token(self._request.keyspace, collection), collection, key
