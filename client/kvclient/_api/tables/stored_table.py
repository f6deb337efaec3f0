"""A table as its stored declarations describe it, for tools that have no model, such as the CLI.

This is the only module of the package that such a tool uses, and it exists only for asyncio. A
tool maintains every declared index, and completes only those that it names.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple

from kvclient._api.tables.async_build import AsyncBuild, BuildWatch
from kvclient._api.tables.async_indexer import AsyncIndexer
from kvclient._api.tables.async_query import AsyncQuery
from kvclient._api.tables.async_store import AsyncScannedKeys, AsyncTableStore, require_success
from kvclient._api.tables.async_writes import (
    BATCH_RECORDS as BATCH_RECORDS,
)
from kvclient._api.tables.async_writes import (
    AsyncRecordModification,
    Replacement,
    write_batch,
)
from kvclient._api.tables.attempts import Attempt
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
from kvclient._api.tables.intents import parse_intents
from kvclient._api.tables.layout import Layout, id_bytes
from kvclient._api.tables.model_view import ModelView
from kvclient._api.tables.own_indexes import OwnIndex
from kvclient._api.tables.selection import Selection
from kvclient._api.tables.sort_keys import Kind, parsed
from kvclient._base.key_names import Entry
from kvclient._base.ttl import TTL, exact_expiry
from kvclient._calls import validation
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
    if value is None:
        return True
    return bool(
        EntryList.decoded(value) if found[3] == "entries" else parse_intents([(key, value)])
    )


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


def names_of(indexes: Collection[StoredIndex]) -> list[str]:
    """Return the distinct names of some indexes, without those of companions."""
    return [*dict.fromkeys(each.definition.name for each in indexes if not each.is_companion)]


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
        "needs_model": index.needs_model,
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


class _Announcement(NamedTuple):
    """The name of the build of each index by its id, and the wait for the writers to know them."""

    builds: dict[str, str]
    wait: asyncio.Future[None]


class _Build(AsyncBuild):
    """A build that completes the given indexes, and may have been announced earlier."""

    def __init__(
        self,
        indexer: AsyncIndexer,
        ids: Collection[str] = (),
        watch: BuildWatch | None = None,
        announced: _Announcement | None = None,
    ) -> None:
        super().__init__(indexer, watch)
        self._ids, self._announced = ids, announced

    def _is_target(self, index: StoredIndex) -> bool:
        return index.is_complete or index.id in self._ids

    async def _begin(self, builds: dict[str, str]) -> dict[str, str]:
        if self._announced is None or self._announced.builds != builds:
            return await super()._begin(builds)
        await self._announced.wait
        return builds

    async def repair(self, keys: Sequence[bytes]) -> dict[str | bytes, KVError]:
        """Index only these records, and return the unfit ones by id."""
        self._targets = [each.id for each in complete_indexes(await self._catalog.current(None))]
        await self._index_records([Row(key, b"{}", 0) for key in keys])  # It reads the values.
        return self._unfit


class StoredTable:
    """One table of a keyspace. Keys are given and returned with the table's prefix."""

    def __init__(self, db: AsyncScannedKeys, name: str) -> None:
        self.name, self._db, self._layout = name, db, Layout(name)
        self._store = AsyncTableStore(db, self._layout)
        self._indexer = AsyncIndexer(self._store, ModelView(BYTES, []))
        self._catalog = self._indexer.catalog
        self._announced: _Announcement | None = None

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
            return (old or Declarations()).adding(
                [each.definition for each in indexes],
                is_complete=is_empty and old is None,
                needing_model=[each.definition for each in indexes if each.needs_model],
            )

        await self._catalog._modify(declared)  # noqa: SLF001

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
        check, valid = await self._checker(), []
        for key, value, ttl in writes:
            try:
                valid.append(Replacement(check(key, value), value, ttl))
            except InvalidRequest as error:
                errors[key] = error
        failed = await write_batch(self._indexer, valid, None) if valid else {}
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
            record_id = self._id(key)
            validation.value_bytes(value or b"")
            if (document := document_of(value)) is not None:
                for error in indexer.refusals(latest, record_id, document).values():
                    raise error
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
        indexer, store = self._indexer, self._store
        await indexer.stage([*attempts.values()], None)
        errors = {key: each.error for key, each in attempts.items() if each.error is not None}
        if failures := [each for each in errors.values() if not isinstance(each, InvalidRequest)]:
            await indexer.cleanup.withdraw([*attempts.values()], None)
            raise failures[0]
        stored = await write([key for key in attempts if key not in errors])
        for key in stored:
            attempts[key].version = 1  # It is committed, in a version that is unknown.
        await indexer.confirm([attempts[key] for key in stored], None)
        unrepaired = await self.repair([*stored])
        done = [each for key, each in attempts.items() if key not in unrepaired]
        await self._require(store.deletes([x for each in done for x in each.plan.added]))
        await self._require([store.delete(store.intent_name(x)) for y in done for x in y.intents])
        return unfit | errors | unrepaired

    async def repair(self, keys: Sequence[bytes]) -> dict[bytes, KVError]:
        """Give some records the entries that they lack, and return the unfit ones by key."""
        unfit = await _Build(self._indexer).repair(keys)
        return {self._key_of(record_id): error for record_id, error in unfit.items()}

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
        store, puts, indexes = self._store, [], declarations.indexes
        for key, value, version, expires_ms in records:
            try:
                record_id, document = self._id(key), document_of(value)
            except InvalidRequest as error:
                for index in indexes:
                    unfit.setdefault(index.id, {})[key] = error
                continue
            for index, refusal in self._indexer.refusals(indexes, record_id, document).items():
                unfit.setdefault(index.id, {})[key] = refusal
            slots = self._layout.slots(indexes, record_id, document)
            write = WriteId(version - 1, ms_of_hlc(version), entry_expiry(expires_ms), bytes(8))
            for entry in (IndexEntry(slot, write) for own in slots.values() for slot in own):
                name = Entry(entry.slot.collection, entry.key)
                puts.append(store.put(name, b"", write.expires_ms))
            writes = {index: [write] * len(own) for index, own in slots.items()}
            listed = EntryList(version, expires_ms, writes).encoded()
            puts.append(store.put(self._layout.entry_list(record_id), listed, write.expires_ms))
        await self._require(puts)
        return unfit

    async def _require(self, writes: Sequence[Operation]) -> None:
        await self._store.run(writes, None)
        require_success(writes)

    # ---- builds ----

    async def announce_build(self, ids: Collection[str]) -> None:
        """Begin the wait for the writers that a later `build` of these indexes would begin with."""
        if ids:
            name = os.urandom(8).hex()
            indexes = (await self._catalog.change(lambda old: old.building(ids, name))).indexes
            builds = {x.id: x.build for x in indexes if x.id in ids and not x.is_complete}
            wait = asyncio.ensure_future(self._catalog.wait_for_others())
            self._announced = _Announcement(builds, wait)

    async def build(
        self, ids: Collection[str], watch: BuildWatch | None = None
    ) -> tuple[BuildProgress, dict[bytes, KVError]]:
        """Repair all indexes, and complete those with these ids, unless some records are unfit.

        Returns the totals, and the unfit records by key.
        """
        try:
            return await _Build(self._indexer, ids, watch, self._announced).build(None), {}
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
            selection = Selection.of(
                OwnIndex.of(definition), value, start, end, reverse=query.reverse
            )
            async for each in AsyncQuery[bytes](self._indexer, selection, None):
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
