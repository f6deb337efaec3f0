"""Sends the requests for a table's records, entries, entry lists and intents, in batches."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from copy import copy
from typing import TypeVar

from kvclient._api.async_collection import AsyncCollection
from kvclient._api.async_keys import AsyncKeys
from kvclient._api.tables.definitions import is_record
from kvclient._api.tables.entries import EntryList, IndexEntry, RecordState, parse_entries
from kvclient._api.tables.intents import Intent, intent_prefix, parse_intents
from kvclient._api.tables.layout import Layout, Slot
from kvclient._base.key_names import Entry
from kvclient._base.ttl import exact_expiry
from kvclient._calls import conditions, responses, validation
from kvclient._calls.async_connection_base import LEAST_S
from kvclient._calls.async_scan_iterators import AsyncListing
from kvclient._routing.operation import Operation
from kvclient._sessions.forgetful import FORGETFUL
from kvclient.errors import KVError, MultipleValues, WrongType
from kvclient.results import Row
from kvproto import kv_pb2 as pb
from kvproto.process.real_time import monotonic

T = TypeVar("T")

_OPTIONAL_S = 1.0
"""The longest that a call on one record, or a query, waits for a cleanup."""
_OPTIONAL_OPERATIONS = 1_000
"""A cleanup gets that time once more for each this many of its operations."""
_RANGES_AT_ONCE = 32


def left_s(until: float | None) -> float | None:
    """Return the timeout for a deadline. None gives each operation the client's timeout."""
    return None if until is None else max(LEAST_S, until - monotonic())


def checked(result: T | KVError) -> T:
    """Return one key's result of a batch, or raise its error."""
    if isinstance(result, KVError):
        raise copy(result)
    return result


def soon(until: float | None, operations: int = 0) -> float:
    """Return the deadline for work that a call can do without."""
    limit = monotonic() + _OPTIONAL_S * (1 + operations / _OPTIONAL_OPERATIONS)
    return min(until or limit, limit)


def require_success(writes: Iterable[Operation]) -> None:
    """Raise the first error of some finished writes."""
    for each in writes:
        responses.require_answer(each)


def is_no_record(error: KVError) -> bool:
    """Return whether a scan's error is for a key that merely shares the table's prefix."""
    is_other = isinstance(error, MultipleValues) and not any(map(is_record, error.values))
    return is_other or isinstance(error, WrongType)


class AsyncScannedKeys(AsyncKeys):
    """What a table needs of its keyspace, beyond the calls on single keys."""

    collection: Callable[..., AsyncCollection]
    items: Callable[..., AsyncListing[tuple[bytes, bytes]]]
    collection_rows: Callable[..., AsyncListing[tuple[bytes, Row]]]


