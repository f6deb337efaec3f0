"""Writes the records of a table, and changes its declarations."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

from kvclient._api.tables.async_build import AsyncBuild, BuildWatch
from kvclient._api.tables.async_indexer import AsyncIndexer
from kvclient._api.tables.async_store import AsyncScannedKeys, AsyncTableStore
from kvclient._api.tables.async_writes import AsyncRecordModification, Replacement, write_batch
from kvclient._api.tables.declarations import Declarations, StoredIndex
from kvclient._api.tables.definitions import document_of
from kvclient._api.tables.layout import Layout, id_bytes
from kvclient._api.tables.model_view import ModelView
from kvclient._api.tables.own_indexes import OwnIndex
from kvclient._api.tables.tools.descriptions import complete_indexes
from kvclient._api.tables.tools.recognition import is_indexable
from kvclient._base.ttl import TTL
from kvclient._calls import validation
from kvclient._calls.formats import BYTES, decode_key
from kvclient._calls.update_loop import DELETE
from kvclient._routing.operation import Operation
from kvclient.errors import ConditionFailed, CorruptData, DecodeError, InvalidRequest, KVError


class RecordWrite(NamedTuple):
    """A value to store under a key of a table, or None to delete the key."""

    key: bytes
    value: bytes | None
    ttl: TTL = None


class StoredTable:
    """One table of a keyspace. Keys are given and returned with the table's prefix."""

    def __init__(self, db: AsyncScannedKeys, name: str) -> None:
        self.name, self._db, self._layout = name, db, Layout(name)
        self._store = AsyncTableStore(db, self._layout)
        self.indexer = AsyncIndexer(self._store, ModelView(BYTES, []))
        self._catalog = self.indexer.catalog
        self.has_values: dict[str, bool] = {}
        """For the path of each indexed field, whether a record that was written has had it."""

    def record_id(self, key: bytes) -> bytes:
        """Return the id in a key, or raise InvalidRequest."""
        try:
            return id_bytes(decode_key(key.removeprefix(self._layout.prefix)))
        except DecodeError:
            raise InvalidRequest("a record's id must be valid UTF-8") from None

    def key_of(self, record_id: str | bytes) -> bytes:
        """Return the key of a record."""
        return self._layout.record(record_id.encode() if isinstance(record_id, str) else record_id)

    def _ids(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the keys that have valid ids, by their ids."""
        ids = {}
        for key in keys:
            with suppress(InvalidRequest):
                ids[self.record_id(key)] = key
        return ids

    # ---- declarations ----

    async def declarations(self) -> Declarations | None:
        """Return the stored declarations, or None if no process has used the table."""
        return await self._catalog.stored(None)

    async def declare(self, indexes: Sequence[StoredIndex], *, may_be_empty: bool = False) -> None:
        """Add those indexes of another table that this one lacks.

        They are incomplete, unless `may_be_empty` is set and the table has never been used.
        """
        await self._catalog.adopt(indexes, may_be_empty=may_be_empty)

    async def mark(self, ids: Collection[str], *, is_complete: bool) -> None:
        """Allow or forbid the queries of some indexes."""
        if ids:
            await self._catalog.change(lambda old: old.marking(ids, is_complete=is_complete))

    # ---- writes ----

    async def holds_records(self, keys: Sequence[bytes]) -> list[bool | KVError | None]:
        """Return for each key whether it holds a record, None if it is absent, or the error."""
        gets = [validation.get(self._db.name, key, None) for key in keys]
        await self._store.run(gets, None)
        valid = {*self._ids(keys).values()}

        def result(key: bytes, get: Operation) -> bool | KVError | None:
            if key not in valid or isinstance(get.error, InvalidRequest | CorruptData):
                return False
            return get.error or (None if get.value is None else is_indexable(get.value))

        return [*map(result, keys, gets)]

    async def write(self, writes: Sequence[RecordWrite]) -> dict[bytes, KVError]:
        """Store and index values with distinct keys, and return the errors by key."""
        errors: dict[bytes, KVError] = {}
        check, valid = await self._checker(), []
        for key, value, ttl in writes:
            try:
                valid.append(Replacement(check(key, value), value, ttl))
            except InvalidRequest as error:
                errors[key] = error
        failed = await write_batch(self.indexer, valid, None) if valid else {}
        return errors | {self._layout.record(x): error for x, error in failed.items()}

    async def _checker(self) -> Callable[[bytes, bytes | None], bytes]:
        """Return a function that gives the id of a key, or raises InvalidRequest for its value.

        It checks the types as the latest version of the application would.
        """
        complete = complete_indexes(await self._catalog.current(None))
        latest = [*{x.definition.name: x for x in complete if not x.is_companion}.values()]
        model = ModelView(BYTES, [OwnIndex.of(each.definition) for each in latest])
        indexer = AsyncIndexer(self._store, model)

        def check(key: bytes, value: bytes | None) -> bytes:
            record_id = self.record_id(key)
            validation.value_bytes(value or b"")
            if (document := document_of(value)) is not None:
                for error in indexer.refusals(latest, record_id, document).values():
                    raise error
                for field in (each.definition.field for each in latest):
                    if not self.has_values.get(field.path):
                        self.has_values[field.path] = bool(field.members(document))
            return record_id

        return check

    async def write_if(
        self, write: RecordWrite, holds: Callable[[int, bytes | None], bool] | None = None
    ) -> int:
        """Write one key, and return its new version, or 0 if there was nothing to delete.

        Raises:
            ConditionFailed: `holds` has returned False for the key's version and value.
        """
        record_id = (await self._checker())(write.key, write.value)

        def change(old: bytes | None) -> object:
            version = modification.state.version
            if holds is not None and not holds(version, old):
                why = f"the key has version {version}" if version else "the key does not exist"
                raise ConditionFailed(f"condition failed: {why}", version=version, value=old)
            return DELETE if write.value is None else write.value

        modification = self._modification(record_id, change, write.ttl)
        await modification.write(None)
        is_written = write.value is not None or modification.state.value is not None
        return modification.attempt.version if is_written else 0

    async def touch(self, key: bytes, ttl: TTL) -> bool:
        """Give a record and its entries a new TTL, and return whether the record exists."""
        return await self._modification(self.record_id(key), lambda old: old, ttl).write_if_present(
            None
        )

    def _modification(
        self, record_id: bytes, change: Callable[[bytes | None], object], ttl: TTL
    ) -> AsyncRecordModification[bytes]:
        return AsyncRecordModification.of(
            self.indexer, BYTES, record_id, change, ttl=ttl, keep_ttl=False, always_writes=True
        )

    # ---- builds ----

    def new_build(self, ids: Collection[str], watch: BuildWatch | None = None) -> AsyncBuild:
        """Return a build that repairs all indexes, and completes those with these ids."""
        return AsyncBuild(self.indexer, watch, ids=ids)
