"""Remembers the large values whose manifests have left this node's records.

Such a value was uploaded completely, so its parts do not need the day that protects an upload.
kvnode.core.jobs.replaced_parts removes them. An entry is written in the same batch as the record,
so it survives a crash, and a delete can add one on a full disk. It is in Family.META:

    "replaced/" | storage key of the card -> u64 replaced ms | u64 written ms | u64 size |
        u8 has lost a conflict | storage key of the value

An entry proves nothing about other replicas, and losing one only leaves the parts to the scrub
(kvnode.runtime.clients.orphaned_parts).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import NamedTuple

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import StorageKey, encode_key, keyspace_of, split_stored
from kvnode.core.replica.large_values import large_values_in
from kvnode.core.versions.dvvset import EMPTY, Record, find
from kvnode.core.versions.record import DamagedRecord, decode
from kvproto.formats.parts import MANIFEST_MARK

REPLACED, REPLACED_END = b"replaced/", b"replaced0"
ENTRIES_MAX = 65_536
_ENTRY = struct.Struct("<QQQ?")
_SEARCHED_BYTES = 64 << 10
"""A longer record with a single version holds a plain value, so it is not searched."""


class ReplacedValue(NamedTuple):
    """A large value that was overwritten, was deleted, has expired or has lost a conflict."""

    replaced_ms: int
    written_ms: int
    size: int
    has_lost: bool
    """Whether the value lost a conflict, so that the conflict log still offers its manifest."""
    key: StorageKey


def may_hold_manifest(data: bytes) -> bool:
    """Return whether an encoded record needs to be decoded to look for a manifest."""
    return (len(data) < _SEARCHED_BYTES or data[1] > 1) and MANIFEST_MARK in data


def cards_of(key: StorageKey, record: Record) -> dict[StorageKey, tuple[int, int]]:
    """Return the time of writing and the size of a record's large values, by their cards."""
    name, generation = split_stored(keyspace_of(key))
    return {
        encode_key(name, card, generation=generation): (value.written_ms, value.size)
        for card, value in large_values_in(key, record).items()
    }


class ReplacedValues:
    """The replaced large values whose parts may still exist, by the storage keys of their cards."""

    __slots__ = ("entries",)

    def __init__(self) -> None:
        self.entries: dict[StorageKey, ReplacedValue] = {}

    def load(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Take the stored entries."""
        for name, data in pairs:
            replaced_ms, written_ms, size, has_lost = _ENTRY.unpack_from(data)
            self.entries[StorageKey(name.removeprefix(REPLACED))] = ReplacedValue(
                replaced_ms, written_ms, size, has_lost, StorageKey(data[_ENTRY.size :])
            )

    def on_commit(
        self, key: StorageKey, old: bytes, new: bytes | None, now_ms: int, batch: WriteBatch
    ) -> None:
        """Add the large values that the record `old` holds, and its successor does not."""
        try:
            before, after = decode(key, old), decode(key, new) if new else EMPTY
        except DamagedRecord:
            return  # The other replicas have the same entries.
        has_lost = bool(new) and all(find(before, version.dot) for version in after.versions)
        kept = cards_of(key, after)
        for card, (written_ms, size) in cards_of(key, before).items():
            if card not in kept and (card in self.entries or len(self.entries) < ENTRIES_MAX):
                value = self.entries[card] = ReplacedValue(now_ms, written_ms, size, has_lost, key)
                batch.put(Family.META, REPLACED + card, _ENTRY.pack(*value[:-1]) + key)

    def forget(self, card: StorageKey, batch: WriteBatch) -> None:
        """Remove an entry."""
        del self.entries[card]
        batch.delete(Family.META, REPLACED + card)
