"""Builds, repairs and drops the indexes of a table, beside its writers.

A build indexes a record by writing it again with the same value, so it follows the same rules as
any other writer. It then checks every entry as a query does, which removes the stale ones.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from typing import TypeAlias, TypeVar

from kvclient._api.tables.async_indexer import AsyncIndexer
from kvclient._api.tables.async_nominees import AsyncNominees
from kvclient._api.tables.async_store import checked, is_no_record, require_success
from kvclient._api.tables.async_writes import BATCH_RECORDS, attempt_batch
from kvclient._api.tables.attempts import Attempt
from kvclient._api.tables.declarations import Declarations, StoredIndex
from kvclient._api.tables.definitions import document_of
from kvclient._api.tables.entries import IndexEntry, RecordState, parse_entries
from kvclient._api.tables.intents import parse_intents
from kvclient._api.tables.layout import id_bytes
from kvclient._base.key_names import Entry, describe
from kvclient._calls import page_tokens, responses
from kvclient._calls.async_scan_iterators import AsyncListing
from kvclient._calls.formats import decode_key
from kvclient.errors import (
    DecodeError,
    IndexIncomplete,
    InvalidRequest,
    KVError,
    MultipleValues,
    PartialFailure,
)
from kvclient.results import BuildProgress, Row

RowT = TypeVar("RowT")
BuildWatch: TypeAlias = Callable[[BuildProgress], object]

_MOST_UNFIT = 1_000
"""A build ends once it has found this many records that it cannot index."""
_ROUNDS = 3
"""The most scans of the records. One is repeated if a writer has stopped the build."""
_MARK_BYTES = 8


class AsyncBuild:
    """One call of `build_indexes` or `drop_unused_indexes`."""

    def __init__(
        self, indexer: AsyncIndexer, watch: BuildWatch | None = None, *, rewrites: bool = False
    ) -> None:
        self._indexer, self._watch, self._rewrites = indexer, watch, rewrites
        self._store, self._catalog = indexer.store, indexer.catalog
        self._layout = indexer.store.layout
        self._progress = BuildProgress(0, 0, 0, "")
        self._scope: tuple[object, ...] = ()
        self._mark = bytes(_MARK_BYTES)
        """A hash of the builds that the scan of the records is for."""
        self._targets: list[str] = []
        """The ids of the indexes that must hold every record."""
        self._unfit: dict[str | bytes, KVError] = {}
        self._failed: set[str] = set()
        """The ids of the indexes that lack one of the unfit records."""

    async def build(self, cursor: str | None) -> BuildProgress:
        """Index all records, mark the indexes as complete, and remove what is stale."""
        if cursor == "":
            return self._progress
        declarations = await self._catalog.read(None)
        self._scope = self._store.db.name, self._layout.table, declarations.ids
        self._targets = [each.id for each in declarations.indexes if self._is_target(each)]
        first, mark, at = self._position(cursor)
        if first == 0:
            await self._complete(declarations, mark, at)
            at = None
        sweeps = (
            (self._layout.index_prefix, self._sweep),
            (self._layout.list_prefix, self._sweep_lists),
            (self._layout.intent_prefix, self._sweep_intents),
        )
        for number, (prefix, sweep) in enumerate(sweeps, 1):
            if number >= first:
                await self._step(number, self._store.db.collection_rows(prefix, cursor=at), sweep)
                at = None
        return replace(self._progress, cursor="")

    def _is_target(self, index: StoredIndex) -> bool:
        """Return whether the build is for an index. Another program's may have been abandoned."""
        own = self._catalog.own
        return index.is_complete or (index.definition in own if own else not index.needs_model)

    async def _complete(self, declarations: Declarations, mark: bytes, at: str | None) -> None:
        """Index the records, and complete each index that holds them all."""
        for _ in range(_ROUNDS):
            builds = self._builds(declarations)
            if at is None or _mark_of(builds) != mark:
                builds, at = await self._begin(builds), None
            self._mark = _mark_of(builds)
            rows = self._store.db.rows(self._layout.prefix, cursor=at)
            await self._step(0, rows, self._index_records)
            done = {index: name for index, name in builds.items() if index not in self._failed}
            if done and len(self._unfit) < _MOST_UNFIT:
                declarations = await self._catalog.change(
                    partial(Declarations.completing, builds=done)
                )
            if self._unfit:
                raise PartialFailure(self._unfit)
            if not self._builds(declarations):
                return
            at = None
        raise IndexIncomplete(
            f"a new index of table {self._layout.table!r} cannot hold records that other processes "
            "keep writing: change the index, or the program that writes them"
        )

    def _builds(self, declarations: Declarations) -> dict[str, str]:
        """Return the name of the build of each incomplete target, by the index's id."""
        indexes = (each for each in declarations.indexes if each.id in self._targets)
        return {each.id: each.build for each in indexes if not each.is_complete}

    async def _begin(self, builds: dict[str, str]) -> dict[str, str]:
        """Announce the build of the incomplete indexes, and wait until every writer knows them."""
        if builds:
            name = os.urandom(8).hex()
            builds = self._builds(
                await self._catalog.change(lambda old: old.building(builds, name))
            )
            await self._catalog.wait_for_others()
        return builds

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
        return [each.definition.name for each in unused if not each.is_companion]

    def _position(self, cursor: str | None) -> tuple[int, bytes, str | None]:
        """Return the step at which a cursor continues, its mark, and the cursor of its scan."""
        try:
            position = page_tokens.position_of(cursor, self._scope)
        except InvalidRequest:
            raise InvalidRequest(
                "the cursor is not from a build of this table with its current indexes: call "
                "build_indexes() without one"
            ) from None
        if position is None:
            return 0, b"", None
        return position[0], position[1 : 1 + _MARK_BYTES], position[1 + _MARK_BYTES :].decode()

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
                position = bytes([number]) + self._mark + listing.cursor.encode()
                cursor = page_tokens.token_for(position, self._scope)
                self._progress = replace(self._progress, cursor=cursor)
            if self._watch is not None:
                self._watch(self._progress)

    async def _batches(self, listing: AsyncListing[RowT]) -> AsyncIterator[list[RowT]]:
        rows: list[RowT] = []
        listing = listing._ignoring(is_no_record)  # noqa: SLF001
        while True:
            try:
                row = await anext(listing, None)
            except MultipleValues as error:
                if error.collection is None and error.key is not None:
                    self._report(error.key.removeprefix(self._layout.prefix), error)
                continue
            if row is None:
                yield rows
                return
            rows.append(row)
            if len(rows) == BATCH_RECORDS:
                yield rows
                rows = []

    # ---- records ----

    def _report(self, name: str | bytes, error: KVError, ids: Iterable[str] | None = None) -> None:
        """Note a record that some indexes lack, or else all of them."""
        self._unfit.setdefault(name, error)
        self._failed.update(self._targets if ids is None else ids)

    async def _index_records(self, rows: list[Row]) -> None:
        ids = [each for row in rows if (each := self._record_id(row)) is not None]
        declarations = await self._catalog.current(None)
        states: dict[bytes, RecordState] = {}
        for record_id, result in zip(ids, await self._store.latest(ids, None), strict=True):
            if isinstance(result, InvalidRequest):
                self._report(record_id.decode(), result)
            elif (state := checked(result)).value is not None:
                states[record_id] = state
        attempts = await self._repairs(states, declarations)
        errors = await attempt_batch(self._indexer, attempts, None, self._filled)
        for record_id, error in errors.items():
            if not isinstance(error, InvalidRequest):
                raise error
            self._report(record_id.decode(), error)
        self._count(records=len(ids), indexed=len(attempts) - len(errors))

    def _record_id(self, row: Row) -> bytes | None:
        """Return the id of a scanned record, or None if the value has no fields to index."""
        record_id = row.key.removeprefix(self._layout.prefix)
        if document_of(row.value) is None:
            return None
        try:
            return id_bytes(decode_key(record_id))
        except (DecodeError, InvalidRequest) as error:
            self._report(record_id, error)
            return None

    def _filled(self, stored: bytes) -> bytes:
        return self._indexer.model.filled(stored, replaces=self._rewrites).value

    def _value_to_store(self, record_id: bytes, stored: bytes, declarations: Declarations) -> bytes:
        """Return a record with the fields that the model adds. Report it if a target lacks it."""
        value, differences = self._indexer.model.filled(stored, replaces=self._rewrites)
        targets = [each for each in declarations.indexes if each.id in self._targets]
        errors = self._indexer.refusals(targets, record_id, document_of(value))
        for index in targets:
            if path := differences.get(index.definition):
                advice = "" if self._rewrites else ", or call build_indexes(rewrite=True)"
                errors[index] = InvalidRequest(
                    f"the model changes the stored field {path!r} of the record "
                    f"{describe(self._layout.record(record_id))}, so the index "
                    f"{index.definition.name!r} would not find it: write the record again{advice}"
                )
        for index, error in errors.items():
            self._report(record_id.decode(), error, [index.id])
        return value

    async def _repairs(
        self, states: dict[bytes, RecordState], declarations: Declarations
    ) -> list[Attempt]:
        """Return an attempt for each record that lacks an entry, or may lack one."""
        store, attempts = self._store, []
        values = {
            x: self._value_to_store(x, y.value or b"", declarations) for x, y in states.items()
        }
        expected: list[tuple[bytes, IndexEntry]] = []
        for record_id, state in states.items():
            value = values[record_id]
            slots = store.layout.slots(declarations.indexes, record_id, document_of(value))
            listed = state.listed(slots) if value == state.value else {}
            expected += [(record_id, IndexEntry(*each)) for each in listed.items()]
            lasting = sum(each.lasts_for(state.expires_ms) for each in listed.values())
            if lasting < sum(map(len, slots.values())) or value != state.value:
                attempts.append(record_id)
        gets = [store.get(Entry(entry.slot.collection, entry.key)) for _, entry in expected]
        await store.run(gets, None)
        for (record_id, _), get in zip(expected, gets, strict=True):
            if not responses.is_found(get):
                states[record_id] = replace(states[record_id], entry_list=None)
                attempts.append(record_id)
        return [
            Attempt(each, states[each], values[each], None, keep_ttl=True, is_repair=True)
            for each in dict.fromkeys(attempts)
        ]

    # ---- entries, lists and intents ----

    async def _sweep(self, rows: list[tuple[bytes, Row]]) -> None:
        """Remove the stale entries among these, and all those of dropped indexes."""
        # An index is declared before it gets entries, so the declarations must be read afterwards.
        declarations = await self._catalog.stored(None) or Declarations()
        entries = parse_entries((collection, row.key) for collection, row in rows)
        ids, known = [self._layout.index_id(x.slot.collection) for x in entries], declarations.ids
        declared = [entry for entry, index in zip(entries, ids, strict=True) if index in known]
        indexes = [each for each in declarations.indexes if each.id in ids]
        nominees = AsyncNominees(self._store, declared, indexes)
        await nominees.read(None)
        stale, errors = await nominees.confirm(nominees.doubtful(), None)
        if errors:
            raise errors[0]
        dropped = {*entries} - {*declared}
        await self._delete([Entry(x.slot.collection, x.key) for x in (*stale, *dropped)])
        self._count(removed=len(stale) + len(dropped))

    async def _sweep_lists(self, rows: list[tuple[bytes, Row]]) -> None:
        """Remove the entry lists of absent records."""
        values = await self._store.values([row.key for _, row in rows], None)
        pairs = zip(rows, values, strict=True)
        await self._delete(
            [Entry(name, row.key) for (name, row), (value, _) in pairs if value is None]
        )

    async def _sweep_intents(self, rows: list[tuple[bytes, Row]]) -> None:
        """Remove the intents of writes that have ended without their cleanup."""
        await self._indexer.cleanup.sweep(parse_intents((x.key, x.value) for _, x in rows), None)

    async def _delete(self, names: Sequence[Entry]) -> None:
        deletes = [*map(self._store.delete, names)]
        await self._store.run(deletes, None)
        require_success(deletes)

    def _count(self, *, records: int = 0, indexed: int = 0, removed: int = 0) -> None:
        old = self._progress
        self._progress = BuildProgress(
            old.records + records, old.indexed + indexed, old.removed + removed, old.cursor
        )


def _mark_of(builds: dict[str, str]) -> bytes:
    return blake2b(repr(builds).encode(), digest_size=_MARK_BYTES).digest()
