"""Reads an index: scans the entries of one value, and checks each against its record.

An entry only nominates a record. The record itself decides whether it matches, and its place in the
order, so a stale or duplicate entry can cost time, but cannot change a result.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Generic, NamedTuple, Never

from kvclient._api.tables.async_indexer import AsyncIndexer
from kvclient._api.tables.async_nominees import AsyncNominees
from kvclient._api.tables.async_store import left_s, soon
from kvclient._api.tables.declarations import StoredIndex
from kvclient._api.tables.entries import parse_entries
from kvclient._api.tables.own_indexes import Factory
from kvclient._api.tables.selection import UNORDERED, Selection
from kvclient._api.tables.sort_keys import NO_VALUE, Kind, sort_key
from kvclient._base.advice import AsyncLoopAdvice, QueryAdvice, hide_catch_alls, wrong_call
from kvclient._base.key_names import describe
from kvclient._base.sources import async_listed
from kvclient._calls import page_tokens, validation
from kvclient._calls.formats import Format, T, decode_key
from kvclient.errors import DecodeError, IncomparableBound, KVError
from kvclient.results import Page
from kvproto.process.real_time import monotonic

_LOOP_PAGES = 32, 512
"""The sizes of the first page of a loop, and of its later ones."""
_MOST_ENTRIES = 1_024
"""The most entries that are checked at once."""
_MOST_CONFIRMED = 128
"""The most records for which one page makes a linearizable read, to remove their stale entries."""


class _Match(NamedTuple):
    place: bytes
    """The key of the record's slot."""
    record_id: bytes
    value: bytes


class _Source(NamedTuple):
    """A collection of entries that can nominate records for a query."""

    stored: StoredIndex
    collection: bytes
    factory: Factory | None
    """Set for a companion index."""


@dataclass(slots=True)
class _Budget:
    """How many more records a page may confirm, and how many expired ones it may clean up."""

    confirmed: int
    expired: int = _MOST_ENTRIES