class AsyncTableStore:
    """The stored data of one table. Every `until` is a deadline for `left_s`."""

    def __init__(self, db: AsyncScannedKeys, layout: Layout) -> None:
        self.db, self.layout = db, layout
        self.connection, self._session = db._connection, db._session  # noqa: SLF001 -- its own table

    async def run(self, operations: Sequence[Operation], until: float | None) -> None:
        """Run operations at once, either plain or conditional. Each gets its result or error."""
        if not operations:
            return
        session = self._session if operations[0].kind.is_conditional else FORGETFUL
        if len(operations) == 1:
            await self.connection.finish(operations[0], left_s(until), session, as_stored=True)
        else:
            await self.connection.finish_all_stored(operations, left_s(until), session)

    async def try_to_run(self, operations: Sequence[Operation], until: float | None) -> None:
        """Run writes that only save later work. Each that may have failed gets an error."""
        try:
            await self.run(operations, soon(until, len(operations)))
        except KVError as error:
            for each in operations:
                each.error = error

    def get(self, name: Entry) -> Operation:
        """Build the get of a key in one of the table's collections."""
        return validation.get(self.db.name, name.key, None, collection=name.collection)

    def put(self, name: Entry, value: bytes, expires_ms: int) -> Operation:
        """Build the put of such a key. An expiry of 0 means never."""
        ttl, collection = exact_expiry(expires_ms), name.collection
        return validation.put(self.db.name, name.key, value, None, ttl=ttl, collection=collection)

    def delete(self, name: Entry) -> Operation:
        """Build the delete of such a key."""
        return validation.delete(self.db.name, name.key, None, collection=name.collection)

    def _get_record(self, record_id: bytes) -> Operation:
        return validation.get(self.db.name, self.layout.record(record_id), None)

    async def read(self, ids: Sequence[bytes], until: float | None) -> list[RecordState | KVError]:
        """Read records and their lists with plain gets, or else as `latest` does.

        A get is faster, but does not report the expiry, so that must come from the record's list.
        """
        records = [*map(self._get_record, ids)]
        lists = [self.get(self.layout.entry_list(each)) for each in ids]
        await self.run([*records, *lists], until)
        states: dict[bytes, RecordState | KVError] = {}
        for record_id, record, stored in zip(ids, records, lists, strict=True):
            found = EntryList.decoded(stored.value)
            if error := record.error or stored.error:
                states[record_id] = error
            elif record.value is None:
                states[record_id] = RecordState(is_confirmed=False)
            elif found and found.version == record.timestamp:
                states[record_id] = RecordState(
                    record.value, found.version, found.expires_ms, found, is_confirmed=False
                )
        unknown = [each for each in ids if each not in states]
        states.update(zip(unknown, await self.latest(unknown, until), strict=True))
        return [states[each] for each in ids]

    async def lists(
        self, ids: Sequence[bytes], until: float | None
    ) -> list[EntryList | KVError | None]:
        """Read the entry lists of records."""
        gets = [self.get(self.layout.entry_list(each)) for each in ids]
        await self.run(gets, until)
        return [each.error or EntryList.decoded(each.value) for each in gets]

    async def latest(
        self, ids: Sequence[bytes], until: float | None
    ) -> list[RecordState | KVError]:
        """Read the lists of records, and only then the records, with linearizable reads."""
        lists = await self.lists(ids, until)
        reads = [conditions.read(self.db.name, self.layout.record(each)) for each in ids]
        await self.run(reads, until)
        states: list[RecordState | KVError] = []
        for read, entry_list in zip(reads, lists, strict=True):
            try:
                value, version, expires_ms = conditions.latest_of(read) or (None, 0, 0)
                states.append(RecordState(value, version, expires_ms, checked(entry_list)))
            except KVError as error:
                states.append(error)
        return states

    async def values(
        self, ids: Sequence[bytes], until: float | None
    ) -> list[tuple[bytes | None, int]]:
        """Read records and their timestamps with plain gets. A typed key counts as absent."""
        gets = [*map(self._get_record, ids)]
        await self.run(gets, until)
        await self.connection.fill(gets, None)
        return [
            (
                None if isinstance(each.error, WrongType) else responses.value_of(each),
                each.timestamp,
            )
            for each in gets
        ]

    async def entries_in(
        self, slots: Iterable[Slot], until: float | None
    ) -> dict[bytes, list[IndexEntry]]:
        """Return the entries in some slots by the ids of their records, or raise KVError."""
        found: dict[bytes, list[IndexEntry]] = {}
        rows = await self._ranges([*dict.fromkeys(slots)], pb.LIST_KEYS, until)
        for entry in parse_entries((collection, row.key) for collection, row in rows):
            found.setdefault(entry.slot.record_id, []).append(entry)
        return found

    async def intents(self, ids: Sequence[bytes], until: float | None) -> list[Intent]:
        """Return the intents of some records, or raise KVError."""
        ranges = [(self.layout.intents(each), intent_prefix(each)) for each in ids]
        rows = await self._ranges(ranges, pb.LIST_ITEMS, until)
        return parse_intents((row.key, row.value) for _, row in rows)

    def intent_name(self, intent: Intent) -> Entry:
        """Return the name under which an intent is stored."""
        return Entry(self.layout.intents(intent.record_id), intent.key)

    async def _ranges(
        self,
        ranges: Sequence[tuple[bytes, bytes]],
        what: pb.ListWhat.ValueType,
        until: float | None,
    ) -> list[tuple[bytes, pb.ListEntry]]:
        """Return the rows of short ranges, each given as a collection and a prefix."""
        rows: list[tuple[bytes, pb.ListEntry]] = []
        for at in range(0, len(ranges), _RANGES_AT_ONCE):
            requests = [
                validation.listing(self.db.name, what, None, collection=collection, prefix=prefix)
                for collection, prefix in ranges[at : at + _RANGES_AT_ONCE]
            ]
            found = await self.connection.whole_ranges(requests, left_s(until))
            rows += [
                (x.collection, row) for x, own in zip(requests, found, strict=True) for row in own
            ]
        return rows

    def deletes(self, entries: Sequence[IndexEntry]) -> list[Operation]:
        """Build the deletes of entries."""
        return [self.delete(Entry(each.slot.collection, each.key)) for each in entries]
