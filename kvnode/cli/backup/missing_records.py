"""Keeps the indexes of tables right during `restore --missing`.

- A record gets its entries before the node stores it, so a query finds it from then on.
- Entries can be lost without their records, also if the cluster reports no loss. The selected
  records are therefore checked at the end, by a build if the whole table is selected. That also
  completes the work of an interrupted run.
- While a loss is reported, absent keys cannot be read, so no table can be written. The indexes are
  then incomplete until the loss has ended and they are built.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

import kvclient
from kvclient._api.tables.async_writes import BATCH_RECORDS
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.tools.lookups import are_tables
from kvclient._api.tables.tools.recognition import is_indexable, table_name
from kvclient._api.tables.tools.restores import RecordVersion, fill, repair
from kvclient._api.tables.tools.stored_table import StoredTable
from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli.backup.batches import send_all
from kvnode.cli.backup.tables import SavedTable
from kvnode.cli.tables.losses import known_tables, make_incomplete
from kvnode.cli.tables.outcome import IndexOutcome
from kvnode.core.versions.saved import saved_contents

Offer = Callable[..., Awaitable[list[SavedRecord]]]
"""Offers records to the cluster, and returns those that were missing. It takes `dry_run`."""


def selected(tables: dict[str, SavedTable], prefix: bytes) -> list[SavedTable]:
    """Return the tables of which a prefix selects some or all keys."""
    if (name := table_name(prefix)) is not None:
        return [tables[name]] if name in tables else []
    return [each for name, each in tables.items() if name.encode().startswith(prefix)]


@dataclass
class LiveTables:
    """The tables of one keyspace that a prefix selects."""

    db: kvclient.AsyncKeyspace
    prefix: bytes
    outcome: IndexOutcome
    has_loss: bool
    error: kvclient.KVError | None = None
    """Why the indexes could not be made incomplete. The loss must then stay reported."""
    _tables: dict[str, StoredTable] = field(default_factory=dict)
    _due: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The ids of the indexes to complete, by table."""
    _filled: set[str] = field(default_factory=set)

    async def begin(self, saved: Iterable[SavedTable]) -> None:
        """Find the tables, after the declarations that were missing have been restored."""
        for each in saved:
            self._due[each.name].update(each.complete_ids)
            self._tables[each.name] = StoredTable(self.db, each.name)
        try:
            await self._new_tables(has_loss=self.has_loss)
            for name, table in self._tables.items() if self.has_loss else ():
                self._due[name].update(await make_incomplete(table, has_loss=True))
        except kvclient.KVError as error:
            if not self.has_loss:
                raise
            self.error = error  # The damage can have ended conditional calls, but not this restore.

    async def _new_tables(self, *, has_loss: bool) -> list[StoredTable]:
        if (name := table_name(self.prefix)) is None:
            names = await known_tables(self.db, self.prefix, has_loss=has_loss)
        else:
            (found,) = await are_tables(self.db, [name])
            if isinstance(found, kvclient.KVError):
                raise found
            names = {name} if found else set()
        new = {x: StoredTable(self.db, x) for x in sorted(names - self._tables.keys())}
        self._tables |= new
        return [*new.values()]

    def _is_whole(self, name: str) -> bool:
        return f"{name}:".encode().startswith(self.prefix)

    async def restore(self, values: list[SavedRecord], offer: Offer) -> list[SavedRecord]:
        """Restore those values that are missing, and return them."""
        by_table, others = defaultdict[str, list[SavedRecord]](list), []
        for each in values:
            name = None if each.collection or self.has_loss else table_name(each.key)
            if name is not None and name in self._tables and is_indexable(_version(each).value):
                by_table[name].append(each)
            else:
                others.append(each)
        restored = await offer(others)
        batches: Iterator[list[SavedRecord]] = (
            records[at : at + BATCH_RECORDS]
            for records in by_table.values()
            for at in range(0, len(records), BATCH_RECORDS)
        )
        await send_all(batches, partial(self._restore_batch, offer, restored))
        return restored

    async def _restore_batch(
        self, offer: Offer, restored: list[SavedRecord], batch: list[SavedRecord]
    ) -> None:
        table = self._tables[table_name(batch[0].key) or ""]
        absent = {each.key: each for each in await offer(batch, dry_run=True)}
        offered: set[bytes] = set()

        async def write(keys: list[bytes]) -> list[bytes]:
            offered.update(keys)
            stored = await offer([absent[key] for key in keys])
            restored.extend(stored)
            return [each.key for each in stored]

        if absent:
            self._filled.add(table.name)
            unfit = await fill(table, [*map(_version, absent.values())], write)
            self.outcome.add_unfit(table, {x: y for x, y in unfit.items() if x in offered})
            self.outcome.add_refused(table, {x: y for x, y in unfit.items() if x not in offered})
        if not self._is_whole(table.name):
            kept = [each.key for each in batch if each.key not in absent]
            self.outcome.add_unfit(table, await repair(table, kept))

    async def finish(self, *, has_loss: bool) -> None:
        """Check and complete the indexes. `has_loss` says whether a loss is still reported."""
        if self.error is not None:
            self.outcome.failures.append(
                f"the keys are restored, but the tables of keyspace {self.db.name!r} are not "
                f"indexed ({self.error}): correct the cause, then run the same command again"
            )
            return
        if has_loss:
            self.outcome.failures += [
                f"table {name!r} may have lost index entries: end the loss "
                f"with `kvnode restore --missing` without --prefix or with `kvnode recover`, and "
                f"then run `kvnode table build {name}`"
                for name in self._tables
            ]
            return
        late, builds = await self._new_tables(has_loss=False), {}
        for name, table in self._tables.items():
            if self.has_loss:
                self._due[name].update(await make_incomplete(table, has_loss=False))
            indexes = (await table.declarations() or Declarations()).indexes
            ids = [x.id for x in indexes if x.id in self._due[name] and not x.is_complete]
            if indexes and (ids or table in late or self._is_whole(name)):
                builds[table] = ids
        await self.outcome.build_all(builds)
        for name, table in self._tables.items():
            await self.outcome.note_states(table, has_new_values=name in self._filled)


def _version(record: SavedRecord) -> RecordVersion:
    newest = saved_contents(record.versions).versions[-1]
    return RecordVersion(record.key, newest.value, newest.timestamp, newest.expires_ms)
