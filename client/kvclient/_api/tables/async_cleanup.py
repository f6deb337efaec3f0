"""Removes the entries that writes have replaced, or have added in vain.

A put only tries, because a stale entry changes no result. A delete must succeed, because an entry
shows an indexed value. An intent is removed only after the entries that it stands for.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from kvclient._api.tables.async_catalog import AsyncCatalog
from kvclient._api.tables.async_store import AsyncTableStore, checked, require_success
from kvclient._api.tables.attempts import Attempt
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.definitions import document_of
from kvclient._api.tables.entries import (
    EntryList,
    IndexEntry,
    RecordState,
    Slots,
    entry_expiry,
    removable,
    unneeded,
)
from kvclient._api.tables.intents import Intent
from kvclient._routing.operation import Operation
from kvclient.errors import KVError


class _Work(NamedTuple):
    """The writes of one record's cleanup, and the intents that are done if they all succeed."""

    writes: list[Operation]
    intents: Sequence[Intent]


class AsyncCleanup:
    """Cleans up after the writes of one table."""

    def __init__(self, store: AsyncTableStore, catalog: AsyncCatalog) -> None:
        self._store, self._catalog = store, catalog

    async def withdraw(self, attempts: Sequence[Attempt], until: float | None) -> None:
        """Try to remove the entries of attempts that have certainly not been committed."""
        work = [_Work(self._store.deletes(each.plan.added), each.intents) for each in attempts]
        await self._run(work, until, is_optional=True)

    async def tidy(self, attempts: Sequence[Attempt], until: float | None) -> None:
        """Store the lists of committed attempts, and remove the entries that they have replaced.

        Raises:
            KVError: A deleted record may still have entries.
        """
        with suppress(KVError):
            await self._tidy([x for x in attempts if x.value is not None], until, is_optional=True)
        if deletes := [each for each in attempts if each.value is None]:
            await self._tidy(deletes, until, is_optional=False)
            await self.erase([each.record_id for each in deletes], until)

    async def erase(self, ids: Sequence[bytes], until: float | None) -> None:
        """Remove what earlier writes have left of records that are absent, or raise KVError."""
        if ids and (await self._catalog.current(until)).indexes:
            await self.sweep(await self._store.intents(ids, until), until)

    async def sweep(self, intents: Sequence[Intent], until: float | None) -> None:
        """Complete the cleanup of other writes, as far as they have ended, or raise KVError."""
        if not intents:
            return
        store, by_record = self._store, dict[bytes, list[Intent]]()
        for intent in intents:
            by_record.setdefault(intent.record_id, []).append(intent)
        found = await store.entries_in([x for each in intents for x in each.slots], until)
        now_ms = store.connection.wall_ms()
        states = [*map(checked, await store.latest([*by_record], until))]
        # An index is declared before it gets entries, so the declarations must be read afterwards.
        is_any_present = any(each.value is not None for each in states)
        declarations = (is_any_present and await self._catalog.stored(until)) or Declarations()
        work = []
        for (record_id, own), read in zip(by_record.items(), states, strict=True):
            # A base was a committed version, so an absent record has passed all of these.
            state = replace(read, version=read.version or max(x.write.base for x in own) + 1)
            slots = store.layout.slots(declarations.indexes, record_id, document_of(state.value))
            work.append(self._sweeping(own, found.get(record_id, ()), state, slots, now_ms))
            if state.value is None:
                work[-1].writes.append(store.delete(store.layout.entry_list(record_id)))
        await self._run(work, until, is_optional=False)

    def _sweeping(
        self,
        intents: Sequence[Intent],
        entries: Collection[IndexEntry],
        state: RecordState,
        slots: Slots,
        now_ms: int,
    ) -> _Work:
        """Plan the cleanup of some intents of one record, given the entries in their slots."""
        committed = {write for each in intents for write in each.committed}
        stale = removable(entries, state, slots, now_ms, committed)
        # An entry of a later write is left to that write's own intent.
        bases = [each.write.base for each in {*unneeded(entries, state, slots)} - {*stale}]
        done = [each for each in intents if all(base > each.write.base for base in bases)]
        return _Work(self._store.deletes(stale), done)

    async def _tidy(
        self, attempts: Sequence[Attempt], until: float | None, *, is_optional: bool
    ) -> None:
        await self._inherit_late_lists([each for each in attempts if each.is_unlisted], until)
        work = [_Work(self._tidying(x), () if x.is_unlisted else x.intents) for x in attempts]
        await self._run(work, until, is_optional=is_optional)
        unlisted = [
            x for x, own in zip(attempts, work, strict=True) if x.is_unlisted and _is_done(own)
        ]
        old_slots = [slot for each in unlisted for own in each.old_slots.values() for slot in own]
        found = await self._store.entries_in(old_slots, until)
        await self._run([self._search(x, found) for x in unlisted], until, is_optional=is_optional)

    def _tidying(self, attempt: Attempt) -> list[Operation]:
        store, plan = self._store, attempt.plan
        writes, name = store.deletes(plan.replaced()), store.layout.entry_list(attempt.record_id)
        if attempt.value is not None:
            stored = plan.entry_list(attempt.version).encoded()
            return [store.put(name, stored, entry_expiry(plan.expires_ms)), *writes]
        return [store.delete(name), *writes]

    def _search(self, attempt: Attempt, found: Mapping[bytes, list[IndexEntry]]) -> _Work:
        """Plan the cleanup of the slots of the version that an attempt has replaced."""
        plan, entries = attempt.plan, found.get(attempt.record_id, ())
        new = RecordState(attempt.value, attempt.version, 0, plan.entry_list(attempt.version))
        intents = [each._replace(committed=attempt.committed) for each in attempt.intents]
        return self._sweeping(intents, entries, new, plan.slots, plan.first_ms)

    async def _inherit_late_lists(self, attempts: Sequence[Attempt], until: float | None) -> None:
        """Read outdated lists again, because their writers may only just have committed."""
        lists = await self._store.lists([each.record_id for each in attempts], until)
        for attempt, found in zip(attempts, lists, strict=True):
            if isinstance(found, EntryList):
                attempt.old = replace(attempt.old, entry_list=found)
                attempt.committed |= attempt.old.committed
                attempt.plan.inherited = attempt.old.listed(attempt.old_slots)

    async def _run(self, work: Sequence[_Work], until: float | None, *, is_optional: bool) -> None:
        """Run the writes, and then remove the intents of those that have succeeded."""
        store = self._store
        run = store.try_to_run if is_optional else store.run
        await run(writes := [write for each in work for write in each.writes], until)
        done = [intent for each in work if _is_done(each) for intent in each.intents]
        await run(removals := [store.delete(store.intent_name(each)) for each in done], until)
        if not is_optional:
            require_success([*writes, *removals])


def _is_done(work: _Work) -> bool:
    return all(each.error is None for each in work.writes)
