"""Compares index entries with the records that they nominate, for a query or a build."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from kvclient._api.tables.async_store import AsyncTableStore
from kvclient._api.tables.declarations import StoredIndex
from kvclient._api.tables.definitions import document_of
from kvclient._api.tables.entries import IndexEntry, Slots, removable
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

    def doubtful(self) -> list[bytes]:
        """Return the ids of the records that seem to have a stale entry, or two for one slot.

        The most recently written come first, because only their writes can still fail. The entries
        of a record that has expired are about to follow it, and are left alone.
        """
        now_ms, ids = self._store.connection.wall_ms(), []
        for record_id, entries in self._entries.items():
            record = self.records[record_id]
            if record.value is None and all(each.write.was_due(now_ms) for each in entries):
                continue
            if any(self._counts[x.slot] > 1 or x.slot not in record.slots for x in entries):
                ids.append(record_id)
        return sorted(ids, key=lambda each: self.records[each].timestamp, reverse=True)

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
