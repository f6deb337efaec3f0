"""Tracks the position of a paged scan of a keyspace or a collection. Does no I/O.

The caller fetches the page that `next_request` describes, passes it to `accept_page`, and calls
`next_entry` until that returns None. The scan is complete when `next_request` returns None.

Only one page is held in memory. After each row, `cursor` encodes the position, from which another
scan can continue on any node and in any process. A key that exists throughout is returned once.
"""

from __future__ import annotations

import base64
from collections import deque
from collections.abc import Callable
from copy import deepcopy
from typing import Self, TypeAlias

from kvclient._base.url_text import from_url_text
from kvclient._calls.read_ahead import ReadAhead
from kvclient.errors import InvalidRequest
from kvproto import kv_pb2 as pb
from kvproto.formats.token import token

Watch: TypeAlias = Callable[[int], object]
"""A callback that receives the number of keys counted so far."""
_LENGTH_BYTES = 4
_INVALID_CURSOR = "invalid cursor: pass the `cursor` of an earlier listing"


class ScanPosition:
    """The position of one scan, and the rows of its current page."""

    def __init__(self, request: pb.ListRequest, *, limit: int | None, cursor: str | None) -> None:
        """Start a scan, or continue one from its cursor.

        Args:
            request: The request to send for each page.
            limit: The maximum number of rows, or None for all.
            cursor: The cursor of an earlier scan, or None to start at the beginning.

        Raises:
            InvalidRequest: The cursor is not valid.
        """
        self._request = request
        self._is_whole = limit is None and cursor is None
        self._returned = b""
        """The key of the last row that was returned, here or on the previous `page`."""
        self.ahead: ReadAhead | None = None
        """The pages after the current one, if the scan reads ahead."""
        self._left = limit
        self._rows: deque[pb.ListEntry] = deque()
        self._page, self._last = _read_cursor(cursor) if cursor else (b"", b"")
        """The node's cursor for the start of the current (or next) page, and the last key returned
        from that page.
        """
        self._skipped = self._last
        """When resuming a scan, the last key that the earlier scan returned; rows up to it are
        skipped. It is kept until a later row arrives, because the skipped rows may span several
        pages.
        """
        self._next: bytes | None = b"" if cursor == "" else None
        """The node's cursor for the next page. Empty if there is no next page, and None if the
        current page has not been fetched yet.
        """

    @property
    def cursor(self) -> str:
        """The cursor from which the scan can be resumed; empty if the scan is complete."""
        if self._rows or self._next is None:
            return write_cursor(self._page, self._last)
        return write_cursor(self._next, self._skipped) if self._next else ""

    @property
    def scope(self) -> tuple[object, ...]:
        """What a page token is valid for. Bounds can change, for example with the time."""
        request = self._request
        kind = request.what == pb.LIST_COLLECTIONS, request.with_entries, request.reverse
        return request.keyspace, request.collection, request.prefix, *kind

    @property
    def has_entries(self) -> bool:
        """Whether the current page has rows left."""
        return bool(self._rows)

    @property
    def place(self) -> bytes:
        """The position for `for_page`, or b"" if the scan is complete.

        In a collection it is a key, because a node's cursor is valid only with the same bounds.
        """
        cursor = self.cursor
        return self._returned if cursor and self._request.collection else from_url_text(cursor)

    def for_page(self, size: int, after: bytes | None) -> Self:
        """Return the position of a scan that reads `size` of the same keys, after a `place`."""
        if not self._is_whole:
            raise InvalidRequest(
                "page() cannot be combined with limit= or cursor=: give it a size and after="
            )
        request = deepcopy(self._request)
        if not (after and request.collection):
            return type(self)(request, limit=size, cursor=_as_cursor(after) if after else None)
        if request.reverse:
            request.end = min(request.end or after, after)
        else:
            request.start = max(request.start, after + b"\0")
        position = type(self)(request, limit=size, cursor=None)
        position._returned = after  # noqa: SLF001 -- of its own class
        return position

    def next_request(self) -> pb.ListRequest | None:
        """Return the request for the next page, or None if the scan is complete."""
        if self._left == 0:  # The cursor must stay in the current page, which may have rows left.
            return None
        if self._next is not None:
            if not self._next:
                return None
            self._page, self._last, self._next = self._next, self._skipped, None
        self._request.cursor = self._page
        # A resumed page starts with rows to skip, so the limit cannot be applied to it.
        self._request.limit = 0 if self._last else self._left or 0
        return self._request

    def accept_page(self, page: pb.ListResponse) -> int:
        """Buffer the rows of a received page, and return the page's `count` field."""
        if last := self._last:
            self._rows.extend(row for row in page.entries if self._is_after(row.key, last))
        else:
            self._rows.extend(page.entries)
        if self._rows:
            self._skipped = b""
        self._next = page.next
        return page.count

    def next_entry(self) -> pb.ListEntry | None:
        """Return the next row, or None if the page is exhausted or the limit is reached."""
        if not self._rows or self._left == 0:
            return None
        row = self._rows.popleft()
        self._last = self._returned = row.key
        if self._left is not None:
            self._left -= 1
        return row

    def discard_entry(self) -> None:
        """Do not count the last row towards the limit, because a get found its key absent."""
        if self._left is not None:
            self._left += 1

    def _is_after(self, key: bytes, last: bytes) -> bool:
        """Return whether `key` comes after `last` in scan order, which is token order for a
        keyspace.
        """
        if self._request.collection:
            return key < last if self._request.reverse else key > last
        keyspace = self._request.keyspace
        return (token(keyspace, key), key + b"\0") > (token(keyspace, last), last + b"\0")


def write_cursor(page: bytes, last: bytes) -> str:
    """Encode a page's start position and the last key returned from it as a cursor string."""
    return _as_cursor(len(page).to_bytes(_LENGTH_BYTES, "big") + page + last)


def _as_cursor(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode()


def _read_cursor(cursor: str) -> tuple[bytes, bytes]:
    try:
        data = from_url_text(cursor)
    except ValueError as exc:
        raise InvalidRequest(_INVALID_CURSOR) from exc
    end = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "big")
    if len(data) < max(end, _LENGTH_BYTES):
        raise InvalidRequest(_INVALID_CURSOR)
    return data[_LENGTH_BYTES:end], data[end:]
