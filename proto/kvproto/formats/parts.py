"""The storage format of values that are larger than a record, as written by `kvnode load`.

    key                                -> the value                   up to PART_BYTES, no MARK
    key                                -> MARK "plain" NUL, the value if the value starts with MARK
    key                                -> MARK "parts" NUL, manifest  if the value is larger
    NUL "kvnode.part" NUL id, index    -> PART_BYTES of the value; the last part may be shorter
    NUL "kvnode.part" NUL id, ffffffff -> MARK "card" NUL, card       names the parts' key

    MARK      NUL "kvnode."
    manifest  u8 format 1 | u64 size | u32 part bytes | u32 parts | 32 bytes: name
    name      the first 16 bytes of the value's BLAKE2b-256, then 16 random bytes
              (in older manifests, the last 16 bytes of the BLAKE2b)
    id        32 bytes: BLAKE2b-256 of (u32 length of the key, key, name)
    index     u32; all numbers are big-endian
    card      u8 format 1 | u64 time since which the parts are unreferenced, in ms
              since 1970 (0 while referenced) | u32 parts | the value's key

Invariants:
- `split` is the inverse of `whole`.
- Parts of different keys, or of different values of one key, never share a key. An old manifest
  therefore keeps its parts while a new value is stored, replaced parts can be removed at any time,
  and a manifest that is written last never refers to missing parts.
- Parts and cards never expire. Only the manifest has a TTL, and nodes remove the parts some time
  after it is gone. No change of its TTL can therefore make a manifest outlive its parts.

kvclient._calls.large_values reads and writes this format.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

from kvproto.formats.reserved import HIDDEN_KEY_MARK
from kvproto.formats.reserved import MANIFEST_MARK as MANIFEST_MARK
from kvproto.formats.reserved import MARK as MARK

PART_BYTES = 512 * 1024
"""The size in bytes of each part into which a large value is split.

It is half of the default value size limit, which leaves space for kvnode's prefixes and for lower
limits. If a cluster's `value_bytes` limit is below this, parts have that size instead.
"""

_PLAIN = MARK + b"plain\0"
_PART_KEY = HIDDEN_KEY_MARK
_MANIFEST = struct.Struct(">BQII32s")
MANIFEST_BYTES = len(MANIFEST_MARK) + _MANIFEST.size
_FORMAT = 1
_INDEX = struct.Struct(">I")
SUM_BYTES = 16
_CARD = MARK + b"card\0"
_CARD_INDEX = 0xFFFFFFFF
CARD_KEY_END = _INDEX.pack(_CARD_INDEX)
_CARD_HEAD = struct.Struct(">BQI")


class BadManifest(Exception):
    """A value starts with kvnode's reserved prefix, but is not a manifest that this version can
    read.
    """


class Digest(Protocol):
    """An incremental hash."""

    def update(self, data: bytes, /) -> None:
        """Add data to the hash."""

    def digest(self) -> bytes:
        """Return the hash of the data so far."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """Describes a large value that is split into parts, each stored under a key of its own.

    The manifest is stored under the value's key, in place of the value.
    """

    size: int
    part_bytes: int
    name: bytes
    """A 32-byte id from which the parts' keys are derived. The first 16 bytes are the value's
    checksum.
    """

    @property
    def count(self) -> int:
        """The number of parts."""
        return -(-self.size // self.part_bytes)

    @property
    def is_standard(self) -> bool:
        """Whether kvnode itself could have written this manifest, under some `value_bytes` limit.

        That requires a part size between the size of a manifest and `PART_BYTES`, and a value too
        large for a single record.
        """
        return (
            MANIFEST_BYTES <= self.part_bytes <= PART_BYTES
            and self.size + len(_PLAIN) > self.part_bytes
        )

    def keys(self, key: bytes) -> Iterator[bytes]:
        """Yield the keys of the parts in order. `key` is the value's key."""
        id_ = self._id(key)
        for index in range(self.count):
            yield _PART_KEY + id_ + _INDEX.pack(index)

    def part(self, key: bytes, index: int) -> bytes:
        """Return the key of one part. `key` is the value's key."""
        return _PART_KEY + self._id(key) + _INDEX.pack(index)

    def card(self, key: bytes) -> bytes:
        """Return the key of the card, the record that points from the parts back to the value's
        key.
        """
        return _PART_KEY + self._id(key) + CARD_KEY_END

    def _id(self, key: bytes) -> bytes:
        return hashlib.blake2b(_INDEX.pack(len(key)) + key + self.name, digest_size=32).digest()

    def is_of(self, digest: Digest) -> bool:
        """Return whether `digest` matches the checksum of the stored value."""
        return self.name[:SUM_BYTES] == digest.digest()[:SUM_BYTES]

    def encoded(self) -> bytes:
        """Return the bytes to store under the value's key."""
        fields = (_FORMAT, self.size, self.part_bytes, self.count, self.name)
        return MANIFEST_MARK + _MANIFEST.pack(*fields)


