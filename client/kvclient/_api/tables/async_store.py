"""Sends the requests for a table's records, entries and entry lists, in batches."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from typing import NamedTuple, TypeVar

from kvclient._api.async_collection import AsyncCollection
from kvclient._api.async_keys import AsyncKeys
from kvclient._api.tables.declarations import StoredIndex
from kvclient._api.tables.entries import EntryList, IndexEntry, RecordState, removable
from kvclient._api.tables.layout import Layout, Slot
from kvclient._base.key_names import Entry
from kvclient._base.ttl import exact_expiry
from kvclient._calls import conditions, responses, validation
from kvclient._calls.async_connection_base import LEAST_S
from kvclient._calls.async_scan_iterators import AsyncListing
from kvclient._routing.operation import Operation
from kvclient._sessions.forgetful import FORGETFUL
from kvclient.errors import InvalidRequest, KVError, WrongType
from kvclient.results import Row
from kvproto.process.real_time import monotonic

T = TypeVar("T")

_OPTIONAL_S = 1.0
"""The longest that a call on one record, or a query, waits for a cleanup."""
_OPTIONAL_OPERATIONS = 1_000
"""A cleanup gets that time once more for each this many of its operations."""


def left_s(until: float | None) -> float | None:
    """Return the timeout for a deadline. None gives each operation the client's timeout."""
    return None if until is None else max(LEAST_S, until - monotonic())


def checked(result: T | KVError) -> T:
    """Return one key's result of a batch, or raise its error."""
    if isinstance(result, KVError):
        raise copy(result)
    return result


class Checked(NamedTuple):
    """A record to which an entry has led, and its slots in the indexes that were checked."""

    value: bytes | None
    slots: set[Slot]


class AsyncScannedKeys(AsyncKeys):
    """What a table needs of its keyspace, beyond the calls on single keys."""

    collection: Callable[..., AsyncCollection]
    keys: Callable[..., AsyncListing[bytes]]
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

    async def try_to_run(self, operations: Sequence[Operation], until: float | None) -> int:
        """Run writes that only save later work, and return how many have succeeded."""
        soon = monotonic() + _OPTIONAL_S * (1 + len(operations) / _OPTIONAL_OPERATIONS)
        with suppress(KVError):
            await self.run(operations, min(until or soon, soon))
            return sum(each.error is None for each in operations)
        return 0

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

    async def values(self, ids: Sequence[bytes], until: float | None) -> list[bytes | None]:
        """Read records with plain gets, or raise KVError. A typed key counts as absent."""
        gets = [*map(self._get_record, ids)]
        await self.run(gets, until)
        await self.connection.fill(gets, None)
        return [None if isinstance(x.error, WrongType) else responses.value_of(x) for x in gets]

    async def check(
        self, entries: Sequence[IndexEntry], indexes: Sequence[StoredIndex], until: float | None
    ) -> tuple[dict[bytes, Checked], list[IndexEntry]]:
        """Return the records of entries by their ids, and the entries that may be removed."""
        by_record: dict[bytes, list[IndexEntry]] = defaultdict(list)
        for entry in entries:
            by_record[entry.slot.record_id].append(entry)

        def located(record_id: bytes, value: bytes | None) -> Checked:
            slots = self.layout.slots(indexes, record_id, value)
            return Checked(value, {slot for own in slots.values() for slot in own})

        values = await self.values([*by_record], until)
        records = {x: located(x, value) for x, value in zip(by_record, values, strict=True)}
        counts = Counter(entry.slot for entry in entries)
        doubtful = [
            record_id
            for record_id, own in by_record.items()
            if any(counts[x.slot] > 1 or x.slot not in records[record_id].slots for x in own)
        ]
        stale: list[IndexEntry] = []
        now_ms = self.connection.wall_ms() if doubtful else 0
        for record_id, result in zip(doubtful, await self.latest(doubtful, until), strict=True):
            if isinstance(result, InvalidRequest):
                continue  # The key holds a counter, for example, which no table has written.
            state = checked(result)
            records[record_id] = located(record_id, state.value)
            slots = self.layout.slots(indexes, record_id, state.value)
            stale += removable(by_record[record_id], state, slots, now_ms)
        return records, stale

    def deletes(self, entries: Sequence[IndexEntry]) -> list[Operation]:
        """Build the deletes of entries."""
        return [self.delete(Entry(each.slot.collection, each.key)) for each in entries]
