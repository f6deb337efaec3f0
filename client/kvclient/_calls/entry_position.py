"""Tracks the position of a scan over the entries of many collections.

The scan requests `LIST_COLLECTIONS` with `with_entries`, so that one page holds the entries of many
collections. A node running 0.2.0 ignores that field and returns only the collections' names, and
the client then scans those collections one by one. Each page may come from an old or a new node, so
a returned name can be that of a collection that an earlier page has partly returned. To avoid
duplicates, entries up to the last one returned are always skipped.
"""

from __future__ import annotations

from collections import deque

from kvclient._calls.scan_position import ScanPosition, write_cursor
from kvproto import kv_pb2 as pb
from kvproto.formats.token import token

_LENGTH_BYTES = 4


class EntryPosition(ScanPosition):
    """A `ScanPosition` whose rows are identified by collection and key."""

    def __init__(self, request: pb.ListRequest, *, cursor: str | None) -> None:
        """Start a listing, or continue one from its cursor.

        Raises:
            InvalidRequest: The cursor is not valid.
        """
        request.with_entries = True
        super().__init__(request, limit=None, cursor=cursor)
        self._unlisted: deque[pb.ListRequest] = deque()
        """Pending scan requests, one for each collection for which a 0.2.0 node returned only the
        name and no entries.
        """

    @property
    def cursor(self) -> str:
        """The cursor from which the scan can be resumed; empty if the scan is complete."""
        return write_cursor(self._page, self._last) if self._unlisted else super().cursor

    def next_request(self) -> pb.ListRequest | None:
        """Return the next page to request, or None if the listing is complete."""
        return self._unlisted[0] if self._unlisted else super().next_request()

    def accept_page(self, page: pb.ListResponse) -> int:
        """Buffer the entries of a received page, and return the page's `count` field."""
        if self._unlisted:
            request = self._unlisted[0]
            request.cursor = page.next
            if not page.next:
                self._unlisted.popleft()
            for entry in page.entries:
                entry.collection = request.collection
        else:
            self._next = page.next
        for entry in page.entries:
            if not entry.collection:
                self._unlisted.append(self._request_for(entry.key))
            # Pages are sorted, so all entries after the first new one are new too.
            elif self._rows or self._is_new(entry):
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

    def _request_for(self, collection: bytes) -> pb.ListRequest:
        request = pb.ListRequest()
        request.CopyFrom(self._request)
        request.what, request.collection, request.with_entries = pb.LIST_ITEMS, collection, False
        request.prefix = request.cursor = b""
        return request
