"""A table as its stored declarations describe it, for tools that have no model, such as the CLI.

This is the only module of the package that such a tool uses, and it exists only for asyncio. A
tool maintains every declared index, and completes only those that it names.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple

from kvclient._api.tables.async_build import AsyncBuild, BuildWatch
from kvclient._api.tables.async_catalog import AsyncCatalog
from kvclient._api.tables.async_indexer import AsyncIndexer, Attempt
from kvclient._api.tables.async_query import AsyncQuery
from kvclient._api.tables.async_store import AsyncScannedKeys, AsyncTableStore
from kvclient._api.tables.async_writes import (
    BATCH_RECORDS as BATCH_RECORDS,
)
from kvclient._api.tables.async_writes import (
    AsyncRecordModification,
    Replacement,
    write_batch,
)
from kvclient._api.tables.declarations import Declarations as Declarations
from kvclient._api.tables.declarations import StoredIndex as StoredIndex
from kvclient._api.tables.definitions import Field, document_of
from kvclient._api.tables.entries import (
    EntryList,
    IndexEntry,
    RecordState,
    WriteId,
    entry_expiry,
    parse_entries,
)
from kvclient._api.tables.layout import Layout, id_bytes
from kvclient._api.tables.model_view import ModelView
from kvclient._api.tables.selection import Selection
from kvclient._api.tables.sort_keys import Kind, parsed
from kvclient._base.key_names import Entry
from kvclient._base.ttl import TTL, exact_expiry
from kvclient._calls import responses, validation
from kvclient._calls.formats import BYTES, decode_key
from kvclient._calls.update_loop import DELETE
from kvclient._routing.kinds import TOUCH
from kvclient._routing.operation import Operation
from kvclient._sessions.forgetful import FORGETFUL
from kvclient.errors import (
    ConditionFailed,
    CorruptData,
    DecodeError,
    IndexIncomplete,
    InvalidRequest,
    KVError,
    PartialFailure,
    PermissionDenied,
    Timeout,
    Unavailable,
)
from kvclient.results import BuildProgress, Row
from kvproto.formats.timestamps import ms_of_hlc
from kvproto.process.real_time import monotonic

_NAME = r"([\w.-]{1,64}):"
_KEY = re.compile(_NAME)
_DERIVED = re.compile(_NAME + r"_(index:[^:]+-[0-9a-f]{12}:|(entries|pending):[0-9a-f]{2}\Z)")
_NAME_BYTES = 4 * 64 + 1
_DECLARATIONS, _DECLARATIONS_KEY = b":_table", b"indexes"
_ABSENT = b"0"
"""The response to the touch of an absent key."""
_JSON_SCALAR = re.compile(r'true|false|-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d+)?|".*"', re.ASCII)


# ---- names and values ----


def table_name(key: bytes) -> str | None:
    """Return the name of the table that a key, or the prefix of some keys, would belong to."""
    if (end := key.find(b":", 0, _NAME_BYTES)) < 0:
        return None
    found = _KEY.fullmatch(key[: end + 1].decode(errors="replace"))
    return found[1] if found else None


def is_record(value: bytes | None) -> bool:
    """Return whether a value under a table's prefix is a record. Others are ordinary keys."""
    return document_of(value) is not None


def is_derived(collection: bytes, key: bytes, value: bytes | None) -> bool:
    """Return whether a key of a collection is computed from a table's records, as an entry is.

    A value of None stands for a tombstone.
    """
    if b":_" not in collection or not (
        found := _DERIVED.match(collection.decode(errors="replace"))
    ):
        return False
    if found[3] is None:
        return bool(parse_entries([(collection, key)]))
    return value is None or found[3] == "pending" or EntryList.decoded(value) is not None


def may_have_declarations(data: bytes) -> bool:
    """Return whether some bytes contain the name of a collection that holds declarations."""
    return _DECLARATIONS in data


def declared_table(collection: bytes, key: bytes = _DECLARATIONS_KEY) -> str | None:
    """Return the name of the table whose declarations would be under this key of a collection."""
    name = table_name(collection) if key == _DECLARATIONS_KEY else None
    return name if name and collection == name.encode() + _DECLARATIONS else None


def declarations_in(name: str, value: bytes | None) -> Declarations | None:
    """Return the declarations in a value, or None if it is another program's data.

    Raises:
        InvalidRequest: A later version has written the declarations.
    """
    if value is None or not value.startswith(b'{"format": '):
        return None
    try:
        return Declarations.decoded(value)
    except ValueError as error:
        raise InvalidRequest(f"cannot read the indexes of table {name!r}: {error}") from None


def complete_indexes(declarations: Declarations) -> list[StoredIndex]:
    """Return the indexes that can be queried."""
    return [each for each in declarations.indexes if each.is_complete]