@dataclass(frozen=True, slots=True, kw_only=True)
class Card:
    """A record that is stored with the parts of a large value, and points back to the value's key.

    Nodes use it to find orphaned parts, which no manifest refers to any more.
    """

    count: int
    key: bytes
    """The key of the large value that the parts belong to."""
    lost_ms: int = 0
    """The time since which no manifest has referred to the parts, in ms since 1970.

    It is 0 if the parts are in use, or soon will be.
    """

    def encoded(self) -> bytes:
        """Return the bytes to store for this card."""
        return _CARD + _CARD_HEAD.pack(_FORMAT, self.lost_ms, self.count) + self.key

    def parts(self, name: bytes) -> Iterator[bytes]:
        """Yield the keys of the parts. `name` is the card's own key."""
        for index in range(self.count):
            yield name[: -_INDEX.size] + _INDEX.pack(index)


def is_part_key(key: bytes) -> bool:
    """Return whether a key is reserved for a part of a large value, or for its `Card` record."""
    return key.startswith(_PART_KEY)


def is_card_key(key: bytes) -> bool:
    """Return whether a key is reserved for the `Card` record of a large value's parts."""
    return is_part_key(key) and key.endswith(CARD_KEY_END)


def card_key_of(key: bytes) -> bytes:
    """Return the key of a large value's `Card` record, given that key or the key of any part."""
    return key[: -_INDEX.size] + CARD_KEY_END


def part_index(key: bytes) -> int:
    """Return the position of a part in its value, given the part's key."""
    return int.from_bytes(key[-_INDEX.size :])


def first_part_of(key: bytes) -> bytes:
    """Return the key of a large value's first part, given the key of any part or of its `Card`."""
    return key[: -_INDEX.size] + _INDEX.pack(0)


def card_of(stored: bytes) -> Card | None:
    """Decode the stored `Card` record of a large value, or return None if the bytes are not one."""
    head = len(_CARD) + _CARD_HEAD.size
    if not stored.startswith(_CARD) or len(stored) <= head:
        return None
    form, lost_ms, count = _CARD_HEAD.unpack_from(stored, len(_CARD))
    return Card(count=count, key=stored[head:], lost_ms=lost_ms) if form == _FORMAT else None


def digest(data: bytes = b"") -> Digest:
    """Return an incremental BLAKE2b hash. The first half of its digest is a large value's
    checksum.
    """
    return hashlib.blake2b(data, digest_size=32)


def whole(data: bytes) -> bytes:
    """Return the bytes to store for a value that fits in one record.

    A value that starts with the reserved prefix `MARK` is escaped.
    """
    return _PLAIN + data if data.startswith(MARK) else data


def is_plain(stored: bytes) -> bool:
    """Return whether the stored bytes are an ordinary value that the function `whole` has
    escaped.
    """
    return stored.startswith(_PLAIN + MARK)


def split(value: bytes) -> bytes | Manifest:
    """Decode stored bytes into the value itself, or the manifest of its parts.

    Raises:
        BadManifest: The bytes start with MARK, but are neither an escaped value nor a valid
            manifest.
    """
    if not value.startswith(MARK):
        return value
    if is_plain(value):
        return value[len(_PLAIN) :]
    return _manifest(value)


def _manifest(value: bytes) -> Manifest:
    body = value[len(MANIFEST_MARK) :]
    if not value.startswith(MANIFEST_MARK) or len(body) != _MANIFEST.size:
        raise BadManifest(
            "the value starts with the prefix that kvnode reserves for large values, but is not "
            "a valid manifest (the index of a large value's chunks)"
        )
    form, size, part_bytes, count, name = _MANIFEST.unpack(body)
    if form != _FORMAT:
        raise BadManifest(
            f"a large value's manifest (the index of its chunks) has format {form}, but this "
            f"version reads only format {_FORMAT}: upgrade kvnode and kvclient"
        )
    if part_bytes < 1:
        raise BadManifest(
            "a large value's manifest (the index of its chunks) is corrupt: it has a chunk size "
            "of 0"
        )
    manifest = Manifest(size=size, part_bytes=part_bytes, name=name)
    if manifest.count != count:
        raise BadManifest(
            f"a large value's manifest (the index of its chunks) is corrupt: it lists {count:,} "
            f"chunks, but {size:,} bytes need {manifest.count:,} chunks of {part_bytes:,} bytes"
        )
    return manifest
