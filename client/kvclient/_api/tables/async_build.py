"""Builds, repairs and drops the indexes of a table, beside its writers.

A build indexes a record by writing it again with the same value, so it follows the same rules as
any other writer. It then checks every entry as a query does, which removes the stale ones.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from typing import TypeAlias, TypeVar

from kvclient._api.tables.async_indexer import AsyncIndexer, Attempt
from kvclient._api.tables.async_store import checked
from kvclient._api.tables.async_writes import BATCH_RECORDS, attempt_batch
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.definitions import document_of
from kvclient._api.tables.entries import IndexEntry, RecordState, parse_entries
from kvclient._api.tables.layout import id_bytes
from kvclient._base.key_names import Entry
from kvclient._calls import page_tokens, responses
from kvclient._calls.async_scan_iterators import AsyncListing
from kvclient._calls.formats import decode_key
from kvclient.errors import (
    DecodeError,
    InvalidRequest,
    KVError,
    MultipleValues,
    PartialFailure,
    WrongType,
)
from kvclient.results import BuildProgress, Row

RowT = TypeVar("RowT")
BuildWatch: TypeAlias = Callable[[BuildProgress], object]

_MOST_UNFIT = 1_000
"""A build ends once it has found this many records that it cannot index."""


class AsyncBuild:
    """One call of `build_indexes` or `drop_unused_indexes`."""

    def __init__(self, indexer: AsyncIndexer, watch: BuildWatch | None = None) -> None:
        self._indexer, self._watch = indexer, watch
        self._store, self._catalog, self._layout = (
            indexer.store,
            indexer.catalog,
            indexer.store.layout,
        )
        self._progress = BuildProgress(0, 0, 0, "")
        self._scope: tuple[object, ...] = ()
        self._unfit: dict[str | bytes, KVError] = {}

    async def build(self, cursor: str | None) -> BuildProgress:
        """Index all records, mark the indexes as complete, and remove what is stale."""
        if cursor == "":
            return self._progress
        declarations = await self._catalog.read(None)
        self._scope = self._store.db.name, self._layout.table, declarations.ids
        first, at = self._position(cursor)
        if cursor is None and not all(each.is_complete for each in declarations.indexes):
            await self._catalog.wait_for_others()
        db, layout = self._store.db, self._layout
        if first == 0:
            await self._step(0, db.rows(layout.prefix, cursor=at), self._index_records)
            if self._unfit:
                raise PartialFailure(self._unfit)
            await self._catalog.change(lambda old: old.marking(declarations.ids, is_complete=True))
            at = None
        if first <= 1:
            await self._step(1, db.collection_rows(layout.index_prefix, cursor=at), self._sweep)
            at = None
        await self._step(2, db.collection_rows(layout.list_prefix, cursor=at), self._sweep_lists)
        return replace(self._progress, cursor="")

    async def drop_unused(self) -> list[str]:
        """Remove the indexes that the program does not declare, and return their names."""
        catalog = self._catalog
        declarations = await catalog.stored(None) or Declarations()
        unused = [each for each in declarations.indexes if each.definition not in catalog.own]
        if ids := [each.id for each in unused]:
            # Queries must stop before the writers do.
            await catalog.change(lambda old: old.marking(ids, is_complete=False))
            await catalog.wait_for_others()
            await catalog.change(lambda old: old.dropping(ids))
            await catalog.wait_for_others()
        await self._step(1, self._store.db.collection_rows(self._layout.index_prefix), self._sweep)
        return [each.definition.name for each in unused]

    def _position(self, cursor: str | None) -> tuple[int, str | None]:
        """Return the step at which a cursor continues, and the cursor of its scan."""
        try:
            position = page_tokens.position_of(cursor, self._scope)
        except InvalidRequest:
            raise InvalidRequest(
                "the cursor is not from a build of this table with its current indexes: call "
                "build_indexes() without one"
            ) from None
        return (0, None) if position is None else (position[0], position[1:].decode())

    async def _step(
        self,
        number: int,
        listing: AsyncListing[RowT],
        handle: Callable[[list[RowT]], Awaitable[None]],
    ) -> None:
        """Handle the rows of a scan in batches, and report the progress after each."""
        async for rows in self._batches(listing.read_ahead()):
            await handle(rows)
            if len(self._unfit) >= _MOST_UNFIT:
                return
            if not self._unfit:  # A continued build must come back to those records.
                position = bytes([number]) + listing.cursor.encode()
                cursor = page_tokens.token_for(position, self._scope)
                self._progress = replace(self._progress, cursor=cursor)
            if self._watch is not None:
                self._watch(self._progress)

    async def _batches(self, listing: AsyncListing[RowT]) -> AsyncIterator[list[RowT]]:
        rows: list[RowT] = []
        while True:
            try:
                row = await anext(listing, None)
            except WrongType:
                continue  # A hash or another typed key is no record.
            except MultipleValues as error:
                if error.collection is None and error.key is not None:
                    self._unfit[error.key.removeprefix(self._layout.prefix)] = error
                continue
            if row is None:
                yield rows
                return
            rows.append(row)
            if len(rows) == BATCH_RECORDS:
                yield rows
                rows = []

    # ---- records ----

    async def _index_records(self, rows: list[Row]) -> None:
        ids = [each for row in rows if (each := self._record_id(row)) is not None]
        declarations = await self._catalog.current(None)
        states: dict[bytes, RecordState] = {}
        for record_id, result in zip(ids, await self._store.latest(ids, None), strict=True):
            if isinstance(result, InvalidRequest):
                self._unfit[record_id.decode()] = result
            elif (state := checked(result)).value is not None:
                states[record_id] = state
        attempts = await self._rewrites(states, declarations)
        errors = await attempt_batch(self._indexer, attempts, None, is_rewrite=True)
        for record_id, error in errors.items():
            self._unfit[record_id.decode()] = error
            if not isinstance(error, InvalidRequest):
                raise error
        self._count(records=len(ids), indexed=len(attempts) - len(errors))

    def _record_id(self, row: Row) -> bytes | None:
        """Return the id of a scanned record, or None if the value has no fields to index."""
        record_id = row.key.removeprefix(self._layout.prefix)
        if document_of(row.value) is None:
            return None
        try:
            return id_bytes(decode_key(record_id))
        except (DecodeError, InvalidRequest) as error:
            self._unfit[record_id] = error
            return None

    async def _rewrites(
        self, states: dict[bytes, RecordState], declarations: Declarations
    ) -> list[Attempt]:
        """Return an attempt for each record that lacks an entry, or may lack one."""
        store, attempts = self._store, []
        values = {x: self._indexer.model.as_read(state.value or b"") for x, state in states.items()}
        expected: list[tuple[bytes, IndexEntry]] = []
        for record_id, state in states.items():
            try:
                slots = store.layout.slots(
                    declarations.indexes,
                    record_id,
                    values[record_id],
                    is_strict=True,
                    own=self._catalog.own,
                )
            except InvalidRequest as error:
                self._unfit[record_id.decode()] = error
                continue
            listed = state.listed(slots) if values[record_id] == state.value else {}
            expected += [(record_id, IndexEntry(*each)) for each in listed.items()]
            lasting = sum(each.lasts_for(state.expires_ms) for each in listed.values())
            if lasting < sum(map(len, slots.values())):
                attempts.append(record_id)
        gets = [store.get(Entry(entry.slot.collection, entry.key)) for _, entry in expected]
        await store.run(gets, None)
        for (record_id, _), get in zip(expected, gets, strict=True):
            if not responses.is_found(get):
                states[record_id] = replace(states[record_id], entry_list=None)
                attempts.append(record_id)
        return [Attempt(x, states[x], values[x], None, True) for x in dict.fromkeys(attempts)]

    # ---- entries and lists ----

    async def _sweep(self, rows: list[tuple[bytes, Row]]) -> None:
        """Remove the stale entries among these, and all those of dropped indexes."""
        # An index is declared before it gets entries, so the declarations must be read afterwards.
        declarations = await self._catalog.stored(None) or Declarations()
        entries = parse_entries((collection, row.key) for collection, row in rows)
        ids, known = [self._layout.index_id(x.slot.collection) for x in entries], declarations.ids
        declared = [entry for entry, index in zip(entries, ids, strict=True) if index in known]
        indexes = [each for each in declarations.indexes if each.id in ids]
        _, stale = await self._store.check(declared, indexes, None)
        dropped = {*entries} - {*declared}
        await self._delete([Entry(x.slot.collection, x.key) for x in (*stale, *dropped)])
        self._count(removed=len(stale) + len(dropped))

    async def _sweep_lists(self, rows: list[tuple[bytes, Row]]) -> None:
        """Remove the entry lists of absent records."""
        values = await self._store.values([row.key for _, row in rows], None)
        pairs = zip(rows, values, strict=True)
        await self._delete([Entry(name, row.key) for (name, row), value in pairs if value is None])

    async def _delete(self, names: Sequence[Entry]) -> None:
        deletes = [*map(self._store.delete, names)]
        await self._store.run(deletes, None)
        for each in deletes:
            responses.require_answer(each)

    def _count(self, *, records: int = 0, indexed: int = 0, removed: int = 0) -> None:
        old = self._progress
        self._progress = BuildProgress(
            old.records + records, old.indexed + indexed, old.removed + removed, old.cursor
        )
