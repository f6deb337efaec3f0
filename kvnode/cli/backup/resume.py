"""Finds out how far an interrupted restore got, from the contents of the target keyspace alone.

A restored version keeps its timestamp, so it can be recognised by that and its content. Its write
id is not compared, because `get_latest` can store the same version again under another one. If
every version in a keyspace is one of the snapshot's, the restore can go on without mixing with
other data.

A keyspace from which keys were deleted looks just the same, so a restore also keeps a hidden
record, the *marker*, in each keyspace until it has written all of them.

No progress file is needed: a restore resumes after SIGKILL, from a read-only folder, and from
another machine.

Segments are restored in rounds, and a round begins only after every write of the previous one was
acknowledged. A version that can be read may still have reached only one replica, so a segment is
skipped only if a later round was begun.

The cleanup job changes the records of typed keys after they are restored. It gives members a header
if they have none yet, and replaces an expired key by tombstones. Such a record is accepted if none
of its writes is newer than the snapshot's key, including its expiry.

The entries and declarations of tables are not restored as they were saved, and are not compared.
"""

from __future__ import annotations

import asyncio
import hashlib
import sqlite3
import time
from collections.abc import AsyncGenerator, Container, Iterator
from contextlib import aclosing, closing
from typing import NamedTuple

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli.backup.folder import BackupFolder, SavedKeyspace
from kvnode.cli.backup.segments import count_keys, is_member, keys_of, packed
from kvnode.cli.backup.tables import is_derived_record, is_table_data, saved_table
from kvnode.cli.backup.used_parts import is_unused_part
from kvnode.cli.errors import CommandError
from kvnode.core.versions.saved import (
    SavedVersion,
    is_saved_header,
    is_saved_typed,
    saved_contents,
)
from kvnode.core.versions.types.header import Header
from kvproto.formats.expiry import stored_expiry
from kvproto.formats.parts import is_part_key
from kvproto.formats.reserved import RESTORE_MARKER_KEY
from kvproto.formats.timestamps import ms_of_hlc

_SEGMENTS_A_ROUND = 4
"""A restore proceeds in rounds, and a resumed one skips those that are complete."""
_MISSING = "NOT is_present AND (expires_s IS NULL OR expires_s > ?)"


