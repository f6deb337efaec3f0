"""Compares index entries with the records that they nominate, for a query or a build."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from kvclient._api.tables.async_store import AsyncTableStore
from kvclient._api.tables.declarations import StoredIndex
from kvclient._api.tables.definitions import document_of
from kvclient._api.tables.entries import EntryList, IndexEntry, RecordState, Slots, removable
from kvclient._api.tables.layout import Slot
from kvclient.errors import InvalidRequest, KVError


class Nominee(NamedTuple):
    """A record, and its slots in the indexes that are checked."""

    value: bytes | None
    timestamp: int
    by_index: Slots
    slots: set[Slot]


class AsyncNominees:
    """The records of some entries.

    Attributes:
        records: The records by their ids, once they have been read.
    """

    def __init__(
        self, store: AsyncTableStore, entries: Sequence[IndexEntry], indexes: Sequence[StoredIndex]
    ) -> None:
        self._store, self._indexes = store, indexes
        self._entries: dict[bytes, list[IndexEntry]] = defaultdict(list)
        for entry in entries:
            self._entries[entry.slot.record_id].append(entry)
        self._counts = Counter(entry.slot for entry in entries)
        self.records: dict[bytes, Nominee] = {}

    async def read(self, until: float | None) -> None:
        """Read the records with plain gets, or raise KVError."""
        values = await self._store.values([*self._entries], until)
        for record_id, (value, timestamp) in zip(self._entries, values, strict=True):
            self._note(record_id, value, timestamp)

    def _note(self, record_id: bytes, value: bytes | None, timestamp: int) -> None:
        slots = self._store.layout.slots(self._indexes, record_id, document_of(value))
        every = {slot for own in slots.values() for slot in own}
        self.records[record_id] = Nominee(value, timestamp, slots, every)

    def due(self) -> list[bytes]:
        """Return the ids of the absent records whose entries show that they were due to expire."""
        now_ms = self._store.connection.wall_ms()
        return [
            record_id
            for record_id, entries in self._entries.items()
            if self.records[record_id].value is None
            and all(each.write.was_due(now_ms) for each in entries)
        ]

    async def expired(self, ids: Sequence[bytes], until: float | None) -> list[IndexEntry]:
        """Return those entries of due records whose lists show that they have expired."""
        found: list[IndexEntry] = []
        now_ms = self._store.connection.wall_ms()
        for record_id, stored in zip(ids, await self._store.lists(ids, until), strict=True):
            if isinstance(stored, EntryList) and stored.has_expired(now_ms):
                listed = RecordState(entry_list=stored).committed
                found += [each for each in self._entries[record_id] if each.write in listed]
        return found

    def doubtful(self) -> list[bytes]:
        """Return the ids of the other records that seem to have a stale entry, or two for a slot.

        The most recently written come first, because only their writes can still fail.
        """
        due = {*self.due()}
        ids = [
            record_id
            for record_id, entries in self._entries.items()
            if record_id not in due and any(map(self._seems_stale, entries))
        ]
        return sorted(ids, key=lambda each: self.records[each].timestamp, reverse=True)

    def _seems_stale(self, entry: IndexEntry) -> bool:
        slots = self.records[entry.slot.record_id].slots
        return self._counts[entry.slot] > 1 or entry.slot not in slots

    async def confirm(
        self, ids: Sequence[bytes], until: float | None
    ) -> tuple[list[IndexEntry], list[KVError]]:
        """Read records again, linearizably. Return the entries to remove, and the errors."""
        stale: list[IndexEntry] = []
        errors: list[KVError] = []
        now_ms = self._store.connection.wall_ms()
        for record_id, state in zip(ids, await self._store.latest(ids, until), strict=True):
            if not isinstance(state, KVError):
                self._note(record_id, state.value, state.version)
                slots = self.records[record_id].by_index
                stale += removable(self._entries[record_id], state, slots, now_ms)
            elif not isinstance(state, InvalidRequest):  # The key may hold a counter, for example.
                errors.append(state)
        return stale, errors
