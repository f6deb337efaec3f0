"""Finds out which parts of large values are still in use.

Nodes remove parts promptly only if they have seen their manifest go. Parts that are restored
without a manifest would stay for a day, even on a full disk. A backup therefore leaves them out,
and so does a restore, because the backups of earlier releases have them.

A part is in use if a version of its value's key, or an entry of the conflict log, has its manifest.
A part whose use cannot be determined is kept.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator
from contextlib import suppress
from typing import Protocol

from kvclient import Conflict, KVError
from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli.backup.conflict_log import decode_conflict
from kvnode.cli.backup.folder import BackupFolder, SavedKeyspace, Snapshot
from kvnode.cli.backup.segments import keys_of
from kvnode.cli.errors import CommandError
from kvnode.core.versions.saved import saved_contents
from kvproto.formats.parts import (
    MANIFEST_MARK,
    BadManifest,
    Manifest,
    card_key_of,
    card_of,
    is_part_key,
    split,
)
from kvproto.formats.reserved import is_lease_key

ConflictReader = Callable[[], Awaitable[Iterable[Conflict]]]
"""Returns the resolved conflicts of one keyspace."""


class KeyReader(Protocol):
    """A keyspace whose keys can be read as the nodes store them."""

    async def get(self, key: bytes, /) -> bytes | None:
        """Return the value that is stored under a key."""

    async def own_record(self, key: bytes, /) -> bytes | None:
        """Return the record under a key itself, or None if the user may not scan for it."""


class PartUsage:
    """Finds out which parts a running cluster uses, with two reads for each large value."""

    def __init__(self, source: KeyReader, conflicts: ConflictReader | None) -> None:
        self._source, self._conflicts = source, conflicts
        self._is_used: dict[bytes, bool] = {}
        self._losers: set[bytes] = set()

    async def is_unused(self, record: SavedRecord) -> bool:
        """Return whether a record is a part or a card that no manifest refers to."""
        if not _is_part(record) or all(x.is_deleted for x in saved_contents(record.versions)[0]):
            return False
        if (name := card_key_of(record.key)) not in self._is_used:
            self._is_used[name] = True
            with suppress(KVError):
                self._is_used[name] = await self._look_up(name)
        return not self._is_used[name]

    async def _look_up(self, name: bytes) -> bool:
        card = card_of(await self._source.get(name) or b"")
        if card is None or (record := await self._source.own_record(card.key)) is None:
            return True
        if name in _cards_in_record(card.key, record, now_ms=0):
            return True
        if self._conflicts is not None:
            self._losers, self._conflicts = {*_cards_in_log(await self._conflicts())}, None
        return name in self._losers


async def used_cards(
    folder: BackupFolder, snapshot: Snapshot, space: SavedKeyspace, now_ms: int
) -> set[bytes] | None:
    """Return the keys of the cards of the unexpired large values in a backup's keyspace.

    The result is None if a file is damaged. The restore reports that when it reaches the file.
    """
    cards: set[bytes] = set()
    try:
        for segment in space.segments:
            if MANIFEST_MARK in (data := await asyncio.to_thread(folder.read, segment)):
                for record in keys_of(data):
                    if not record.collection:
                        cards.update(_cards_in_record(record.key, record.versions, now_ms))
        for segment in snapshot.conflicts:
            lines = (await asyncio.to_thread(folder.read, segment)).splitlines()
            log = map(decode_conflict, lines)
            cards.update(_cards_in_log(each for each in log if each.keyspace == space.name))
    except CommandError:
        return None
    return cards


def is_unused_part(record: SavedRecord, cards: Container[bytes] | None) -> bool:
    """Return whether a restore skips a record, given the result of `used_cards`."""
    return cards is not None and _is_part(record) and card_key_of(record.key) not in cards


def _is_part(record: SavedRecord) -> bool:
    return not record.collection and is_part_key(record.key) and not is_lease_key(record.key)


def _cards_in_record(key: bytes, record: bytes, now_ms: int) -> Iterator[bytes]:
    versions = saved_contents(record).versions if MANIFEST_MARK in record else ()
    return _cards(key, (each.value for each in versions if each.is_live(now_ms)))


def _cards_in_log(log: Iterable[Conflict]) -> Iterator[bytes]:
    for conflict in log:
        yield from _cards(conflict.key, (each.value or b"" for each in conflict.siblings))


def _cards(key: bytes, values: Iterable[bytes]) -> Iterator[bytes]:
    for value in values:
        with suppress(BadManifest):
            if isinstance(manifest := split(value), Manifest):
                yield manifest.card(key)