def rounds_of(segments: int) -> list[range]:
    """Divide a backup's data files (segments) into rounds, and return the indexes for each round.

    Neighbouring segments belong to the same few nodes. Each round therefore takes segments from
    distant parts of the ring, so that all nodes work at once.
    """
    rounds = -(-segments // _SEGMENTS_A_ROUND)
    return [range(first, segments, rounds) for first in range(rounds)]


class ForeignData(Exception):
    """The keyspace holds a version that the snapshot does not. It may be a tombstone."""

    def __init__(self, key: bytes, *, is_tombstone: bool) -> None:
        super().__init__(key)
        self.key = key
        self.is_tombstone = is_tombstone


class ResumePoint(NamedTuple):
    """How much of a backup's keyspace the target keyspace already holds."""

    segments: dict[int, int]
    """The data files (segments) that are already fully restored: the number of keys in each, by
    index. Typed keys are not counted, because their headers are always written again.
    """
    has_all_values: bool
    """Whether the target already has every unexpired value of the backup, on at least one
    replica.
    """
    has_values: bool = False
    """Whether the target has any unexpired value."""
    has_marker: bool = False
    tables: frozenset[str] = frozenset()
    """The tables whose declarations the target has."""


async def find_resume_point(
    folder: BackupFolder,
    space: SavedKeyspace,
    present: AsyncGenerator[SavedRecord, None],
    cards: Container[bytes] | None = None,
) -> ResumePoint:
    """Compare the target keyspace with the backup, and return what it already holds.

    Args:
        folder: The backups.
        space: The keyspace to restore.
        present: The contents of the target keyspace.
        cards: The cards of the large values whose parts are restored, or None for all.

    Raises:
        ForeignData: The target keyspace holds other data.
    """
    async with aclosing(present):
        key = await anext(present, None)
        if key is None:
            return ResumePoint({}, has_all_values=not space.keys)
        try:
            # SQLite keeps an unnamed database in a temporary file, so memory use is bounded.
            with closing(sqlite3.connect("")) as database:
                index = _VersionIndex(database)
                for name in space.segments:
                    index.add_segment(await asyncio.to_thread(folder.read, name), cards)
                has_marker = has_values = False
                while key is not None:
                    if key.key == RESTORE_MARKER_KEY:
                        has_marker = _is_live(key)
                    else:
                        index.mark_present(key)
                        has_values = has_values or (not is_part_key(key.key) and _is_live(key))
                    key = await anext(present, None)
                segments = index.complete_segments()
                return ResumePoint(
                    segments,
                    index.has_all_values(),
                    has_values,
                    has_marker,
                    frozenset(index.tables),
                )
        except sqlite3.OperationalError as error:
            raise CommandError(f"cannot write a temporary file (see TMPDIR): {error}") from error


class _VersionIndex:
    """The versions in a keyspace's segments, and which of them the cluster holds."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._keys: list[int] = []
        """The number of keys in each segment."""
        self._saved_tables: set[str] = set()
        self.tables: set[str] = set()
        """The tables that were found in the target keyspace."""
        database.execute(
            "CREATE TABLE versions (id BLOB, content BLOB, expires_s REAL, is_deleted INTEGER,"
            " segment INTEGER, is_present INTEGER DEFAULT 0, PRIMARY KEY (id, content))"
            " WITHOUT ROWID"
        )
        database.execute(
            "CREATE TABLE typed (name BLOB PRIMARY KEY, newest_ms REAL, expires_s REAL,"
            " touched_ms REAL, is_present INTEGER) WITHOUT ROWID"
        )

    def add_segment(self, data: bytes, cards: Container[bytes] | None) -> None:
        keys, segment = list(keys_of(data)), len(self._keys)
        self._keys.append(count_keys(key for key in keys if not is_saved_header(key.versions)))
        self._saved_tables.update(each.name for each in map(saved_table, keys) if each)
        keys = [key for key in keys if not is_table_data(key)]
        rows = (
            (identity, _content(one), _expires_s(key, one, cards), one.is_deleted, segment)
            for key in keys
            for identity, one in _versions(key)
        )
        self._database.executemany(
            "INSERT OR REPLACE INTO versions VALUES (?, ?, ?, ?, ?, 0)", rows
        )
        self._database.executemany(
            "INSERT INTO typed VALUES (?, ?, ?, ?, ?) ON CONFLICT (name) DO UPDATE"
            " SET newest_ms = max(newest_ms, excluded.newest_ms)",
            (_typed_row(key) for key in keys if is_saved_typed(key.versions) or is_member(key)),
        )

    def mark_present(self, key: SavedRecord) -> None:
        """Mark a record found in the target keyspace as already restored. Raises ForeignData if it
        is not from the backup.
        """
        if (table := saved_table(key)) and table.name in self._saved_tables:
            self.tables.add(table.name)
            return
        if is_derived_record(key) or self._is_work_of_cleanup(key):
            return
        for identity, one in _versions(key):
            marked = self._database.execute(
                "UPDATE versions SET is_present = 1"
                " WHERE id = ? AND (content = ? OR expires_s <= ?)",
                (identity, _content(one), time.time()),  # An expired value's bytes may be gone.
            ).rowcount
            # Tolerate differences in the internal records of large values: nodes write their
            # ownership records (cards) themselves, and remove the expiry from their chunks.
            if not marked and (one.is_deleted or not is_part_key(key.key)):
                name = key.collection if is_member(key) else key.key
                raise ForeignData(name, is_tombstone=one.is_deleted)

    def _is_work_of_cleanup(self, key: SavedRecord) -> bool:
        """Return whether a record needs no comparison, because it is the header of one of the
        snapshot's typed keys, or what the cleanup job has left of a member.

        Raises:
            ForeignData: The record is another header.
        """
        if not (is_member(key) or is_saved_header(key.versions)):
            return False
        versions, header, _ = saved_contents(key.versions)
        name, now = _digest(key.collection or key.key), time.time()
        query = "SELECT newest_ms, expires_s FROM typed WHERE name = ?"
        newest_ms, expires_s = self._database.execute(query, (name,)).fetchone() or (0, None)
        if expires_s is not None and expires_s <= now:
            newest_ms = max(newest_ms, round(1_000 * expires_s))
        newest_ms += 1  # A header is created just above its watermark, which ends a millisecond.
        if header is None:
            return all(one.is_deleted and ms_of_hlc(one.timestamp) <= newest_ms for one in versions)
        if ms_of_hlc(max(header.cleared, header.created, header.touched)) > newest_ms:
            is_gone = header.type_at(int(1_000 * now)) is None
            raise ForeignData(key.key, is_tombstone=is_gone and all(v.is_deleted for v in versions))
        self._database.execute(
            "UPDATE typed SET is_present = 1 WHERE name = ? AND touched_ms <= ?",
            (name, ms_of_hlc(header.touched)),
        )
        return True

    def complete_segments(self) -> dict[int, int]:
        begun = self._segments_with("is_present")
        incomplete = self._segments_with(_MISSING, time.time())
        rounds = rounds_of(len(self._keys))
        last = max((at for at, each in enumerate(rounds) if begun.intersection(each)), default=0)
        return {at: self._keys[at] for each in rounds[:last] for at in each if at not in incomplete}

    def has_all_values(self) -> bool:
        if self._saved_tables - self.tables:
            return False
        # Ignore missing tombstones: the nodes may have purged them since they were restored.
        if self._segments_with(f"{_MISSING} AND NOT is_deleted", time.time()):
            return False
        query = f"SELECT 1 FROM typed WHERE {_MISSING}"
        return self._database.execute(query, (time.time(),)).fetchone() is None

    def _segments_with(self, condition: str, *values: float) -> set[int]:
        query = f"SELECT DISTINCT segment FROM versions WHERE {condition}"
        return {segment for (segment,) in self._database.execute(query, values)}


def _is_live(key: SavedRecord) -> bool:
    """Return whether a record's newest version is a value that has not expired."""
    newest = max(saved_contents(key.versions).versions, key=lambda one: one.timestamp, default=None)
    return not (newest is None or newest.is_deleted or 0 < newest.expires_ms <= 1_000 * time.time())


def _versions(key: SavedRecord) -> Iterator[tuple[bytes, SavedVersion]]:
    """Yield the versions of a key, each with a digest of the key and the version's timestamp."""
    for one in saved_contents(key.versions).versions:
        yield _digest(packed(key._replace(versions=b"%d" % one.timestamp))), one


def _expires_s(key: SavedRecord, one: SavedVersion, cards: Container[bytes] | None) -> float | None:
    """Return from when a restore skips a version, in seconds since 1970, or None for never."""
    if is_unused_part(key, cards):
        return 0
    of_key = saved_contents(key.versions).key_expires_ms if is_member(key) else None
    return (one.expires_ms or of_key or 0) / 1_000 or None


def _typed_row(key: SavedRecord) -> tuple[bytes, float, float | None, float, bool]:
    """Return the row of the table `typed` for a header or a member. A key's header comes first."""
    versions, found, _ = saved_contents(key.versions)
    header = found or Header()
    newest = max([header.newest, *(one.timestamp for one in versions)])
    expires_s, needs_no_header = header.expiry / 1_000 or None, header.type_at(0) is None
    name = _digest(key.collection or key.key)
    return name, ms_of_hlc(newest), expires_s, ms_of_hlc(header.touched), needs_no_header


def _content(one: SavedVersion) -> bytes:
    """Return a digest of a version's value, expiry and deletion flag, which increments and TTL
    updates can change under the same timestamp.
    """
    return _digest(b"%d %d %b" % (stored_expiry(one.expires_ms), one.is_deleted, one.value))


def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=16).digest()