def needs_model(index: StoredIndex) -> bool:
    """Return whether only the application can check that an index has its model's values."""
    return bool(getattr(index, "needs_model", False))


def is_shown(index: StoredIndex) -> bool:
    """Return whether the application has named an index. The others are companions of those."""
    return index.definition.name.isidentifier()


def names_of(indexes: Collection[StoredIndex]) -> list[str]:
    """Return the distinct names of those indexes that are shown."""
    return [*dict.fromkeys(each.definition.name for each in indexes if is_shown(each))]


def description(index: StoredIndex) -> dict[str, str | bool | None]:
    """Return what an operator needs to know about an index."""
    name, field, order = index.definition
    return {
        "index": name,
        "id": index.id,
        "field": field.path,
        "type": field.kind.name.lower(),
        "order": order and order.path,
        "order_type": order and order.kind.name.lower(),
        "complete": index.is_complete,
        "needs_model": needs_model(index),
    }


# ---- finding tables ----


async def all_tables(db: AsyncScannedKeys, prefix: bytes = b"") -> set[str]:
    """Scan the keyspace for the tables whose names have a prefix."""
    collections = db.collections(prefix=prefix).read_ahead()  # type: ignore[attr-defined]
    return {name async for each in collections if (name := declared_table(each))}


async def are_tables(db: AsyncScannedKeys, names: Sequence[str]) -> list[bool | KVError]:
    """Return for each name whether it has declarations, or else why that is unknown.

    This works for every user and in every outage in which a plain write of the name's keys does:
    - If too few replicas respond, one is enough.
    - A user who may not read learns it from a touch, which leaves the declarations as they are.
    - A user with no right for them, and declarations that disk damage has destroyed, give False.
    """
    connection = db._connection  # noqa: SLF001 -- its own tables
    found: dict[str, bool | KVError] = {}

    async def ask(names: Sequence[str], request: Callable[[bytes], Operation]) -> None:
        operations = [request(name.encode() + _DECLARATIONS) for name in names]
        await connection.finish_all_stored(operations, connection.timeout_s / 2, FORGETFUL)
        for name, each in zip(names, operations, strict=True):
            is_found = each.shown != _ABSENT if each.kind is TOUCH else each.value is not None
            found[name] = each.error or is_found

    def failed(*kinds: type[KVError]) -> list[str]:
        return [name for name, each in found.items() if isinstance(each, kinds)]

    key = _DECLARATIONS_KEY
    await ask(names, lambda x: validation.get(db.name, key, None, collection=x))
    if again := failed(Unavailable, Timeout):
        await ask(again, lambda x: validation.get(db.name, key, 1, collection=x))
    if again := failed(PermissionDenied):
        await ask(again, lambda x: validation.touch(db.name, key, None, ttl=math.inf, collection=x))
    found |= dict.fromkeys(failed(PermissionDenied, CorruptData), False)
    return [found[name] for name in names]


# ---- one table ----


class RecordWrite(NamedTuple):
    """A value to store under a key of a table, or None to delete the key."""

    key: bytes
    value: bytes | None
    ttl: TTL = None


class RecordVersion(NamedTuple):
    """A version of a key as a backup has it. An expiry of 0 means never."""

    key: bytes
    value: bytes
    version: int
    expires_ms: int


@dataclass(frozen=True, slots=True)
class Query:
    """A query whose value and bounds are given as text."""

    index: str
    value: str
    start: str | None = None
    end: str | None = None
    reverse: bool = False


class _Catalog(AsyncCatalog):
    """A catalog whose builds wait only for the rest of the time since an index was first seen."""

    def __init__(self, store: AsyncTableStore) -> None:
        super().__init__(store, [])
        self.seen_at: dict[str, float] = {}
        self.targets: Collection[str] = ()

    async def stored(self, until: float | None) -> Declarations | None:
        found = await super().stored(until)
        for each in found.ids if found else ():
            self.seen_at.setdefault(each, monotonic())
        return found


