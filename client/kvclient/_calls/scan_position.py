"""Listings: what is there in a keyspace or a collection, page by page.

    Walk.ask --a page--> Walk.take --> Walk.give, row by row --> Walk.ask ... --None: that was all

Laws: memory is that of a page; `cursor` says after each row how far a walk has come, and another
goes on from there, at any node, in any program: what stays is told once.
Tests: tests/unit/client/calls/test_scan_position.py, tests/cluster/test_collections.py.
Source: docs/client.md. Left out: asking for pages (`paging`), and waiting for them, which differs
between Client and AsyncClient.
"""

from __future__ import annotations

import base64
from collections import deque
from collections.abc import Callable
from typing import TypeAlias

from kvclient.errors import InvalidRequest
from kvproto import kv_pb2 as pb
from kvproto.token import token

Watch: TypeAlias = Callable[[int], object]
"""Is told how many keys were counted so far."""
_LENGTH_BYTES = 4
_NO_CURSOR = "this is no cursor of a listing"


class ScanPosition:
    """How far one listing has come."""

    def __init__(self, asked: pb.ListRequest, *, limit: int | None, cursor: str | None) -> None:
        """Begin, or go on from where another walk had come to.

        Args:
            asked: what each page is to tell.
            limit: rows at most; None: all.
            cursor: another walk's.

        Raises: InvalidRequest, if the cursor is none.
        """
        self._asked = asked
        self._left = limit
        self._rows: deque[pb.ListEntry] = deque()
        self._page, self._last = _read(cursor) if cursor else (b"", b"")
        """Where the page begins that the rows are of, or that comes next; and the row of it up to
        which all was given out."""
        self._skipped = self._last
        """The last row of the walk that this one continues, until a later row has arrived. Pages
        can be shorter this time, so the rows up to it may span several pages."""
        self._next: bytes | None = b"" if cursor == "" else None
        """Where the page behind these rows begins; empty: there is none; None: there are no rows,
        and a page is to be asked for."""

    @property
    def cursor(self) -> str:
        """Where to go on; empty: there is nothing more."""
        if self._rows or self._next is None:
            return write_cursor(self._page, self._last)
        return write_cursor(self._next, self._skipped) if self._next else ""

    def ask(self) -> pb.ListRequest | None:
        """Return the next page to ask for; None: none is needed."""
        if self._next is not None:
            if not self._next:
                return None
            self._page, self._last, self._next = self._next, self._skipped, None
        if self._left == 0:
            return None
        self._asked.cursor = self._page
        self._asked.limit = 0 if self._last else self._left or 0  # some may have been given out
        return self._asked

    def take(self, page: pb.ListResponse) -> int:
        """Take in the page that was asked for; return how many it counts."""
        last = self._last
        self._rows.extend(row for row in page.entries if not last or self._is_behind(row.key, last))
        if self._rows:
            self._skipped = b""
        self._next = page.next
        return page.count

    def give(self) -> pb.ListEntry | None:
        """Return the next row; None: another page is needed first, if there is any."""
        if not self._rows or self._left == 0:
            return None
        row = self._rows.popleft()
        self._last = row.key
        if self._left is not None:
            self._left -= 1
        return row

    def _is_behind(self, key: bytes, last: bytes) -> bool:
        """Say whether a key comes after another: those of a keyspace lie by their tokens."""
        if self._asked.collection:
            return key < last if self._asked.reverse else key > last
        keyspace = self._asked.keyspace
        return (token(keyspace, key), key + b"\0") > (token(keyspace, last), last + b"\0")


def write_cursor(page: bytes, last: bytes) -> str:
    """Return the cursor for the start of a page and the last row that was returned."""
    data = len(page).to_bytes(_LENGTH_BYTES, "big") + page + last
    return base64.urlsafe_b64encode(data).decode()


def _read(cursor: str) -> tuple[bytes, bytes]:
    try:
        data = base64.urlsafe_b64decode(cursor.encode("ascii"))
    except ValueError as exc:
        raise InvalidRequest(_NO_CURSOR) from exc
    end = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "big")
    if len(data) < max(end, _LENGTH_BYTES):
        raise InvalidRequest(_NO_CURSOR)
    return data[_LENGTH_BYTES:end], data[end:]
