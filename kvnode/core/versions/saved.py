"""What a backup keeps of a record: its versions as they were written, and nothing of who held them.

    u8 versions | of each: u8 flags (1: deleted) | u64 timestamp | 16 write id | u64 expires ms |
                           u32 value bytes | value

Little-endian, by timestamp and write id. Versions are those that nothing has superseded; of a
counter its number, as writers' totals mean nothing in another cluster.

Laws: the same state gives the same bytes, whichever nodes held it; `saved_versions` inverts
`packed`. Tests: tests/unit/core/versions/test_saved.py. Source: docs/backup.md.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvnode.core.keys import StorageKey
from kvnode.core.versions.counter_read import count_of, is_counter, shown
from kvnode.core.versions.layout import META, TOMBSTONE, VOTE, VOTE_HEAD, core_end
from kvnode.core.versions.record import decode

_DELETED = 1
_VERSION = struct.Struct("<BQ16sQI")
_ONE = bytes((1,))
_STAMP, _FLAGS, _TYPE, _EXTRA = 16, 52, 53, 54
"""Where these lie within a META. From the stamp to the flags it is what is kept of a version."""


class DamagedSave(Exception):
    """These bytes are not what is kept of a record."""


class SavedVersion(NamedTuple):
    """A value, or a deletion, as somebody wrote it."""

    timestamp: int
    write_id: bytes
    expires_ms: int
    is_deleted: bool
    value: bytes


def saved(key: StorageKey, record: bytes) -> bytes:
    """Return what is kept of a sound record. Costs a microsecond for one of a single version."""
    end = core_end(record)
    meta = end - META.size
    if record[1] == 1 and not record[meta + _TYPE]:
        votes, extra = end + VOTE_HEAD.size, record[meta + _EXTRA] | record[meta + _EXTRA + 1] << 8
        value = votes + VOTE.size * (record[votes - 2] | record[votes - 1] << 8) + extra
        flags = bytes((record[meta + _FLAGS] & TOMBSTONE,))
        return _ONE + flags + record[meta + _STAMP : meta + _FLAGS] + record[value:]
    held = decode(key, record, is_verified=True)
    versions = held.versions
    if is_counter(held):
        base = count_of(held).base
        versions = (shown(held, 0)._replace(expires_ms=base.expires_ms if base else 0),)
    return packed(
        SavedVersion(one.timestamp, one.write_id, one.expires_ms, one.is_tombstone, one.value)
        for one in versions
    )


def packed(versions: Iterable[SavedVersion]) -> bytes:
    """Return the bytes of versions."""
    ordered = sorted(versions)
    parts = [bytes((len(ordered),))]
    for stamp, write_id, expires_ms, is_deleted, value in ordered:
        flags = _DELETED * is_deleted
        parts += (_VERSION.pack(flags, stamp, write_id, expires_ms, len(value)), value)
    return b"".join(parts)


def saved_versions(data: bytes) -> Sequence[SavedVersion]:
    """Return what is kept of a record. Raises: DamagedSave."""
    found, at = [], 1
    try:
        for _ in range(data[0]):
            flags, stamp, write_id, expires_ms, size = _VERSION.unpack_from(data, at)
            at += _VERSION.size + size
            value = data[at - size : at]
            found.append(SavedVersion(stamp, write_id, expires_ms, flags == _DELETED, value))
    except (struct.error, IndexError) as exc:
        raise DamagedSave("it is cut short") from exc
    if at != len(data):
        raise DamagedSave(f"it ends at {at} of {len(data)} bytes")
    return found
