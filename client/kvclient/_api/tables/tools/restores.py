"""Indexes the records that a restore writes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import NamedTuple

from kvclient._api.tables.async_repair import AsyncRepair
from kvclient._api.tables.async_store import require_success
from kvclient._api.tables.attempts import Attempt
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.definitions import document_of
from kvclient._api.tables.entries import EntryList, IndexEntry, RecordState, WriteId, entry_expiry
from kvclient._api.tables.tools.descriptions import complete_indexes
from kvclient._api.tables.tools.stored_table import StoredTable
from kvclient._base.key_names import Entry
from kvclient._base.ttl import exact_expiry
from kvclient._routing.operation import Operation
from kvclient.errors import InvalidRequest, KVError
from kvproto.formats.timestamps import ms_of_hlc


class RecordVersion(NamedTuple):
    """A version of a key as a backup has it. An expiry of 0 means never."""

    key: bytes
    value: bytes
    version: int
    expires_ms: int


async def fill(
    table: StoredTable,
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
            attempts[key] = Attempt(table.record_id(key), RecordState(), value, ttl, False)
        except InvalidRequest as error:
            unfit[key] = error
    indexer, store = table.indexer, table.indexer.store
    await indexer.stage([*attempts.values()], None)
    errors = {key: each.error for key, each in attempts.items() if each.error is not None}
    if failures := [each for each in errors.values() if not isinstance(each, InvalidRequest)]:
        await indexer.cleanup.withdraw([*attempts.values()], None)
        raise failures[0]
    stored = await write([key for key in attempts if key not in errors])
    for key in stored:
        attempts[key].version = 1  # It is committed, in a version that is unknown.
    await indexer.confirm([attempts[key] for key in stored], None)
    unrepaired = await repair(table, [*stored])
    done = [each for key, each in attempts.items() if key not in unrepaired]
    await _require(table, store.deletes([x for each in done for x in each.plan.added]))
    await _require(table, [store.delete(store.intent_name(x)) for y in done for x in y.intents])
    return unfit | errors | unrepaired


async def repair(table: StoredTable, keys: Sequence[bytes]) -> dict[bytes, KVError]:
    """Give some records the entries that they lack, and return the unfit ones by key."""
    complete = complete_indexes(await table.indexer.catalog.current(None))
    repairing = AsyncRepair(table.indexer, [each.id for each in complete])
    await repairing.index(keys)
    return {table.key_of(record_id): error for record_id, error in repairing.unfit.items()}


async def index_versions(
    table: StoredTable, declarations: Declarations, records: Sequence[RecordVersion]
) -> dict[str, dict[bytes, KVError]]:
    """Store the entries and lists of versions that are known, in a table without writers.

    The records are neither read nor written. The same version always gets the same entries, so
    the call can be repeated. Returns the records that each index cannot hold, by its id.
    """
    unfit: dict[str, dict[bytes, KVError]] = {}
    store, puts, indexes = table.indexer.store, [], declarations.indexes
    for key, value, version, expires_ms in records:
        try:
            record_id, document = table.record_id(key), document_of(value)
        except InvalidRequest as error:
            for index in indexes:
                unfit.setdefault(index.id, {})[key] = error
            continue
        for index, refusal in table.indexer.refusals(indexes, record_id, document).items():
            unfit.setdefault(index.id, {})[key] = refusal
        slots = store.layout.slots(indexes, record_id, document)
        write = WriteId(version - 1, ms_of_hlc(version), entry_expiry(expires_ms), bytes(8))
        for entry in (IndexEntry(slot, write) for own in slots.values() for slot in own):
            name = Entry(entry.slot.collection, entry.key)
            puts.append(store.put(name, b"", write.expires_ms))
        writes = {index: [write] * len(own) for index, own in slots.items()}
        listed = EntryList(version, expires_ms, writes).encoded()
        puts.append(store.put(store.layout.entry_list(record_id), listed, write.expires_ms))
    await _require(table, puts)
    return unfit


async def _require(table: StoredTable, writes: Sequence[Operation]) -> None:
    await table.indexer.store.run(writes, None)
    require_success(writes)
