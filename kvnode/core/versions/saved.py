"""The backup encoding of a record: its versions, without dots, context or votes.

    u8 versions | of each: u8 flags (1: deleted) | u64 timestamp | 16 write id | u64 expires ms |
                           u32 value bytes | value

Integers are little-endian, and versions are sorted by timestamp and write id. A counter is saved as
its number, because the writers' totals mean nothing in another cluster. The same state gives the
same bytes on every replica, and `saved_versions` inverts `packed`. See docs/backup.md.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvnode.core.keys import StorageKey
from kvnode.core.versions.layout import META, TOMBSTONE, VOTE, VOTE_HEAD, metadata_end
from kvnode.core.versions.record import decode
from kvnode.core.versions.types.table import visible

_DELETED = 1
_VERSION = struct.Struct("<BQ16sQI")
_ONE = bytes((1,))
_STAMP, _FLAGS, _TYPE, _EXTRA = 16, 52, 53, 54
"""Byte offsets of fields within a version's metadata (META). A backup copies the bytes from the
timestamp up to the flags unchanged.
"""


class DamagedSave(Exception):
    """The bytes are not a valid backup encoding of a record."""


class SavedVersion(NamedTuple):
    """A value or tombstone in a backup."""

    timestamp: int
    write_id: bytes
    expires_ms: int
    is_deleted: bool
    value: bytes


def saved(key: StorageKey, record: bytes) -> bytes:
    """Return the backup encoding of a verified record.

    For a record with a single version, this takes about a microsecond.
    """
    end = metadata_end(record)
    meta = end - META.size
    if record[1] == 1 and not record[meta + _TYPE]:
        votes, extra = end + VOTE_HEAD.size, record[meta + _EXTRA] | record[meta + _EXTRA + 1] << 8
        value = votes + VOTE.size * (record[votes - 2] | record[votes - 1] << 8) + extra
        flags = bytes((record[meta + _FLAGS] & TOMBSTONE,))
        return _ONE + flags + record[meta + _STAMP : meta + _FLAGS] + record[value:]
    return packed(
        SavedVersion(one.timestamp, one.write_id, one.expires_ms, one.is_tombstone, one.value)
        for one in visible(decode(key, record, is_verified=True), now_ms=0)
    )


def packed(versions: Iterable[SavedVersion]) -> bytes:
    """Encode versions for a backup."""
    ordered = sorted(versions)
    parts = [bytes((len(ordered),))]
    for stamp, write_id, expires_ms, is_deleted, value in ordered:
        flags = _DELETED * is_deleted
        parts += (_VERSION.pack(flags, stamp, write_id, expires_ms, len(value)), value)
    return b"".join(parts)


def saved_versions(data: bytes) -> Sequence[SavedVersion]:
    """Decode the versions of a record in a backup.

    Raises:
        DamagedSave: The data is truncated or too long.
    """
    found, at = [], 1
    try:
        for _ in range(data[0]):
            flags, stamp, write_id, expires_ms, size = _VERSION.unpack_from(data, at)
            at += _VERSION.size + size
            value = data[at - size : at]
            found.append(SavedVersion(stamp, write_id, expires_ms, flags == _DELETED, value))
    except (struct.error, IndexError) as exc:
        raise DamagedSave("it is truncated") from exc
    if at != len(data):
        raise DamagedSave(f"its contents end after {at} bytes, but it has {len(data)} bytes")
    return found
