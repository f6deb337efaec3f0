"""Recognises the tables in a backup.

A backup is no snapshot, so its index entries do not match its records: some are missing, and some
belong to records that are gone. No restore writes them. It computes the entries from the records
that it restores, and the declarations come back with every index incomplete until that is done.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NamedTuple

from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.tools.descriptions import complete_indexes
from kvclient._api.tables.tools.recognition import (
    declarations_in,
    declared_table,
    is_derived,
    may_have_declarations,
)
from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli.backup.folder import BackupFolder, DamagedBackup, SavedKeyspace
from kvnode.cli.backup.segments import keys_of
from kvnode.core.versions.saved import packed, saved_contents


class SavedTable(NamedTuple):
    """The declarations of a table in a backup."""

    name: str
    declarations: Declarations
    incomplete: SavedRecord
    """The record to restore, in which no index is complete."""

    @property
    def complete_ids(self) -> list[str]:
        """The ids of the indexes that were complete."""
        return [each.id for each in complete_indexes(self.declarations)]


def saved_table(record: SavedRecord) -> SavedTable | None:
    """Return the table whose declarations a record holds, if it does."""
    if (name := declared_table(record.collection, record.key)) is None:
        return None
    for newest in saved_contents(record.versions).versions[-1:]:
        if (found := declarations_in(name, newest.value)) is not None:
            value = found.marking(found.ids, is_complete=False).encoded()
            incomplete = record._replace(versions=packed([newest._replace(value=value)]))
            return SavedTable(name, found, incomplete)
    return None


def is_derived_record(record: SavedRecord) -> bool:
    """Return whether a record is an index entry, or is otherwise computed from a table."""
    if b":_" not in record.collection:
        return False
    values = [x.value for x in saved_contents(record.versions).versions if not x.is_deleted]
    return is_derived(record.collection, record.key, (values or [b""])[-1] or None)


def is_table_data(record: SavedRecord) -> bool:
    """Return whether a record is restored with its table, and not as it is."""
    return bool(record.collection) and (is_derived_record(record) or bool(saved_table(record)))


async def saved_tables(folder: BackupFolder, space: SavedKeyspace) -> dict[str, SavedTable]:
    """Return the tables of a backup's keyspace by name."""
    tables: dict[str, SavedTable] = {}
    for segment in space.segments:
        with suppress(DamagedBackup):  # The restore reports that when it reaches the file.
            if may_have_declarations(data := await asyncio.to_thread(folder.read, segment)):
                tables |= {each.name: each for each in map(saved_table, keys_of(data)) if each}
    return tables
