"""Reads a typed key again if it was deleted or replaced while a backup was reading its members.

The scan returns a key's header before its members, and a delete changes only the header. Without a
second look at the header, the backup would hold the deleted members together with their successors.

That look costs a request, so it is spent on the keys that take long to read: those that reach the
end of a page, and the large ones. Their records wait in a spool until then.
"""

from __future__ import annotations

import sys
import time
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from itertools import groupby
from typing import Protocol

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli import terminal
from kvnode.cli.backup.typed_keys import header_of
from kvnode.cli.data.spool import Spool
from kvnode.core.constants import SLICE_BUSY
from kvnode.core.versions.saved import is_saved_header
from kvproto.timestamps import ms_of_hlc

_ATTEMPTS = 3
_RECENT_S = 60
"""A command that deleted a key this long before a scan may still be writing its new members."""


class RecordSource(Protocol):
    """A keyspace whose records can be read in their backup encoding."""

    def saved_pages(self, collection: bytes = b"") -> AsyncGenerator[list[SavedRecord], None]:
        """Yield the pages of all records, or of a collection's entries and members."""

    async def own_record(self, key: bytes, /) -> bytes | None:
        """Return the record under a key itself, or None if the nodes are too old for that."""

    async def await_commands(self, key: bytes, /) -> bool:
        """Wait for the Redis commands that are changing a key, and return whether that worked."""


async def unmixed_records(source: RecordSource) -> AsyncGenerator[SavedRecord, None]:
    """Yield the records of a keyspace in scan order."""
    held: SavedRecord | None = None
    recent_ms = 1_000 * (time.time() - _RECENT_S)
    with Spool[SavedRecord]() as spool:
        async with aclosing(source.saved_pages()) as pages:
            async for page in pages:
                for run in _runs(page):
                    if held is not None and run[0].collection != held.key:
                        for record in await _verified(source, held, spool, recent_ms):
                            yield record
                        held = None
                    if (run[-1] is page[-1] or len(run) >= SLICE_BUSY) and _is_typed(run[0]):
                        held = run[0]
                        spool.clear()
                    if held is None:
                        for record in run:
                            yield record
                    else:
                        spool.add(run)
        if held is not None:
            for record in await _verified(source, held, spool, recent_ms):
                yield record


def is_replaced(before: bytes, after: bytes) -> bool:
    """Return whether a key has lost all its members between two reads of its own record."""
    if not (before and after):
        return before != after
    now_ms = time.time_ns() // 1_000_000
    return header_of(before).watermark(now_ms) != header_of(after).watermark(now_ms)


def _runs(page: list[SavedRecord]) -> Iterator[list[SavedRecord]]:
    """Divide a page into the records of each key."""
    return (list(run) for _, run in groupby(page, lambda each: each.collection or each.key))


def _is_typed(record: SavedRecord) -> bool:
    return is_saved_header(record.versions) and header_of(record.versions).type_at(0) is not None


async def _verified(
    source: RecordSource, own: SavedRecord, spool: Spool[SavedRecord], recent_ms: float
) -> Spool[SavedRecord]:
    """Return the spool of a key's records, which is filled again if the key has been replaced
    since `own` was read, or after the time `recent_ms`.
    """
    key, before = own.key, own.versions
    after = await source.own_record(key)
    is_recent = ms_of_hlc(header_of(before).cleared) > recent_ms
    if after is None or not (is_recent or is_replaced(before, after)):
        return spool
    for _ in range(_ATTEMPTS):
        before = after
        has_waited = await source.await_commands(key)
        # Those commands may also have set the key's type and expiry.
        current = await source.own_record(key)
        spool.clear()
        spool.add([own._replace(versions=current)] if current else [])
        async for page in source.saved_pages(key):
            spool.add(page)
        after = await source.own_record(key) or b""
        if has_waited and not is_replaced(before, after):
            return spool
    print(
        f"warning: {terminal.brief(key)} was being replaced each time that it was read, "
        "so the backup may hold parts of its old and new contents",
        file=sys.stderr,
    )
    return spool
