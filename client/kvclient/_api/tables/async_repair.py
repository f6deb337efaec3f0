"""Indexes records that lack entries, for a build or a restore.

It writes each such record again, so it follows the same rules as any other writer.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from kvclient._api.tables.async_indexer import AsyncIndexer
from kvclient._api.tables.async_store import checked
from kvclient._api.tables.async_writes import attempt_batch
from kvclient._api.tables.attempts import Attempt
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.definitions import document_of
from kvclient._api.tables.entries import IndexEntry, RecordState
from kvclient._api.tables.layout import id_bytes
from kvclient._base.key_names import Entry, describe
from kvclient._calls import responses
from kvclient._calls.formats import decode_key
from kvclient.errors import DecodeError, InvalidRequest, KVError


class AsyncRepair:
    """Indexes the records of one table, batch by batch.

    Attributes:
        unfit: The errors of the records that an index still lacks, by their ids.
        failed: The ids of those indexes.
    """

    def __init__(
        self, indexer: AsyncIndexer, targets: Collection[str], *, rewrites: bool = False
    ) -> None:
        """`targets` are the ids of the indexes that must hold every record."""
        self._indexer, self._targets, self._rewrites = indexer, targets, rewrites
        self._store, self._catalog = indexer.store, indexer.catalog
        self._layout = indexer.store.layout
        self.unfit: dict[str | bytes, KVError] = {}
        self.failed: set[str] = set()

    def report(self, name: str | bytes, error: KVError, ids: Iterable[str] | None = None) -> None:
        """Note a record that some indexes lack, or else all of them."""
        self.unfit.setdefault(name, error)
        self.failed.update(self._targets if ids is None else ids)

    async def index(self, keys: Sequence[bytes]) -> int:
        """Give the records under these keys the entries that they lack. Return how many did."""
        ids = [each for key in keys if (each := self._record_id(key)) is not None]
        declarations = await self._catalog.current(None)
        states: dict[bytes, RecordState] = {}
        for record_id, result in zip(ids, await self._store.latest(ids, None), strict=True):
            if isinstance(result, InvalidRequest):
                self.report(record_id.decode(), result)
            elif (state := checked(result)).value is not None:
                states[record_id] = state
        attempts = await self._repairs(states, declarations)
        errors = await attempt_batch(self._indexer, attempts, None, self._filled)
        for record_id, error in errors.items():
            if not isinstance(error, InvalidRequest):
                raise error
            self.report(record_id.decode(), error)
        return len(attempts) - len(errors)

    def _record_id(self, key: bytes) -> bytes | None:
        record_id = key.removeprefix(self._layout.prefix)
        try:
            return id_bytes(decode_key(record_id))
        except (DecodeError, InvalidRequest) as error:
            self.report(record_id, error)
            return None

    def _filled(self, stored: bytes) -> bytes:
        return self._indexer.model.filled(stored, replaces=self._rewrites).value

    def _value_to_store(self, record_id: bytes, stored: bytes, declarations: Declarations) -> bytes:
        """Return a record with the fields that the model adds. Report it if a target lacks it."""
        value, differences = self._indexer.model.filled(stored, replaces=self._rewrites)
        targets = [each for each in declarations.indexes if each.id in self._targets]
        errors = self._indexer.refusals(targets, record_id, document_of(value))
        for index in targets:
            if path := differences.get(index.definition):
                advice = "" if self._rewrites else ", or call build_indexes(rewrite=True)"
                errors[index] = InvalidRequest(
                    f"the model changes the stored field {path!r} of the record "
                    f"{describe(self._layout.record(record_id))}, so the index "
                    f"{index.definition.name!r} would not find it: write the record again{advice}"
                )
        for index, error in errors.items():
            self.report(record_id.decode(), error, [index.id])
        return value

    async def _repairs(
        self, states: dict[bytes, RecordState], declarations: Declarations
    ) -> list[Attempt]:
        """Return an attempt for each record that lacks an entry, or may lack one."""
        store, attempts = self._store, []
        values = {
            x: self._value_to_store(x, y.value or b"", declarations) for x, y in states.items()
        }
        expected: list[tuple[bytes, IndexEntry]] = []
        for record_id, state in states.items():
            value = values[record_id]
            slots = store.layout.slots(declarations.indexes, record_id, document_of(value))
            listed = state.listed(slots) if value == state.value else {}
            expected += [(record_id, IndexEntry(*each)) for each in listed.items()]
            lasting = sum(each.lasts_for(state.expires_ms) for each in listed.values())
            if lasting < sum(map(len, slots.values())) or value != state.value:
                attempts.append(record_id)
        gets = [store.get(Entry(entry.slot.collection, entry.key)) for _, entry in expected]
        await store.run(gets, None)
        for (record_id, _), get in zip(expected, gets, strict=True):
            if not responses.is_found(get):
                states[record_id] = replace(states[record_id], entry_list=None)
                attempts.append(record_id)
        return [
            Attempt(each, states[each], values[each], None, keep_ttl=True, is_repair=True)
            for each in dict.fromkeys(attempts)
        ]
