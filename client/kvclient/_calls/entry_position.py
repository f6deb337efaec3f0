"""The position of a listing of the entries of many collections.

The listing requests `LIST_COLLECTIONS` with `with_entries`, so that one page holds the entries of
many collections. A node of 0.2.0 ignores that field and returns the names of the collections, which
are then listed one by one. Each page may come from either kind of node, and the names can include a
collection that an earlier page began, so entries up to the last one returned are always dropped.

Tests: tests/unit/client/calls/test_entry_position.py.
"""

from __future__ import annotations

from collections import deque

from kvclient._calls.scan_position import ScanPosition, write_cursor
from kvproto import kv_pb2 as pb
from kvproto.token import token

_LENGTH_BYTES = 4


class EntryPosition(ScanPosition):
    """A `ScanPosition` whose rows are identified by collection and key."""

    def __init__(self, asked: pb.ListRequest, *, cursor: str | None) -> None:
        """Start a listing, or continue one from its cursor.

        Raises:
            InvalidRequest: The cursor is not valid.
        """
        asked.with_entries = True
        super().__init__(asked, limit=None, cursor=cursor)
        self._unlisted: deque[pb.ListRequest] = deque()
        """The next request for each collection of which an older node returned only the name."""

    @property
    def cursor(self) -> str:
        """Where to continue; empty if the listing is complete."""
        return write_cursor(self._page, self._last) if self._unlisted else super().cursor

    def ask(self) -> pb.ListRequest | None:
        """Return the next page to request, or None if the listing is complete."""
        return self._unlisted[0] if self._unlisted else super().ask()

    def take(self, page: pb.ListResponse) -> int:
        """Accept the page that was requested, and return its count."""
        if self._unlisted:
            asked = self._unlisted[0]
            asked.cursor = page.next
            if not page.next:
                self._unlisted.popleft()
            for entry in page.entries:
                entry.collection = asked.collection
        else:
            self._next = page.next
        for entry in page.entries:
            if not entry.collection:
                self._unlisted.append(self._request_for(entry.key))
            elif self._rows or self._is_new(entry):  # A page is in order.
                self._rows.append(entry)
        return page.count

    def give(self) -> pb.ListEntry | None:
        """Return the next entry, or None if another page is needed first."""
        entry = super().give()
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
        return token(self._asked.keyspace, collection), collection, key

    def _request_for(self, collection: bytes) -> pb.ListRequest:
        asked = pb.ListRequest()
        asked.CopyFrom(self._asked)
        asked.what, asked.collection, asked.with_entries = pb.LIST_ITEMS, collection, False
        asked.prefix = asked.cursor = b""
        return asked
