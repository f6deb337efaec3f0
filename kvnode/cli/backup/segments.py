"""Encodes a keyspace's records in scan order, and splits them into segments.

    u32 bytes | collection | u32 bytes | key | u32 bytes | versions

Lengths are little-endian. Versions use the format of kvnode.core.versions.saved. The encoding does
not depend on which nodes stored the data, so the same state produces the same bytes.

Segment boundaries depend on a hash of the key (content-defined chunking, as in LBFS, SOSP 2001).
After a change in the middle of a keyspace, the boundaries soon match the previous backup's again,
and the unchanged segments are reused.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.saved import is_saved_value, saved_contents
from kvproto.formats.parts import is_part_key

SEGMENT_LEAST = 1 << 20
SEGMENT_MOST = 16 << 20
"""The maximum size of a backup data file (segment) in bytes. The record that reaches this size is
the segment's last.
"""
_ENDS_ONE_OF = 64
"""Once a segment has its minimum size, each further key ends it with a probability of one in this
number, decided by the key's hash.
"""
_SIZE = struct.Struct("<I")


class DamagedSegment(Exception):
    """The bytes are not a valid segment."""


class Segment(NamedTuple):
    """A sequence of consecutive encoded records."""

    data: bytes
    keys: int


def packed(key: SavedRecord) -> bytes:
    """Encode a record."""
    collection, name, versions = key
    size = _SIZE.pack
    return b"".join(
        (size(len(collection)), collection, size(len(name)), name, size(len(versions)), versions)
    )


def keys_of(data: bytes) -> Iterator[SavedRecord]:
    """Decode and yield the records of a backup data file (segment). Raises DamagedSegment if it is
    malformed.
    """
    at = 0
    while at < len(data):
        collection, at = _part(data, at)
        key, at = _part(data, at)
        versions, at = _part(data, at)
        yield SavedRecord(collection, key, versions)


class Segmenter:
    """Splits an ordered stream of records into segments."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._size = 0

    def add(self, key: SavedRecord) -> Segment | None:
        """Add a record; return the finished segment if this record ends it."""
        data = packed(key)
        self._parts.append(data)
        self._size += len(data)
        if self._size < SEGMENT_LEAST:
            return None
        is_end = zlib.crc32(key.key, zlib.crc32(key.collection)) % _ENDS_ONE_OF == 0
        return self.end() if is_end or self._size >= SEGMENT_MOST else None

    def end(self) -> Segment | None:
        """Finish the current segment and return it, or None if it is empty."""
        if not self._parts:
            return None
        segment = Segment(b"".join(self._parts), len(self._parts))
        self._parts, self._size = [], 0
        return segment


def _part(data: bytes, at: int) -> tuple[bytes, int]:
    start = at + _SIZE.size
    end = start + int.from_bytes(data[at:start], "little")
    if max(start, end) > len(data):
        raise DamagedSegment("the backup's data file is truncated")
    return data[start:end], end


def is_member(record: SavedRecord) -> bool:
    """Return whether a record holds a member of a typed key."""
    return bool(record.collection) and record.key.startswith(MEMBER_MARK)


def count_keys(records: Iterable[SavedRecord]) -> int:
    """Count the records that are user-visible keys, which excludes tombstones, the chunks of large
    values and the members of typed keys.
    """
    return sum(map(is_key, records))


def is_key(record: SavedRecord) -> bool:
    """Return whether `count_keys` counts a record."""
    if is_member(record) if record.collection else is_part_key(record.key):
        return False
    if is_saved_value(record.versions):
        return True
    versions, header, _ = saved_contents(record.versions)
    is_typed = header is not None and header.type_at(0) is not None
    return is_typed or not all(one.is_deleted for one in versions)
