"""What a backup keeps of a keyspace: its keys in the order in which they lie, cut into segments.

    u32 bytes | collection | u32 bytes | key | u32 bytes | versions

Little-endian. Versions are as nodes give and take them (kvnode.core.versions.saved). Nothing of it
depends on which nodes held them: the same state gives the same bytes.

A segment ends where a key's name says so. So after a change in the middle the segments that follow
are, soon, the old ones again, and are not written anew. Laws: `keys_of` inverts `packed`; segments
are bounded. Tests: tests/unit/cli/backup/test_segments.py. Source: content-defined chunking, as in
LBFS (SOSP 2001). Left out: files (`folder`).
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.core.versions.saved import saved_versions
from kvproto.parts import is_part_key

SEGMENT_LEAST = 1 << 20
SEGMENT_MOST = 16 << 20
"""Bytes, but for the last key of one."""
_ENDS_ONE_OF = 64
"""So many keys follow the least, on average, until one ends its segment."""
_SIZE = struct.Struct("<I")


class DamagedSegment(Exception):
    """These bytes are no segment."""


class Segment(NamedTuple):
    """Some keys that follow one another."""

    data: bytes
    keys: int


def packed(key: SavedRecord) -> bytes:
    """Return the bytes of a key."""
    return b"".join([_SIZE.pack(len(part)) + part for part in key])


def keys_of(data: bytes) -> Iterator[SavedRecord]:
    """Yield the keys of a segment. Raises: DamagedSegment."""
    at = 0
    while at < len(data):
        collection, at = _part(data, at)
        key, at = _part(data, at)
        versions, at = _part(data, at)
        yield SavedRecord(collection, key, versions)


class Cutter:
    """Cuts keys, in their order, into segments."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._size = 0

    def add(self, key: SavedRecord) -> Segment | None:
        """Take one more; return the segment that it ends."""
        data = packed(key)
        self._parts.append(data)
        self._size += len(data)
        if self._size < SEGMENT_LEAST:
            return None  # nearly always
        is_end = zlib.crc32(key.key, zlib.crc32(key.collection)) % _ENDS_ONE_OF == 0
        return self.end() if is_end or self._size >= SEGMENT_MOST else None

    def end(self) -> Segment | None:
        """Return what is left, if anything."""
        if not self._parts:
            return None
        segment = Segment(b"".join(self._parts), len(self._parts))
        self._parts, self._size = [], 0
        return segment


def _part(data: bytes, at: int) -> tuple[bytes, int]:
    start = at + _SIZE.size
    end = start + int.from_bytes(data[at:start], "little")
    if max(start, end) > len(data):
        raise DamagedSegment("it is cut short")
    return data[start:end], end


def count_keys(records: Iterable[SavedRecord]) -> int:
    """Count the records that users know as keys: not tombstones, nor the parts of large values."""
    return sum(
        (bool(record.collection) or not is_part_key(record.key))
        and not all(one.is_deleted for one in saved_versions(record.versions))
        for record in records
    )
