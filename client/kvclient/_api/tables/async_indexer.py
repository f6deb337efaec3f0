"""The steps that surround the conditional write of a record, for any number of records at once.

`stage` adds the entries before the write. Afterwards either `withdraw` removes them, or `confirm`
replaces them if the write was slow, and `tidy` stores the entry list and removes the old entries.
Only `stage` and `confirm` must succeed.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from kvclient._api.tables.async_catalog import AsyncCatalog
from kvclient._api.tables.async_store import AsyncTableStore, left_s
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.entries import (
    EntryList,
    EntryPlan,
    IndexEntry,
    RecordState,
    Slots,
    entry_expiry,
    parse_entries,
    removable,
)
from kvclient._api.tables.model_view import ModelView
from kvclient._base.key_names import Entry, describe
from kvclient._base.ttl import TTL, ExpiresAt
from kvclient._calls import validation
from kvclient._routing.operation import Operation
from kvclient.errors import InvalidRequest, KVError, Unavailable


@dataclass(slots=True, eq=False)
class Attempt:
    """One attempt to replace a version of a record. A `value` of None deletes the record."""

    record_id: bytes
    old: RecordState
    value: bytes | None
    ttl: TTL
    keep_ttl: bool
    error: KVError | None = None
    """Why the latest step has failed for this record."""
    version: int = 0
    """The version that the write has committed."""
    declarations: Declarations = field(init=False)
    old_slots: Slots = field(init=False)
    plan: EntryPlan = field(default_factory=lambda: EntryPlan(0, {}))


class AsyncIndexer:
    """Maintains all declared indexes of one table."""

    def __init__(self, store: AsyncTableStore, catalog: AsyncCatalog, model: ModelView) -> None:
        self.store, self.catalog, self.model = store, catalog, model

    async def stage(self, attempts: Sequence[Attempt], until: float | None) -> None:
        """Add the entries that the new versions need. A failure becomes the attempt's `error`."""
        declarations = await self.catalog.current(until)
        settings = self.store.connection.topology.keyspaces.get(self.store.db.name)
        for attempt in attempts:
            if attempt.ttl is None and settings and settings.ttl_ms:
                attempt.ttl = settings.ttl_ms / 1000  # The record and its entries must agree on it.
            old = attempt.old
            attempt.old_slots = self.store.layout.slots(
                declarations.indexes, attempt.record_id, old.value
            )
            attempt.plan = EntryPlan(old.version, old.listed(attempt.old_slots))
        await self._add_entries(attempts, declarations, until)

    async def confirm(self, attempts: Sequence[Attempt], until: float | None) -> None:
        """Index committed records again if they have missed an index, or their entries are old."""
        declarations = await self.catalog.valid(until)
        now_ms, ids = self.store.connection.wall_ms(), declarations.ids
        slow = [
            x for x in attempts if x.error or x.plan.is_old(now_ms) or x.declarations.ids != ids
        ]
        await self._add_entries(slow, declarations, until)

    async def _add_entries(
        self, attempts: Sequence[Attempt], declarations: Declarations, until: float | None
    ) -> None:
        store, now_ms = self.store, self.store.connection.wall_ms()
        puts: list[tuple[Attempt, Operation]] = []
        for each in attempts:
            try:
                slots = store.layout.slots(
                    declarations.indexes,
                    each.record_id,
                    each.value,
                    is_strict=not each.version,
                    own=self.catalog.own,
                )
            except InvalidRequest as error:
                each.error = error
                continue
            each.declarations, each.error = declarations, _UNSENT
            for entry in each.plan.cover(slots, _expiry(each, now_ms), now_ms):
                name = Entry(entry.slot.collection, entry.key)
                puts.append((each, store.put(name, b"", entry.write.expires_ms)))
        await store.run([put for _, put in puts], until)
        for each in attempts:
            each.error = None if each.error is _UNSENT else each.error
        for each, put in puts:
            if put.error is not None and each.error is None:
                each.error = self._unindexed(each, put.error)

    def _unindexed(self, attempt: Attempt, error: KVError) -> KVError:
        """Return the error of a record for that of its entry, whose own outcome does not matter."""
        if error.outcome == "not applied":
            return error
        key = describe(self.store.layout.record(attempt.record_id))
        return Unavailable(f"cannot index the record {key}: {error}", replies=error.replies)

    async def withdraw(self, attempts: Sequence[Attempt], until: float | None) -> None:
        """Remove the entries of attempts that have certainly not been committed."""
        entries = [entry for each in attempts for entry in each.plan.added]
        await self.store.try_to_run(self.store.deletes(entries), until)

    async def tidy(
        self, attempts: Sequence[Attempt], until: float | None, *, may_scan: bool = True
    ) -> None:
        """Store the lists of committed versions, and remove the entries that they have replaced."""
        store = self.store
        with suppress(KVError):
            unlisted = await self._inherit_late_lists(attempts, until)
            writes = [each for attempt in attempts for each in self._tidying(attempt)]
            await store.try_to_run(writes, until)
            if may_scan:
                found = [entry for each in unlisted for entry in await self._scan(each, until)]
                await store.try_to_run(store.deletes(found), until)

    def _tidying(self, attempt: Attempt) -> list[Operation]:
        store, plan = self.store, attempt.plan
        writes, name = store.deletes(plan.replaced()), store.layout.entry_list(attempt.record_id)
        if attempt.value is not None:
            stored = plan.entry_list(attempt.version).encoded()
            return [store.put(name, stored, entry_expiry(plan.expires_ms)), *writes]
        return [store.delete(name), *writes]

    async def _inherit_late_lists(
        self, attempts: Sequence[Attempt], until: float | None
    ) -> list[Attempt]:
        """Read the lists again that were outdated, because their writers had only just committed.

        Return the attempts whose list is still outdated. A record without any list has usually
        bypassed the table, and has no entries.
        """
        late = [each for each in attempts if each.old_slots and not each.old.has_own_list]
        lists = await self.store.lists([each.record_id for each in late], until)
        for attempt, found in zip(late, lists, strict=True):
            if isinstance(found, EntryList):
                attempt.old = replace(attempt.old, entry_list=found)
                attempt.plan.inherited = attempt.old.listed(attempt.old_slots)
        return [each for each in late if each.old.entry_list and not each.old.has_own_list]

    async def _scan(self, attempt: Attempt, until: float | None) -> list[IndexEntry]:
        """Find the removable entries in the slots of the version that an attempt has replaced."""
        names: list[tuple[bytes, bytes]] = []
        for slot in (slot for own in attempt.old_slots.values() for slot in own):
            keys = self.store.db.collection(slot.collection).keys(
                prefix=slot.key, timeout=left_s(until)
            )
            names += [(slot.collection, key) async for key in keys]
        plan = attempt.plan
        new = RecordState(attempt.value, attempt.version, 0, plan.entry_list(attempt.version))
        return removable(parse_entries(names), new, plan.slots, plan.first_ms)


_UNSENT = Unavailable("the entries were not sent")
"""The error of an attempt until its entries have their results, so that `confirm` repeats them."""


def _expiry(attempt: Attempt, now_ms: int) -> int:
    """Return when the record expires if it is committed now, or 0 for never."""
    if attempt.keep_ttl and attempt.old.value is not None:
        return attempt.old.expires_ms
    lifetime = validation.ttl_milliseconds(attempt.ttl)
    if isinstance(lifetime, ExpiresAt):
        return lifetime.expires_ms and max(lifetime.expires_ms, now_ms)
    return lifetime and now_ms + lifetime
