"""Writes the records among the keys of `import` and `load` through their tables.

Invariants:
- A key is written through its table if its new or its old value is a record.
- Stored declarations only ever gain indexes, and the entries in a file are never stored.
- After `finish`, every record has its entries, unless `outcome` has a failure.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping

import kvclient
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.tools.descriptions import complete_indexes
from kvclient._api.tables.tools.recognition import is_indexable, table_name
from kvclient._api.tables.tools.stored_table import RecordWrite, StoredTable
from kvclient._base.ttl import TTL
from kvnode.cli.tables.coalescing import Coalescer
from kvnode.cli.tables.finder import TableFinder
from kvnode.cli.tables.outcome import IndexOutcome

_PAUSE_S = 0.25


class _BatchedTable:
    """A table whose concurrent calls share requests."""

    def __init__(self, db: kvclient.AsyncKeyspace, name: str) -> None:
        self.table = StoredTable(db, name)
        self.holds_record = Coalescer[bytes, bool | None](self.table.holds_records)
        self.write = Coalescer[RecordWrite, None](self._write)

    async def _write(self, writes: list[RecordWrite]) -> list[kvclient.KVError | None]:
        errors = await self.table.write(writes)
        return [errors.get(each.key) for each in writes]


class TableWriter:
    """Takes the writes that belong to a table. A key must have one write in flight at a time."""

    def __init__(
        self, db: kvclient.AsyncKeyspace, outcome: IndexOutcome, *, timeout_s: float
    ) -> None:
        self._db, self._outcome, self._timeout_s = db, outcome, timeout_s
        self._finder = TableFinder(db)
        self._tables: dict[str, _BatchedTable] = {}
        self._written: set[str] = set()
        self._copied: dict[str, Declarations] = {}
        self._created: set[str] = set()
        self._may_have_records = False
        """Whether a value that was left to the caller would be a record in a table."""

    def _table(self, name: str) -> _BatchedTable:
        if name not in self._tables:
            self._tables[name] = _BatchedTable(self._db, name)
        return self._tables[name]

    async def has_table(self, key: bytes) -> bool:
        """Return whether the key of a value in parts has the prefix of a table."""
        if (name := table_name(key)) is None:
            return False
        self._may_have_records = True
        return await self._finder.is_table(name)

    async def put(self, key: bytes, value: bytes, ttl: TTL) -> bool:
        """Store a value through its table. Return False if the caller must store it instead."""
        if (name := table_name(key)) is None:
            return False
        if not await self._finder.is_table(name):
            self._may_have_records = self._may_have_records or b"{" in value
            return False
        if not (is_indexable(value) or await self._holds_record(name, key)):
            return False
        await self._write(name, RecordWrite(key, value, ttl))
        return True

    async def make_ordinary(self, key: bytes) -> None:
        """Delete the record under a key of a table, if any, before a value in parts replaces it."""
        if (name := table_name(key)) is not None and await self._holds_record(name, key):
            await self._write(name, RecordWrite(key, None))

    async def _holds_record(self, name: str, key: bytes) -> bool:
        try:
            return bool(await self._table(name).holds_record.submit(key))
        except kvclient.PermissionDenied:
            return False  # The entries of a record that is replaced are stale, which is harmless.

    async def _write(self, name: str, write: RecordWrite) -> None:
        """Write a key. While it is unavailable or its outcome is unknown, try until the timeout."""
        until, table = time.monotonic() + self._timeout_s, self._table(name)
        unresolved: kvclient.Uncertain | None = None
        self._written.add(name)
        while True:
            try:
                if unresolved is not None:
                    await unresolved.resolve()
                elif write.value is None:
                    await table.table.write_if(write)
                else:
                    await table.write.submit(write, len(write.value))
            except kvclient.PermissionDenied as denial:
                raise without_rights(name) from denial
            except (kvclient.Uncertain, kvclient.Unavailable, kvclient.Timeout) as error:
                if time.monotonic() + _PAUSE_S > until:
                    raise
                is_open = isinstance(error, kvclient.Uncertain) and unresolved is None
                # A write whose outcome stays unknown is repeated, which gives the same value.
                unresolved = error if is_open else None  # type: ignore[assignment]
                await asyncio.sleep(_PAUSE_S)
            else:
                return

    async def declare(self, copied: Mapping[str, Declarations], *, is_first: bool) -> None:
        """Give tables the complete indexes that a file has for them.

        With `is_first`, no key has been written yet, so an empty table needs no build.
        """
        for name, declarations in copied.items():
            table = self._table(name).table
            try:
                if await table.declarations() is None:
                    self._created.add(name)
                await table.declare(complete_indexes(declarations), may_be_empty=is_first)
            except kvclient.PermissionDenied as denial:
                raise without_rights(name) from denial
            self._copied[name] = declarations
            self._finder.add(name)

    async def finish(self) -> None:
        """Build the indexes that were added, and those of names that became tables meanwhile."""
        late = await self._finder.late_tables() if self._may_have_records else set()
        builds = {}
        for name in sorted({*late, *self._copied}):
            ids = await self._added_indexes(name)
            if ids or name in late:
                builds[self._table(name).table] = ids
        await self._outcome.build_all(builds)
        for name in sorted({*late, *self._copied, *self._written}):
            await self._outcome.note_states(self._table(name).table, has_new_values=True)

    async def _added_indexes(self, name: str) -> list[str]:
        """Return the ids of the file's indexes that this command has to complete.

        Only the application can complete one that needs its model, unless the table is a new copy.
        """
        wanted = [x.definition for x in complete_indexes(self._copied.get(name, Declarations()))]
        stored = await self._table(name).table.declarations() or Declarations()
        return [
            each.id
            for each in stored.indexes
            if not each.is_complete and each.definition in wanted
            if name in self._created or not each.needs_model
        ]


def without_rights(name: str) -> kvclient.PermissionDenied:
    """Return the error for a user who may not maintain the indexes of a table."""
    return kvclient.PermissionDenied(
        f"{name!r} is a table, and writing its records needs the rights to read and to write the "
        f"prefix '{name}:'"
    )