class AsyncQuery(AsyncLoopAdvice, QueryAdvice, Generic[T]):
    """The records that a table's `find` selects: `async for id, record in query`, or `page`.

    Each loop and each page reads the index again. A loop returns no record twice, and keeps the ids
    in memory for that. If it meets records for which `page` would raise DecodeError, it returns all
    others first, and then raises.
    """

    def __init__(
        self,
        indexer: AsyncIndexer,
        value_format: Format[T],
        selection: Selection,
        timeout: float | None,
    ) -> None:
        self._store, self._catalog, self._model = indexer.store, indexer.catalog, indexer.model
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
            DecodeError: A record does not fit the table's model. The error's `page` has the other
                records and the next token.
            IncomparableBound: The same, for a record whose order cannot be compared with a bound.
            KVError: A read failed.
        """
        if unknown:
            raise wrong_call("page", unknown)
        scope = self._store.db.name, self._store.layout.table, *self._selection.scope
        size, place = page_tokens.page_size(size), page_tokens.position_of(after, scope)
        matches = await self._matches(self._selection, size + 1, place)
        token = page_tokens.token_for(matches[size - 1].place, scope) if matches[size:] else None
        results = [*map(self._decoded, [*matches[:size], *([] if token else await self._strays())])]
        page = Page([each for each in results if not isinstance(each, DecodeError)], token)
        for each in results:
            if isinstance(each, DecodeError):
                each.page = page
                raise each
        return page

    async def __aiter__(self) -> AsyncIterator[tuple[str, T]]:
        # A loop that changes the order of its records would otherwise meet them again and again.
        seen: set[bytes] = set()
        error: DecodeError | None = None
        place, size, is_last = None, _LOOP_PAGES[0], False
        while not is_last:
            matches = await self._matches(self._selection, size, place)
            if is_last := len(matches) < size:
                matches += await self._strays()
            else:
                place, size = matches[-1].place, _LOOP_PAGES[1]
            for match in matches:
                if match.record_id not in seen:
                    seen.add(match.record_id)
                    if isinstance(result := self._decoded(match), DecodeError):
                        error = error or result
                    else:
                        yield result
        if error is not None:
            raise error

    def _decoded(self, match: _Match) -> tuple[str, T] | DecodeError:
        key = self._store.layout.record(match.record_id)
        if why := self._selection.why_incomparable(match.value, match.place):
            error = IncomparableBound(f"cannot compare a bound with {describe(key)}: {why}")
            error.key = key
            return error
        try:
            return decode_key(match.record_id), self._format.decode(key, match.value)
        except DecodeError as error:
            return error

    async def _strays(self) -> list[_Match]:
        """Return a record whose order has another type than the bounds, if there is one."""
        for bounds in self._selection.other_types():
            if found := await self._matches(replace(self._selection, bounds=bounds), 1, None):
                return found
        return []

    async def _matches(self, selection: Selection, count: int, after: bytes | None) -> list[_Match]:
        """Return the first `count` records that follow a place, in their order."""
        matches: dict[bytes, _Match] = {}
        budget, span = _Budget(_MOST_CONFIRMED), selection.span(after, None)
        for source in await self._sources():
            moved = await self._with_default_order(source, budget)
            found: dict[bytes, _Match] = {}
            scanned_to, limit = after, min(count, _MOST_ENTRIES)
            while True:
                scanned_to, more = await self._scan(source, selection, scanned_to, limit, budget)
                # A record can have moved since its entry was listed, and counts at its new place.
                scanned = selection.span(after, scanned_to)
                found |= {
                    x.record_id: x for x in more if x.place in scanned and x.record_id not in moved
                }
                if scanned_to is None or len(found) >= count:
                    break
                limit = min(2 * limit, _MOST_ENTRIES)
            matches |= found | {x: each for x, each in moved.items() if each.place in span}
        return sorted(matches.values(), reverse=selection.is_reverse)[:count]

    async def _with_default_order(self, source: _Source, budget: _Budget) -> dict[bytes, _Match]:
        """Return the records whose order comes from a factory, at the places that it gives them.

        A factory with a new result for each read, such as a clock, gives a record no place.
        """
        moved: dict[bytes, _Match] = {}
        if not self._selection.index.has_default_order:
            return moved
        unordered = replace(self._selection, bounds=UNORDERED, is_reverse=False)
        scanned_to, limit = None, _LOOP_PAGES[0]
        while True:
            scanned_to, found = await self._scan(source, unordered, scanned_to, limit, budget)
            for each in (x for x in found if x.place in UNORDERED):
                order = unordered.order_of(self._model.as_read(each.value))
                if order != unordered.order_of(self._model.as_read(each.value)):
                    return {}
                place = order + each.place.removeprefix(NO_VALUE)
                moved[each.record_id] = each._replace(place=place)
            if scanned_to is None:
                return moved
            limit = _MOST_ENTRIES

    async def _sources(self) -> list[_Source]:
        own, collection = self._selection.index, self._store.layout.collection
        declarations, index = await self._catalog.complete(own.definition, self._until())
        sources = [_Source(index, collection(index, x), None) for x in self._selection.values]
        for factory in own.field.factories:
            if companion := declarations.find(own.companion(factory)):
                name = collection(companion, sort_key(Kind.BOOLEAN, True))
                sources.append(_Source(companion, name, factory))
        return sources

    async def _scan(
        self,
        source: _Source,
        selection: Selection,
        after: bytes | None,
        limit: int,
        budget: _Budget,
    ) -> tuple[bytes | None, list[_Match]]:
        """Check some entries. Return the last place, or None at the end, and their records."""
        store, collection, until = self._store, source.collection, self._until()
        start, end = selection.span(after, None)
        if start >= end:
            return None, []
        listing = store.db.collection(collection)._candidates(  # noqa: SLF001 -- made for tables
            start, end, reverse=selection.is_reverse, limit=limit, timeout=left_s(until)
        )
        keys = await async_listed(listing)
        entries = parse_entries((collection, key) for key in keys)
        nominees = AsyncNominees(store, entries, [source.stored])
        await nominees.read(until)
        await self._clean_up(nominees, budget)
        found = [
            _Match(slot.key, record_id, record.value)
            for record_id, record in nominees.records.items()
            for slot in record.slots
            if slot.collection == collection and record.value is not None
        ]
        found, may_have_more = self._as_the_model_reads(found, selection, source.factory)
        if len(keys) < limit or not may_have_more:
            return None, found
        return entries[-1].slot.key if entries else keys[-1], found

    async def _clean_up(self, nominees: AsyncNominees, budget: _Budget) -> None:
        """Remove some stale entries. For a record that is not confirmed, the plain get decides."""
        doubtful, due = nominees.doubtful()[: budget.confirmed], nominees.due()[: budget.expired]
        if not (doubtful or due):
            return
        left = budget.confirmed - len(doubtful), budget.expired - len(due)
        budget.confirmed = budget.expired = 0  # A cleanup that fails is not tried again.
        with suppress(KVError):
            stale, errors = await nominees.confirm(doubtful, soon(self._until()))
            stale += await nominees.expired(due, soon(self._until()))
            await self._store.try_to_run(self._store.deletes(stale), self._until())
            if not errors:
                budget.confirmed, budget.expired = left

    def _as_the_model_reads(
        self, found: Sequence[_Match], selection: Selection, factory: Factory | None
    ) -> tuple[list[_Match], bool]:
        """Return the records that match for the model too, and whether the source can have more."""
        if factory is None and not selection.index.has_hooks:
            return [*found], True
        matches, may_have_more = [], True
        for each in found:
            if (read := self._model.as_read(each.value)) is None:
                matches += [each] * (factory is None)  # The caller gets its DecodeError.
            elif selection.matches(read, each.place):
                matches.append(each)
            elif factory and factory.is_uniform and not selection.has_value(read):
                may_have_more = False  # Every record of this source gets the same default.
        return matches, may_have_more

    def _until(self) -> float | None:
        if self._timeout is None:
            return None
        return monotonic() + validation.timeout_seconds(self._timeout, 0)
