"""Builds, repairs and drops the indexes of a table, beside its writers.

A build scans the records, and indexes those that lack entries. It then checks every entry as a
query does, which removes the stale ones.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from typing import TypeAlias, TypeVar

from kvclient._api.tables.async_indexer import AsyncIndexer
from kvclient._api.tables.async_nominees import AsyncNominees
from kvclient._api.tables.async_repair import AsyncRepair
from kvclient._api.tables.async_store import is_no_record, require_success
from kvclient._api.tables.async_writes import BATCH_RECORDS
from kvclient._api.tables.declarations import Declarations, StoredIndex
from kvclient._api.tables.definitions import document_of
from kvclient._api.tables.entries import parse_entries
from kvclient._api.tables.intents import parse_intents
from kvclient._base.key_names import Entry
from kvclient._calls import page_tokens
from kvclient._calls.async_scan_iterators import AsyncListing
from kvclient.errors import IndexIncomplete, InvalidRequest, KVError, MultipleValues, PartialFailure
from kvclient.results import BuildProgress, Row
from kvproto.process.real_time import monotonic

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
        self,
        indexer: AsyncIndexer,
        watch: BuildWatch | None = None,
        *,
        rewrites: bool = False,
        ids: Collection[str] | None = None,
    ) -> None:
        """`ids` are the indexes to complete. By default, those are the program's own."""
        self._indexer, self._watch, self._ids = indexer, watch, ids
        self._store, self._catalog = indexer.store, indexer.catalog
        self._layout = indexer.store.layout
        self._progress = BuildProgress(0, 0, 0, "")
        self._scope: tuple[object, ...] = ()
        self._mark = bytes(_MARK_BYTES)
        """A hash of the builds that the scan of the records is for."""
        self._targets: set[str] = set()
        """The ids of the indexes that must hold every record."""
        self._repair = AsyncRepair(indexer, self._targets, rewrites=rewrites)
        self._announced: dict[str, str] = {}
        self._announced_at = 0.0

    async def build(self, cursor: str | None) -> BuildProgress:
        """Index all records, mark the indexes as complete, and remove what is stale."""
        if cursor == "":
            return self._progress
        declarations = await self._catalog.read(None)
        self._scope = self._store.db.name, self._layout.table, declarations.ids
        self._targets.update(each.id for each in declarations.indexes if self._is_target(each))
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
        if index.is_complete or self._ids is not None:
            return index.is_complete or index.id in (self._ids or ())
        return index.definition in own if own else not index.needs_model

    async def announce(self, ids: Collection[str]) -> None:
        """Name the build of the incomplete ones of these indexes, and begin to wait for writers."""
        name = os.urandom(8).hex()
        self._targets.update(ids)
        self._announced = self._builds(await self._catalog.change(lambda x: x.building(ids, name)))
        self._announced_at = monotonic()

    async def _complete(self, declarations: Declarations, mark: bytes, at: str | None) -> None:
        """Index the records, and complete each index that holds them all."""
        for _ in range(_ROUNDS):
            builds = self._builds(declarations)
            if at is None or _mark_of(builds) != mark:
                builds, at = await self._begin(builds), None
            self._mark = _mark_of(builds)
            rows = self._store.db.rows(self._layout.prefix, cursor=at)
            await self._step(0, rows, self._index_records)
            done = {
                index: name for index, name in builds.items() if index not in self._repair.failed
            }
            if done and len(self._repair.unfit) < _MOST_UNFIT:
                declarations = await self._catalog.change(
                    partial(Declarations.completing, builds=done)
                )
            if self._repair.unfit:
                raise _failure(self._repair.unfit)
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
        if not builds:
            return builds
        await self._catalog.refuse_during_restore(None)
        if builds != self._announced:
            await self.announce(builds)
        await self._catalog.wait_for_others(waited_s=monotonic() - self._announced_at)
        return self._announced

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
            if len(self._repair.unfit) >= _MOST_UNFIT:
                return
            if not self._repair.unfit:  # A continued build must come back to those records.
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
                    self._repair.report(error.key.removeprefix(self._layout.prefix), error)
                continue
            if row is None:
                yield rows
                return
            rows.append(row)
            if len(rows) == BATCH_RECORDS:
                yield rows
                rows = []

    async def _index_records(self, rows: list[Row]) -> None:
        keys = [row.key for row in rows if document_of(row.value) is not None]
        self._count(records=len(keys), indexed=await self._repair.index(keys))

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


def _failure(unfit: Mapping[str | bytes, KVError]) -> PartialFailure:
    failure = PartialFailure(unfit)
    records = "1 record" if len(unfit) == 1 else f"{len(unfit):,} records"
    failure.args = (f"{records} could not be indexed; the first: {next(iter(unfit.values()))}",)
    return failure


def _mark_of(builds: dict[str, str]) -> bytes:
    return blake2b(repr(builds).encode(), digest_size=_MARK_BYTES).digest()
