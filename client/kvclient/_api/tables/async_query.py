"""Reads an index: scans the entries of one value, and checks each against its record.

An entry only nominates a record. The record itself decides whether it matches, and its place in the
order, so a stale or duplicate entry can cost time, but cannot change a result.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Generic, NamedTuple, Never

from kvclient._api.tables.async_indexer import AsyncIndexer
from kvclient._api.tables.async_store import left_s
from kvclient._api.tables.declarations import StoredIndex
from kvclient._api.tables.entries import parse_entries
from kvclient._api.tables.selection import Selection
from kvclient._base.advice import AsyncLoopAdvice, QueryAdvice, hide_catch_alls, wrong_call
from kvclient._base.sources import async_listed
from kvclient._calls import page_tokens, validation
from kvclient._calls.formats import Format, T, decode_key
from kvclient.results import Page
from kvproto.process.real_time import monotonic

_LOOP_PAGES = 32, 512
"""The sizes of the first page of a loop, and of its later ones."""
_MOST_ENTRIES = 1_024
"""The most entries that are checked at once."""


class _Match(NamedTuple):
    place: bytes
    """The key of the record's slot."""
    record_id: bytes
    value: bytes


class AsyncQuery(AsyncLoopAdvice, QueryAdvice, Generic[T]):
    """The records that a table's `find` selects: `async for id, record in query`, or `page`.

    Each loop and each page reads the index again. A loop returns no record twice, and keeps the ids
    in memory for that.
    """

    def __init__(
        self,
        indexer: AsyncIndexer,
        value_format: Format[T],
        selection: Selection,
        timeout: float | None,
    ) -> None:
        self._store, self._catalog = indexer.store, indexer.catalog
        self._model = indexer.model
        self._format, self._selection, self._timeout = value_format, selection, timeout

    @hide_catch_alls
    async def page(  # noqa: D417 -- the catch-all parameter is hidden
        self, size: int, *, after: str | None = None, **unknown: Never
    ) -> Page[tuple[str, T]]:
        """Read one page of the records.

        Args:
            size: The number of records, from 1 to 10,000. Only the last page has fewer.
            after: The `next` of the previous page. None or "" begins at the start.

        Returns:
            The page, whose items are pairs of id and record.

        Raises:
            IndexIncomplete: The index has not been built.
            InvalidRequest: The size is out of range, or `after` belongs to no page of this query.
            DecodeError: A record does not fit the table's model.
            KVError: A read failed.
        """
        if unknown:
            raise wrong_call("page", unknown)
        scope = self._store.db.name, self._store.layout.table, *self._selection.scope
        size, place = page_tokens.page_size(size), page_tokens.position_of(after, scope)
        matches = await self._matches(size + 1, place)
        token = page_tokens.token_for(matches[size - 1].place, scope) if matches[size:] else None
        return Page([*map(self._decoded, matches[:size])], token)

    async def __aiter__(self) -> AsyncIterator[tuple[str, T]]:
        # A loop that changes the order of its records would otherwise meet them again and again.
        seen: set[bytes] = set()
        place, size = None, _LOOP_PAGES[0]
        while True:
            matches = await self._matches(size, place)
            for match in matches:
                if match.record_id not in seen:
                    seen.add(match.record_id)
                    yield self._decoded(match)
            if len(matches) < size:
                return
            place, size = matches[-1].place, _LOOP_PAGES[1]

    def _decoded(self, match: _Match) -> tuple[str, T]:
        key = self._store.layout.record(match.record_id)
        return decode_key(match.record_id), self._format.decode(key, match.value)

    async def _matches(self, count: int, after: bytes | None) -> list[_Match]:
        """Return at least `count` records that follow a place, or all of them, in their order."""
        selection = self._selection
        index = await self._catalog.complete(selection.definition, self._until())
        matches: dict[bytes, _Match] = {}
        scanned_to, limit = after, min(count, _MOST_ENTRIES)
        while True:
            scanned_to, found = await self._scan(index, scanned_to, limit)
            # A record can have moved since its entry was listed, and counts at its new place.
            span = selection.span(after, scanned_to)
            matches |= {each.record_id: each for each in found if each.place in span}
            if scanned_to is None or len(matches) >= count:
                selection.require_comparable(each.value for each in matches.values())
                return sorted(matches.values(), reverse=selection.is_reverse)
            limit = min(2 * limit, _MOST_ENTRIES)

    async def _scan(
        self, index: StoredIndex, after: bytes | None, limit: int
    ) -> tuple[bytes | None, list[_Match]]:
        """Check some entries. Return the last place, or None at the end, and their records."""
        store, selection, until = self._store, self._selection, self._until()
        collection = store.layout.collection(index, selection.value)
        start, end = selection.span(after, None)
        if start >= end:
            return None, []
        listing = store.db.collection(collection).keys(
            start, end, reverse=selection.is_reverse, limit=limit, timeout=left_s(until)
        )
        keys = await async_listed(listing)
        entries = parse_entries((collection, key) for key in keys)
        records, stale = await store.check(entries, [index], until)
        await store.try_to_run(store.deletes(stale), until)
        found = [
            _Match(slot.key, record_id, record.value)
            for record_id, record in records.items()
            for slot in record.slots
            if slot.collection == collection and record.value is not None
        ]
        if self._model.has_hooks:
            found = [each for each in found if selection.matches(self._model.as_read(each.value))]
        if len(keys) < limit:
            return None, found
        return entries[-1].slot.key if entries else keys[-1], found

    def _until(self) -> float | None:
        if self._timeout is None:
            return None
        return monotonic() + validation.timeout_seconds(self._timeout, 0)
