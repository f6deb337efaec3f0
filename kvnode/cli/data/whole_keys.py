"""Reads all members of a typed key for a backup or an export, and never mixes old and new ones.

A node reads a key that fits into one page between two commands. A larger key can be replaced
between its pages. That raises the watermark in its header, and the key is then read again.

The reader is a generator that yields the result of each call of its source, so that it serves both
blocking and asynchronous sources.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Generator
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from kvnode.cli.data.spool import Spool
from kvnode.core.versions.saved import header_of

_ATTEMPTS = 5
T = TypeVar("T")


class KeyChanged(Exception):
    """A source has noticed that its pages may not fit together."""


class KeyPage(NamedTuple, Generic[T]):
    """Some rows or records of a key."""

    items: list[T]
    following: Any = None
    """The position of the next page, or a false value if this page is the last."""
    is_latched: bool = True
    """Whether the node read the page between two commands."""
    own_record: bytes | None = None
    """In a first page, the key's own record from no later than the items, if it is available."""


class KeySource(Protocol[T]):
    """One key in a cluster. Either both methods are asynchronous, or neither is."""

    def own_record(self) -> Awaitable[bytes | None] | bytes | None:
        """Return the record with the key's header, or None if the cluster does not provide it."""

    def page(self, position: Any, /) -> Awaitable[KeyPage[T]] | KeyPage[T]:
        """Return the page at a position, or the first one for None. It may raise `KeyChanged`."""


def read_whole(source: KeySource[T], spool: Spool[T]) -> bool:
    """Fill a spool from a blocking source. Return False if the key changed during every attempt."""
    calls, result = _read(source, spool), None
    try:
        while True:
            result = calls.send(result)
    except StopIteration as done:
        return bool(done.value)


async def read_whole_async(source: KeySource[T], spool: Spool[T]) -> bool:
    """Do the same as `read_whole` with an asynchronous source."""
    calls = _read(source, spool)
    try:
        call = next(calls)
        while True:
            try:
                call = calls.send(await call)
            except KeyChanged as change:
                call = calls.throw(change)
    except StopIteration as done:
        return bool(done.value)


def is_replaced(before: bytes, after: bytes) -> bool:
    """Return whether a key has lost all its members between two reads of its own record."""
    if not (before and after):
        return before != after
    now_ms = time.time_ns() // 1_000_000
    return header_of(before).watermark(now_ms) != header_of(after).watermark(now_ms)


def _read(source: KeySource[T], spool: Spool[T]) -> Generator[Any, Any, bool]:
    for _ in range(_ATTEMPTS):
        try:
            page: KeyPage[T] = yield source.page(None)
            before = page.own_record
            spool.clear()
            spool.add(page.items)
            if page.is_latched and not page.following:
                return True
            while page.following:
                page = yield source.page(page.following)
                spool.add(page.items)
        except KeyChanged:
            continue
        if before is None or not is_replaced(before, (yield source.own_record()) or b""):
            return True
    return False
