"""Keeps a process's copy of a table's declarations fresh, and adds the program's own indexes.

Invariant: a write returns only after it has followed declarations that were read less than
`INTERVAL_S` before its commit, or after it. A build waits for longer than that before it scans, so
each record is indexed either by its writer or by the build.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import math
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import NamedTuple
from weakref import WeakKeyDictionary

from kvclient._api.async_update_queue import AsyncUpdateTurn
from kvclient._api.tables.async_store import AsyncTableStore, is_no_record, left_s
from kvclient._api.tables.declarations import Declarations, StoredIndex
from kvclient._api.tables.definitions import Definition, is_record
from kvclient._api.tables.own_indexes import OwnIndex
from kvclient._base.background import async_sleep, is_background
from kvclient._calls import validation
from kvclient._calls.formats import Format
from kvclient.errors import (
    IndexIncomplete,
    InvalidRequest,
    MultipleValues,
    PermissionDenied,
    Unavailable,
    Uncertain,
)
from kvproto.formats.reserved import RESTORE_MARKER_KEY
from kvproto.process.real_time import monotonic, since_boot

INTERVAL_S = 4.0
_CLOCK_MARGIN = 1.25
_CACHED_TABLES = 4_096

_FORMAT = Format("the declarations of a table", Declarations.encoded, Declarations.decoded)


class _Copy(NamedTuple):
    declarations: Declarations
    read_at: float
    generation: Hashable


_copies: WeakKeyDictionary[object, dict[tuple[str, str], _Copy]] = WeakKeyDictionary()
"""For each connection, so that a handle which is made for each request need not read them."""


@contextmanager
def _in_background() -> Iterator[None]:
    """Hide requests that depend on timing from the test kit, whose rounds must all be alike."""
    token = is_background.set(True)
    try:
        yield
    finally:
        is_background.reset(token)


class AsyncCatalog:
    """The stored declarations of one table. `own` are the indexes that the program declares."""

    def __init__(self, store: AsyncTableStore, own: Sequence[OwnIndex]) -> None:
        self._store, self.own = store, [each for index in own for each in index.definitions]
        self._needing_model = [each.definition for each in own if each.has_hooks]
        self._name = store.db.name, store.layout.table
        self._stored = store.db.collection(store.layout.declarations.collection)
        self._key = store.layout.declarations.key

    async def declare_once(self, timeout: float | None) -> None:
        """Read or store the declarations on first use, which can take a scan of the keyspace."""
        if self._copy() is None:
            await self.current(timeout and monotonic() + timeout)

    async def current(self, until: float | None) -> Declarations:
        """Return declarations that remain valid for the duration of an ordinary call."""
        return await self._no_older_than(INTERVAL_S / 2, until)

    async def valid(self, until: float | None) -> Declarations:
        """Return declarations that were read within the interval."""
        return await self._no_older_than(INTERVAL_S, until)

    async def complete(
        self, definition: Definition, until: float | None
    ) -> tuple[Declarations, StoredIndex]:
        """Return the declarations and an own index for a query, or raise IndexIncomplete."""
        found = await self._no_older_than(INTERVAL_S / 2, until, is_query=True)
        if (index := found.find(definition)) is None or not index.is_complete:
            found = await self.read(until, is_query=True)
        if (index := found.find(definition)) is None or not index.is_complete:
            await self.refuse_during_restore(until)
            raise IndexIncomplete(
                f"the index {definition.name!r} of table {self._store.layout.table!r} is new or "
                "has changed, and may lack records: call the table's build_indexes() once, or "
                "wait until a running build has ended"
            )
        return found, index

    async def refuse_during_restore(self, until: float | None) -> None:
        """Raise IndexIncomplete if the keyspace has only some records of a backup.

        The check is skipped for a user who has no right to read the restore's marker.
        """
        marker = validation.get(self._store.db.name, RESTORE_MARKER_KEY, None)
        await self._store.run([marker], until)
        if marker.value is not None:
            raise IndexIncomplete(
                f"the indexes of table {self._store.layout.table!r} are incomplete until the "
                f"restore of keyspace {self._store.db.name!r} has ended: if it was interrupted, "
                "repeat it, or finish it with `kvnode restore --missing` and no --prefix"
            )

    async def stop_builds(
        self, ids: Collection[str], until: float | None, *, is_committed: bool
    ) -> Declarations:
        """Keep indexes from becoming complete, because they cannot hold a record.

        One that has become complete meanwhile can still refuse the record, unless it is committed.
        """

        def stopped(old: Declarations | None) -> Declarations:
            old = old or Declarations()
            return old.marking(ids, is_complete=False) if is_committed else old.stopping_builds(ids)

        try:
            await self._modify(stopped, until)
        except Uncertain as error:  # This says nothing about the caller's own write.
            raise Unavailable(f"cannot update the table's indexes: {error}") from error
        return await self.current(until)

    async def wait_for_others(self, *, waited_s: float = 0) -> None:
        """Wait until every process follows the declarations as they were `waited_s` ago."""
        await async_sleep(max(0, INTERVAL_S * _CLOCK_MARGIN - waited_s))

    async def _no_older_than(
        self, age_s: float, until: float | None, *, is_query: bool = False
    ) -> Declarations:
        if (copy := self._copy(is_query=is_query)) and since_boot() - copy.read_at < age_s:
            return copy.declarations
        timeout_s = left_s(until) or self._store.connection.timeout_s
        with closing(AsyncUpdateTurn((id(self._store.connection), *self._name, "table"))) as turn:
            await turn.wait(timeout_s / 2, stall_s=timeout_s)
            if (copy := self._copy(is_query=is_query)) and since_boot() - copy.read_at < age_s:
                return copy.declarations
            with _in_background():  # Any one of several callers may be the one that reads.
                return await self.read(until, is_query=is_query)

    def _copy(self, *, is_query: bool = False) -> _Copy | None:
        copy = _copies.get(self._store.connection, {}).get(self._name)
        if copy is None or copy.generation != self._generation():
            return None
        return copy if is_query or all(map(copy.declarations.find, self.own)) else None

    def _generation(self) -> Hashable:
        """Return a value that changes when the keyspace is flushed, or dropped and created."""
        if (cluster := self._store.connection.cluster) is None:
            return None
        router = cluster.engine.router
        return router.rollbacks, router.generation_of(self._store.db.name)

    async def read(self, until: float | None, *, is_query: bool = False) -> Declarations:
        """Read the declarations, and add the program's own indexes if they are missing.

        A query adds none to a table that is in use, whose writers would have to maintain them.
        """
        while True:
            read_at, found = since_boot(), await self.stored(until)
            self._refuse_eviction(has_indexes=bool(self.own or (found and found.indexes)))
            if found is not None and (is_query or all(map(found.find, self.own))):
                break
            # Every writer stores declarations before its first record, so none can be in flight.
            is_empty = found is None and bool(self.own) and not await self._has_records()
            try:
                await self._declare(self.own, self._needing_model, is_empty=is_empty)
            except PermissionDenied:
                if not is_query:
                    raise
                return Declarations().adding(self.own, is_complete=is_empty)
            until = None  # The table's first use can have scanned the keyspace.
        copies = _copies.setdefault(self._store.connection, {})
        if len(copies) >= _CACHED_TABLES:
            copies.clear()
        copies[self._name] = _Copy(found, read_at, self._generation())
        return found

    async def stored(self, until: float | None) -> Declarations | None:
        """Return the stored declarations, or None if no process has used the table."""
        latest = await self._stored.get_latest(self._key, timeout=left_s(until))
        return latest and _FORMAT.decode(self._stored.key, latest.value)

    def _refuse_eviction(self, *, has_indexes: bool) -> None:
        settings = self._store.connection.topology.keyspaces.get(self._store.db.name)
        if settings and settings.evict != "none" and has_indexes:
            raise InvalidRequest(
                f"keyspace {settings.name!r} evicts keys, so an index would lose its entries: keep "
                "the table in a keyspace without eviction"
            )

    async def adopt(self, indexes: Sequence[StoredIndex], *, may_be_empty: bool) -> None:
        """Add those indexes of another table that this one lacks.

        They are incomplete, unless `may_be_empty` is set and the table has never been used.
        """
        found, definitions = await self.stored(None), [each.definition for each in indexes]
        if found is None or not all(map(found.find, definitions)):
            self._refuse_eviction(has_indexes=bool(indexes))
            is_empty = may_be_empty and found is None and not await self._has_records()
            needing_model = [each.definition for each in indexes if each.needs_model]
            await self._declare(definitions, needing_model, is_empty=is_empty)

    async def _declare(
        self,
        definitions: Sequence[Definition],
        needing_model: Sequence[Definition],
        *,
        is_empty: bool,
    ) -> None:
        """Add indexes. They are complete only if the table has never been used."""

        def declared(old: Declarations | None) -> Declarations:
            return (old or Declarations()).adding(
                definitions, is_complete=is_empty and old is None, needing_model=needing_model
            )

        try:
            await self._modify(declared)
        except Uncertain as error:  # The caller's own write has not begun.
            raise Unavailable(f"cannot declare the table's indexes: {error}") from error

    async def _has_records(self) -> bool:
        with _in_background():
            listing = self._store.db.items(prefix=self._store.layout.prefix).read_ahead()
            try:
                async for _, value in listing._ignoring(is_no_record):  # noqa: SLF001
                    if is_record(value):
                        return True
            except MultipleValues:
                return True
        return False

    async def change(self, change: Callable[[Declarations], Declarations]) -> Declarations:
        """Change the stored declarations, which must exist, and return the new ones."""

        def changed(old: Declarations | None) -> Declarations:
            if old is None:
                raise InvalidRequest("the table's keyspace was emptied meanwhile: call this again")
            return change(old)

        return await self._modify(changed)

    async def _modify(
        self, change: Callable[[Declarations | None], Declarations], until: float | None = None
    ) -> Declarations:
        try:
            changed = await self._stored._modify(  # noqa: SLF001 -- as a view does
                _FORMAT, self._key, change, ttl=math.inf, keep_ttl=False, timeout=left_s(until)
            )
            assert changed is not None
            return changed
        finally:
            _copies.get(self._store.connection, {}).pop(self._name, None)