class StoredTable:
    """One table of a keyspace. Keys are given and returned with the table's prefix."""

    def __init__(self, db: AsyncScannedKeys, name: str) -> None:
        self.name, self._db, self._layout = name, db, Layout(name)
        self._store = AsyncTableStore(db, self._layout)
        self._catalog = _Catalog(self._store)
        self._indexer = AsyncIndexer(self._store, self._catalog, ModelView(BYTES, [], False))

    def _id(self, key: bytes) -> bytes:
        """Return the id in a key, or raise InvalidRequest."""
        try:
            return id_bytes(decode_key(key.removeprefix(self._layout.prefix)))
        except DecodeError:
            raise InvalidRequest("a record's id must be valid UTF-8") from None

    def _ids(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the keys that have valid ids, by their ids."""
        ids = {}
        for key in keys:
            with suppress(InvalidRequest):
                ids[self._id(key)] = key
        return ids

    # ---- declarations ----

    async def declarations(self) -> Declarations | None:
        """Return the stored declarations, or None if no process has used the table."""
        return await self._catalog.stored(None)

    async def declare(self, indexes: Sequence[StoredIndex], *, may_be_empty: bool = False) -> None:
        """Add those indexes of another table that this one lacks.

        They are incomplete, unless `may_be_empty` is set and the table has never been used.
        """
        old = await self.declarations()
        if old is not None and all(old.find(each.definition) for each in indexes):
            return
        self._catalog._refuse_eviction(Declarations(tuple(indexes)))  # noqa: SLF001
        is_empty = may_be_empty and old is None and not await self._catalog._has_records()  # noqa: SLF001

        def declared(old: Declarations | None) -> Declarations:
            definitions = [each.definition for each in indexes]
            return (old or Declarations()).adding(definitions, is_complete=is_empty and old is None)

        await self._catalog._modify(declared)  # noqa: SLF001
        await self.declarations()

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
            return get.error or (None if get.value is None else is_record(get.value))

        return [*map(result, keys, gets)]

    async def write(self, writes: Sequence[RecordWrite]) -> dict[bytes, KVError]:
        """Store and index values with distinct keys, and return the errors by key."""
        errors: dict[bytes, KVError] = {}
        declarations, valid = await self._catalog.current(None), []
        for key, value, ttl in writes:
            try:
                valid.append(Replacement(self._checked(declarations, key, value), value, ttl))
            except InvalidRequest as error:
                errors[key] = error
        failed = await write_batch(self._indexer, valid, None) if valid else {}
        return errors | {self._layout.record(x): error for x, error in failed.items()}

    def _checked(self, declarations: Declarations, key: bytes, value: bytes | None) -> bytes:
        """Return a record's id. Refuse the record as the latest version of the program would."""
        record_id = self._id(key)
        validation.value_bytes(value or b"")
        latest = {each.definition.name: each for each in complete_indexes(declarations)}.values()
        own = [each.definition for each in latest]
        self._layout.slots(latest, record_id, value, is_strict=True, own=own)
        return record_id

    async def write_if(
        self, write: RecordWrite, holds: Callable[[int, bytes | None], bool] | None = None
    ) -> int:
        """Write one key, and return its new version, or 0 if there was nothing to delete.

        Raises:
            ConditionFailed: `holds` has returned False for the key's version and value.
        """
        record_id = self._checked(await self._catalog.current(None), write.key, write.value)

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
        return await self._modification(self._id(key), lambda old: old, ttl).write_if_present(None)

    def _modification(
        self, record_id: bytes, change: Callable[[bytes | None], object], ttl: TTL
    ) -> AsyncRecordModification[bytes]:
        return AsyncRecordModification.of(
            self._indexer, BYTES, record_id, change, ttl=ttl, keep_ttl=False, always_writes=True
        )

    # ---- restores ----

    async def fill(
        self,
        records: Sequence[RecordVersion],
        write: Callable[[list[bytes]], Awaitable[Collection[bytes]]],
    ) -> dict[bytes, KVError]:
        """Index records while `write` stores those that are absent, and return the unfit by key.

        `write` gets the keys that have their entries, and returns those that it has stored. It does
        not learn their versions, so it cannot store their entry lists. Each such record is
        therefore written again, as in a build, and the entries that have bridged that time go.
        """
        unfit: dict[bytes, KVError] = {}
        attempts: dict[bytes, Attempt] = {}
        for key, value, _, expires_ms in records:
            try:
                ttl = exact_expiry(expires_ms)
                attempts[key] = Attempt(self._id(key), RecordState(), value, ttl, False)
            except InvalidRequest as error:
                unfit[key] = error
        await self._indexer.stage([*attempts.values()], None)
        errors = {key: each.error for key, each in attempts.items() if each.error is not None}
        if failures := [each for each in errors.values() if not isinstance(each, InvalidRequest)]:
            await self._indexer.withdraw([*attempts.values()], None)
            raise failures[0]
        stored = await write([key for key in attempts if key not in errors])
        unrepaired = await self.repair([*stored])
        bridged = [each for key, each in attempts.items() if key not in unrepaired]
        await self._require(self._store.deletes([x for each in bridged for x in each.plan.added]))
        return unfit | errors | unrepaired

    async def repair(self, keys: Sequence[bytes]) -> dict[bytes, KVError]:
        """Give some records the entries that they lack, and return the unfit ones by key."""
        build = AsyncBuild(self._indexer)
        rows = [Row(key, b"{}", 0) for key in keys]
        await build._index_records(rows)  # noqa: SLF001
        return {self._key_of(x): error for x, error in build._unfit.items()}  # noqa: SLF001

    def _key_of(self, record_id: str | bytes) -> bytes:
        return self._layout.record(record_id.encode() if isinstance(record_id, str) else record_id)

    async def index_versions(
        self, declarations: Declarations, records: Sequence[RecordVersion]
    ) -> dict[str, dict[bytes, KVError]]:
        """Store the entries and lists of versions that are known, in a table without writers.

        The records are neither read nor written. The same version always gets the same entries, so
        the call can be repeated. Returns the records that each index cannot hold, by its id.
        """
        unfit: dict[str, dict[bytes, KVError]] = {}
        store, puts = self._store, []
        for key, value, version, expires_ms in records:
            try:
                record_id = self._id(key)
                slots = self._layout.slots(declarations.indexes, record_id, value, is_strict=True)
            except InvalidRequest:
                for index_id, error in self._refusals(declarations, key, value).items():
                    unfit.setdefault(index_id, {})[key] = error
                if not self._ids([key]):
                    continue
                slots = self._layout.slots(declarations.indexes, record_id, value)
            write = WriteId(version - 1, ms_of_hlc(version), entry_expiry(expires_ms), bytes(8))
            for entry in (IndexEntry(slot, write) for own in slots.values() for slot in own):
                name = Entry(entry.slot.collection, entry.key)
                puts.append(store.put(name, b"", write.expires_ms))
            writes = {index: [write] * len(own) for index, own in slots.items()}
            listed = EntryList(version, expires_ms, writes).encoded()
            puts.append(store.put(self._layout.entry_list(record_id), listed, write.expires_ms))
        await self._require(puts)
        return unfit

    def _refusals(self, declarations: Declarations, key: bytes, value: bytes) -> dict[str, KVError]:
        refusals: dict[str, KVError] = {}
        for index in declarations.indexes:
            try:
                self._layout.slots([index], self._id(key), value, is_strict=True)
            except InvalidRequest as error:
                refusals[index.id] = error
        return refusals

    async def _require(self, writes: Sequence[Operation]) -> None:
        await self._store.run(writes, None)
        for each in writes:
            responses.require_answer(each)

    # ---- builds ----

    async def build(
        self, ids: Collection[str], watch: BuildWatch | None = None
    ) -> tuple[BuildProgress, dict[bytes, KVError]]:
        """Repair all indexes, and complete those with these ids, unless some records are unfit.

        Returns the totals, and the unfit records by key.
        """
        self._catalog.targets = ids
        try:
            return await AsyncBuild(self._indexer, watch).build(None), {}
        except PartialFailure as failure:
            unfit = {self._key_of(x): error for x, error in failure.errors.items()}
            return BuildProgress(0, 0, 0, ""), unfit

    # ---- queries ----

    async def find(self, query: Query) -> AsyncIterator[tuple[str, bytes]]:
        """Yield the ids and the stored values of the records that match a query.

        Raises:
            InvalidRequest: The table has no such index, or a text is no value of its field.
            IndexIncomplete: The index has not been built.
        """
        definition = (await self._queried(query.index)).definition
        field, order = definition.field, definition.order or Field.untyped("id")
        start, end = (x if x is None else _value(order, x) for x in (query.start, query.end))
        try:
            value = _value(field, query.value)
            selection = Selection.of(definition, value, start, end, reverse=query.reverse)
            async for each in AsyncQuery(self._indexer, BYTES, selection, None):
                yield each
        except TypeError as error:
            raise InvalidRequest(str(error)) from None

    async def other_spelling(self, query: Query) -> str | None:
        """Return the value's spelling as text, if it was read as no text and records have that."""
        field = (await self._queried(query.index)).definition.field
        if field.kind is not Kind.JSON or isinstance(_value(field, query.value), str):
            return None
        spelling = json.dumps(query.value)
        found = await anext(self.find(Query(query.index, spelling)), None)
        return spelling if found else None

    async def _queried(self, name: str) -> StoredIndex:
        """Return the latest complete index of a name."""
        indexes = (await self._catalog.current(None)).indexes
        if name not in (names := names_of(indexes)):
            known = ", ".join(names) or "none"
            raise InvalidRequest(f"table {self.name!r} has no index {name!r}; it has {known}")
        named = [each for each in indexes if each.definition.name == name and each.is_complete]
        if not named:
            raise IndexIncomplete(f"the index {name!r} of table {self.name!r} is incomplete")
        return named[-1]


def _value(field: Field, text: str) -> object:
    """Read a text as a value of a field. For an untyped field, it is JSON if it can be."""
    try:
        if field.kind is not Kind.JSON:
            return parsed(field.kind, text)
        return json.loads(text, parse_float=Decimal) if _JSON_SCALAR.fullmatch(text) else text
    except ValueError:
        raise InvalidRequest(f"the field {field.path!r} holds {field.kind}, not {text!r}") from None
