"""Reads a typed key again if it was deleted or replaced while a backup was reading its members.

The scan returns a key's header before its members, and a delete changes only the header. Without a
second read of the header, the backup would hold the deleted members together with their successors.

That read costs a request, so it is made only for keys that take long to read: those that reach the
end of a page, and the large ones. Their records wait in a spool until then.

A key that has just been deleted or emptied is always read again, because a transaction or RENAME
may have been writing its new members. kvnode.cli.data.whole_keys makes these reads.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing
from itertools import groupby
from typing import NamedTuple, Protocol

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli.data.spool import Spool
from kvnode.cli.data.whole_keys import KeyChanged, KeyPage, is_replaced, read_whole_async
from kvnode.core.constants import SLICE_BUSY
from kvnode.core.versions.saved import header_of, is_saved_header, saved_contents
from kvproto.formats.timestamps import ms_of_hlc

_RECENT_S = 10
"""A command that has deleted a key this recently may still be writing the key's new members."""


class RecordSource(Protocol):
    """A keyspace whose records can be read in their backup encoding."""

    def saved_pages(self) -> AsyncGenerator[list[SavedRecord], None]:
        """Yield the pages of all records."""

    async def own_record(self, key: bytes, /) -> bytes | None:
        """Return the record under a key itself, or None if the user may not scan for it."""

    async def key_page(self, key: bytes, cursor: bytes, /) -> tuple[list[SavedRecord], bytes, bool]:
        """Return a page of one key's records, the next cursor, and whether the page was latched."""

    async def await_commands(self, key: bytes, /) -> bool:
        """Wait for the Redis commands that are changing a key, and return whether that worked."""


class _KeyRecords(NamedTuple):
    """The records of one key, as a `KeySource`."""

    source: RecordSource
    key: bytes

    async def own_record(self) -> bytes | None:
        return await self.source.own_record(self.key)

    async def page(self, cursor: bytes | None) -> KeyPage[SavedRecord]:
        page = KeyPage(*await self.source.key_page(self.key, cursor or b""))
        if cursor:
            return page
        if not page.is_latched:  # The key's latch has no majority.
            if not await self.source.await_commands(self.key):
                raise KeyChanged
            page = KeyPage(*await self.source.key_page(self.key, b""))
        own = (each.versions for each in page.items[:1] if not each.collection)
        return page._replace(own_record=next(own, b""))


class _HeldKey(NamedTuple):
    """A key whose records wait in the spool."""

    own: SavedRecord
    is_just_deleted: bool


async def unmixed_records(
    source: RecordSource, on_unstable: Callable[[bytes], None]
) -> AsyncGenerator[SavedRecord, None]:
    """Yield the records of a keyspace in scan order.

    `on_unstable` receives each key that was being replaced during every attempt to read it.
    """
    held: _HeldKey | None = None
    verifier = _Verifier(source, on_unstable)
    with Spool[SavedRecord]() as spool:
        async with aclosing(source.saved_pages()) as pages:
            async for page in pages:
                recent_ms = 1_000 * (time.time() - _RECENT_S)
                for run in _runs(page):
                    if held is not None and run[0].collection != held.own.key:
                        for record in await verifier.verified(held, spool):
                            yield record
                        spool.clear()
                        held = None
                    if is_saved_header(run[0].versions):
                        is_slow = run[-1] is page[-1] or len(run) >= SLICE_BUSY
                        held = _to_hold(run, recent_ms, is_slow=is_slow)
                    if held is None:
                        for record in run:
                            yield record
                    else:
                        spool.add(run)
        if held is not None:
            for record in await verifier.verified(held, spool):
                yield record


def _runs(page: list[SavedRecord]) -> Iterator[list[SavedRecord]]:
    """Divide a page into the records of each key."""
    return (list(run) for _, run in groupby(page, lambda each: each.collection or each.key))


def _to_hold(run: list[SavedRecord], recent_ms: float, *, is_slow: bool) -> _HeldKey | None:
    """Return the key if its header must be read again, or None if it can be saved at once."""
    own, *members = run
    header = header_of(own.versions)
    if _is_string(own.versions):
        return None
    is_just_deleted = ms_of_hlc(max(header.cleared, _emptied_at(members))) > recent_ms
    is_needed = is_just_deleted or (is_slow and header.type_at(0) is not None)
    return _HeldKey(own, is_just_deleted) if is_needed else None


def _emptied_at(members: list[SavedRecord]) -> int:
    """Return the timestamp at which a key's last member was removed, or 0 if it has a member."""
    latest = 0
    for member in members:
        for newest in saved_contents(member.versions).versions[-1:]:
            if not newest.is_deleted:
                return 0
            latest = max(latest, newest.timestamp)
    return latest


def _is_string(record: bytes) -> bool:
    return any(not version.is_deleted for version in saved_contents(record).versions)


class _Verifier:
    """Checks the held keys of one scan with few requests, because each one waits for a latch."""

    def __init__(self, source: RecordSource, on_unstable: Callable[[bytes], None]) -> None:
        self._source, self._on_unstable = source, on_unstable
        self._has_key_pages = False

    async def verified(self, held: _HeldKey, spool: Spool[SavedRecord]) -> Spool[SavedRecord]:
        """Return the spool of a key's records, filled again if they may not fit together."""
        own, key = held.own, held.own.key
        if not (held.is_just_deleted and self._has_key_pages):
            after = await self._source.own_record(key)
            self._has_key_pages = after is not None
            if after is None or not (held.is_just_deleted or is_replaced(own.versions, after)):
                return spool
        if not await read_whole_async(_KeyRecords(self._source, key), spool):
            self._on_unstable(key)
        return spool
