"""Adds the entries for the conditional write of a record, for any number of records at once.

`stage` adds them before the write, and `confirm` replaces them afterwards if the write was slow.
Both must succeed. `cleanup` then removes either the new entries or the old ones.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvclient._api.tables.async_catalog import AsyncCatalog
from kvclient._api.tables.async_cleanup import AsyncCleanup
from kvclient._api.tables.async_store import AsyncTableStore
from kvclient._api.tables.attempts import Attempt
from kvclient._api.tables.declarations import Declarations, StoredIndex
from kvclient._api.tables.definitions import Document, document_of
from kvclient._api.tables.entries import EntryPlan, Slots
from kvclient._api.tables.model_view import ModelView
from kvclient._base.key_names import Entry, describe
from kvclient._base.ttl import ExpiresAt
from kvclient._calls import validation
from kvclient._routing.operation import Operation
from kvclient.errors import InvalidRequest, KVError, Unavailable


class AsyncIndexer:
    """Maintains all declared indexes of one table."""

    def __init__(self, store: AsyncTableStore, model: ModelView) -> None:
        self.store, self.model = store, model
        self.catalog = AsyncCatalog(store, model.indexes)
        self.cleanup = AsyncCleanup(store, self.catalog)

    def refusals(
        self, indexes: Sequence[StoredIndex], record_id: bytes, document: Document | None
    ) -> dict[StoredIndex, InvalidRequest]:
        """Return the indexes that cannot hold a record, each with its error.

        A value of another type counts only in the program's own indexes, so that a field's new type
        does not fail the writes of the program's older version.
        """
        errors = {}
        for index in indexes:
            try:
                self.model.check(index.definition, document or {})
            except ValueError as error:
                errors[index] = InvalidRequest(
                    f"the index {index.definition.name!r} cannot hold the record "
                    f"{describe(self.store.layout.record(record_id))}: {error}"
                )
        return errors

    async def stage(self, attempts: Sequence[Attempt], until: float | None) -> None:
        """Add the entries that the new versions need. A failure becomes the attempt's `error`."""
        declarations = await self.catalog.current(until)
        listed = {x for each in attempts if each.old.entry_list for x in each.old.entry_list.writes}
        if not listed <= {*declarations.ids}:  # Another process may just have added an index.
            declarations = await self.catalog.read(until)
        slots = {each: self._check(each, declarations) for each in attempts}
        unfit = {index for each in attempts if each.error is None for index in each.unfit}
        if any(each.build and each.id in unfit for each in declarations.indexes):
            declarations = await self.catalog.stop_builds(unfit, until, is_committed=False)
            slots = {each: self._check(each, declarations) for each in attempts}
        slots = {each: own for each, own in slots.items() if each.error is None}
        settings = self.store.connection.topology.keyspaces.get(self.store.db.name)
        for attempt in slots:
            if attempt.ttl is None and settings and settings.ttl_ms:
                attempt.ttl = settings.ttl_ms / 1000  # The record and its entries must agree on it.
            old = attempt.old
            attempt.old_slots = self.store.layout.slots(
                declarations.indexes, attempt.record_id, document_of(old.value)
            )
            attempt.plan = EntryPlan(old.version, old.listed(attempt.old_slots))
            attempt.committed = old.committed
        await self._find_writers(
            [x for x in slots if x.is_unlisted and not x.old.entry_list], until
        )
        await self._add_entries(slots, until)

    async def confirm(self, attempts: Sequence[Attempt], until: float | None) -> None:
        """Index committed records again if they have missed an index, or their entries are old."""
        declarations = await self.catalog.valid(until)
        now_ms, ids = self.store.connection.wall_ms(), declarations.ids
        slow = [
            x for x in attempts if x.error or x.plan.is_old(now_ms) or x.declarations.ids != ids
        ]
        await self._add_entries({each: self._check(each, declarations) for each in slow}, until)
        unfit = {index for each in attempts for index in each.unfit}
        if any((x.build or x.is_complete) and x.id in unfit for x in declarations.indexes):
            await self.catalog.stop_builds(unfit, until, is_committed=True)

    def _check(self, attempt: Attempt, declarations: Declarations) -> Slots:
        """Return the slots of an attempt's value, and note the indexes that cannot hold it.

        Only complete indexes and the program's own refuse the value, and only before its commit.
        """
        document, indexes = document_of(attempt.value), declarations.indexes
        checked = () if attempt.is_repair or document is None else indexes
        attempt.declarations, attempt.unfit, attempt.error = declarations, [], None
        for index, error in self.refusals(checked, attempt.record_id, document).items():
            attempt.unfit.append(index.id)
            if not attempt.version and (index.is_complete or index.definition in self.catalog.own):
                attempt.error = attempt.error or error
        return self.store.layout.slots(indexes, attempt.record_id, document)

    async def _find_writers(self, attempts: Sequence[Attempt], until: float | None) -> None:
        """Find the writes of old versions that have no list: each has the only entry in a slot.

        That holds only while the version is current, so it cannot wait until after the commit.
        """
        slots = [next(iter(each.old_slots.values()))[0] for each in attempts]
        found = await self.store.entries_in(slots, until)
        for attempt in attempts:
            entries = found.get(attempt.record_id, [])
            attempt.has_bypassed = not entries
            if len(entries) == 1:
                attempt.committed.add(entries[0].write)

    async def _add_entries(self, slots: dict[Attempt, Slots], until: float | None) -> None:
        store, now_ms = self.store, self.store.connection.wall_ms()
        puts: list[tuple[Attempt, Operation]] = []
        for each, own in slots.items():
            each.error = _UNSENT
            entries = each.plan.cover(own, _expiry(each, now_ms), now_ms)
            for intent in each.next_intents():
                name = store.intent_name(intent)
                puts.append((each, store.put(name, intent.encoded(), each.intents_expire_ms)))
            for entry in entries:
                name = Entry(entry.slot.collection, entry.key)
                puts.append((each, store.put(name, b"", entry.write.expires_ms)))
        await store.run([put for _, put in puts], until)
        for each in slots:
            each.error = None
        for each, put in puts:
            if put.error is not None and each.error is None:
                each.error = self._unindexed(each, put.error)

    def _unindexed(self, attempt: Attempt, error: KVError) -> KVError:
        """Return the error of a record for that of its entry, whose own outcome does not matter."""
        if error.outcome == "not applied":
            return error
        key = describe(self.store.layout.record(attempt.record_id))
        return Unavailable(f"cannot index the record {key}: {error}", replies=error.replies)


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
