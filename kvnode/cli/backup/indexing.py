"""Computes the indexes of a keyspace that a full restore has written.

The entries come from the backup's records, whose versions the restore keeps. Unlike a build, this
reads and rewrites no record, so `resume` still recognises all of them, and it waits for no writer,
because the keyspace was empty. It is repeated from its start after an interruption.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

import kvclient
from kvclient._api.tables.async_writes import BATCH_RECORDS
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.tools.descriptions import names_of
from kvclient._api.tables.tools.recognition import is_indexable, table_name
from kvclient._api.tables.tools.restores import RecordVersion, index_versions
from kvclient._api.tables.tools.stored_table import StoredTable
from kvclient._calls.raw_keyspace import SavedRecord
from kvclient.bounds import VALUE_BYTES
from kvnode.cli.backup.batches import send_all
from kvnode.cli.backup.folder import BackupFolder, SavedKeyspace
from kvnode.cli.backup.large_values import manifest_of
from kvnode.cli.backup.segments import keys_of
from kvnode.cli.backup.tables import SavedTable
from kvnode.cli.progress import Progress
from kvnode.cli.tables.outcome import IndexOutcome
from kvnode.core.versions.saved import SavedVersion, saved_contents
from kvproto.text.formatting import listed


@dataclass
class RestoredTables:
    """The tables of one keyspace of a full restore."""

    db: kvclient.AsyncKeyspace
    saved: dict[str, SavedTable]
    outcome: IndexOutcome
    _stored: dict[str, Declarations] = field(default_factory=dict)
    _failed: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The ids of the indexes that cannot hold some record, by table."""

    async def declare(self, present: Iterable[str]) -> None:
        """Store the declarations with incomplete indexes. `present` tables have them already."""
        absent = self.saved.keys() - present
        store = self.db.stored()
        for name, saved in self.saved.items():
            if name in absent:
                await store.restore([saved.incomplete])
            else:
                await StoredTable(self.db, name).mark(saved.complete_ids, is_complete=False)

    async def index(self, folder: BackupFolder, space: SavedKeyspace, shown: Progress) -> None:
        """Store the entries of all records, and complete the indexes that were complete."""
        for name in self.saved:
            self._stored[name] = await StoredTable(self.db, name).declarations() or Declarations()
        now_ms = await self.db.stored().now_ms()

        async def send(batch: list[SavedRecord]) -> None:
            await self._index_batch(batch, now_ms)
            shown.file_done(len(batch))

        for segment in space.segments if self.saved else ():
            by_table = defaultdict[str, list[SavedRecord]](list)
            for record in keys_of(await asyncio.to_thread(folder.read, segment)):
                if not record.collection and (name := table_name(record.key) or "") in self.saved:
                    by_table[name].append(record)
            batches = (
                records[at : at + BATCH_RECORDS]
                for records in by_table.values()
                for at in range(0, len(records), BATCH_RECORDS)
            )
            await send_all(batches, send)
        for name, saved in self.saved.items():
            ids = {*saved.complete_ids} - self._failed[name]
            await StoredTable(self.db, name).mark(ids, is_complete=True)

    async def _index_batch(self, batch: list[SavedRecord], now_ms: int) -> None:
        table, records = StoredTable(self.db, table_name(batch[0].key) or ""), []
        for key, version in ((x.key, v) for x in batch for v in saved_contents(x.versions)[0][-1:]):
            if version.is_live(now_ms) and is_indexable(value := await self._value(key, version)):
                records.append(RecordVersion(key, value, version.timestamp, version.expires_ms))
        unfit = await index_versions(table, self._stored[table.name], records)
        for index_id in unfit.keys() & self.saved[table.name].complete_ids:
            self._failed[table.name].add(index_id)
            self.outcome.add_unfit(table, unfit[index_id])

    async def _value(self, key: bytes, version: SavedVersion) -> bytes:
        """Return a version's value. One in parts is read from the cluster, if a query could."""
        if (manifest := manifest_of(version)) is None:
            return version.value
        parts: list[bytes] = []
        for name in manifest.keys(key) if manifest.size <= VALUE_BYTES else ():
            parts.append(await self.db.stored().get(name) or b"")
            if b"{" not in parts[0]:
                break
        return b"".join(parts)

    async def check(self) -> None:
        """Record a failure for each index that was complete in the backup, and is not now."""
        for name, saved in self.saved.items():
            stored = await StoredTable(self.db, name).declarations() or Declarations()
            names = names_of(
                [x for x in stored.indexes if x.id in saved.complete_ids and not x.is_complete]
            )
            if names and not self._failed[name]:
                self.outcome.failures.append(
                    f"table {name!r} cannot be queried by {listed(names)}: run "
                    f"`kvnode table build {name}`"
                )
