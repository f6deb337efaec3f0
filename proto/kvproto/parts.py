"""How values larger than a record are stored: the format that `kvnode load` writes.

    a key                             -> its value                     up to PART_BYTES, no mark
    a key                             -> MARK "plain" NUL, its value   if that begins with MARK
    a key                             -> MARK "parts" NUL, manifest    if it is larger
    NUL "kvnode.part" NUL id, index   -> PART_BYTES of it, the last one fewer
    NUL "kvnode.part" NUL id, ffffffff -> MARK "card" NUL, card: whose parts these are

    MARK      NUL "kvnode."
    manifest  u8 format 1 | u64 size | u32 part bytes | u32 parts | 32 bytes: name
    name      the first 16 bytes of the value's BLAKE2b-256, then 16 random ones (older versions:
              the last 16 of the BLAKE2b)
    id        32 bytes: BLAKE2b-256 of (u32 length of the key, key, name)
    index     u32; all numbers big-endian
    card      u8 format 1 | u64 ms since 1970 from which on nothing names the parts, 0: something
              does | u32 parts | the value's key

Laws: `split` of what is stored inverts `whole`; parts of two keys, and of two values of one key,
never share a key. So an old manifest keeps its parts while a new value is stored, what was replaced
can be removed whatever else is going on, and a manifest that is written last never points at parts
that are not there. Parts and cards never expire: only the manifest has a TTL, and nodes remove the
parts some time after it is gone. So no change of the manifest's TTL can make it outlive its parts.
Tests: tests/unit/test_parts.py; docs/client.md tells it to other languages.
Left out: reading and removing them (kvclient._calls.large_values).
"""

from __future__ import annotations

import hashlib
import secrets
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

PART_BYTES = 512 * 1024
"""Half of what a value may be by default: room for marks and for smaller limits. Where a cluster's
`value_bytes` is less than this, parts have that size instead."""

MARK = b"\0kvnode."
_PLAIN = MARK + b"plain\0"
MANIFEST_MARK = MARK + b"parts\0"
_PART_KEY = b"\0kvnode.part\0"
_MANIFEST = struct.Struct(">BQII32s")
MANIFEST_BYTES = len(MANIFEST_MARK) + _MANIFEST.size
_FORMAT = 1
_INDEX = struct.Struct(">I")
_SUM_BYTES = 16
_CARD = MARK + b"card\0"
_CARD_INDEX = 0xFFFFFFFF
CARD_KEY_END = _INDEX.pack(_CARD_INDEX)
_CARD_HEAD = struct.Struct(">BQI")


class BadManifest(Exception):
    """A value bears the mark of a manifest and is none that this version understands."""


class Digest(Protocol):
    """A running hash."""

    def update(self, data: bytes, /) -> None:
        """Take in more."""

    def digest(self) -> bytes:
        """Return the hash of all so far."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """What stands at the key of a value that is stored in parts."""

    size: int
    part_bytes: int
    name: bytes
    """32 bytes, of which the first 16 tell what the value is."""

    @property
    def count(self) -> int:
        """How many parts there are."""
        return -(-self.size // self.part_bytes)

    @property
    def is_standard(self) -> bool:
        """Whether kvnode itself may have written it, under any `value_bytes` limit.

        The limit leaves room for the manifest, and the value did not fit into one record.
        """
        return (
            MANIFEST_BYTES <= self.part_bytes <= PART_BYTES
            and self.size + len(_PLAIN) > self.part_bytes
        )

    def keys(self, key: bytes) -> Iterator[bytes]:
        """Yield the keys of the parts in order; `key` is the value's."""
        id_ = self._id(key)
        for index in range(self.count):
            yield _PART_KEY + id_ + _INDEX.pack(index)

    def card(self, key: bytes) -> bytes:
        """Return the key of the parts' card."""
        return _PART_KEY + self._id(key) + CARD_KEY_END

    def _id(self, key: bytes) -> bytes:
        return hashlib.blake2b(_INDEX.pack(len(key)) + key + self.name, digest_size=32).digest()

    def is_of(self, digest: Digest) -> bool:
        """Say whether a value with this digest is the one that was stored."""
        return self.name[:_SUM_BYTES] == digest.digest()[:_SUM_BYTES]

    def encoded(self) -> bytes:
        """Return what stands at the value's key."""
        fields = (_FORMAT, self.size, self.part_bytes, self.count, self.name)
        return MANIFEST_MARK + _MANIFEST.pack(*fields)


@dataclass(frozen=True, slots=True, kw_only=True)
class Card:
    """What stands beside parts, so that they are found once nothing names them any more."""

    count: int
    key: bytes
    """Of the value."""
    lost_ms: int = 0
    """Since when nothing names them, ms since 1970; 0: something does, or soon will."""

    def encoded(self) -> bytes:
        """Return what is stored."""
        return _CARD + _CARD_HEAD.pack(_FORMAT, self.lost_ms, self.count) + self.key

    def parts(self, name: bytes) -> Iterator[bytes]:
        """Yield the keys of the parts; `name` is the card's own."""
        for index in range(self.count):
            yield name[: -_INDEX.size] + _INDEX.pack(index)


def is_part_key(key: bytes) -> bool:
    """Return whether a key is reserved for a part or a card."""
    return key.startswith(_PART_KEY)


def is_card_key(key: bytes) -> bool:
    """Say whether a card stands under this key, if anything of ours does."""
    return is_part_key(key) and key.endswith(CARD_KEY_END)


def card_key_of(key: bytes) -> bytes:
    """Return the key of the card that belongs to a part. A card belongs to itself."""
    return key[: -_INDEX.size] + CARD_KEY_END


def first_part_of(key: bytes) -> bytes:
    """Return the key of the first part of the value that a part or a card belongs to."""
    return key[: -_INDEX.size] + _INDEX.pack(0)


def card_of(stored: bytes) -> Card | None:
    """Return the card that is stored, if it is one."""
    head = len(_CARD) + _CARD_HEAD.size
    if not stored.startswith(_CARD) or len(stored) <= head:
        return None
    form, lost_ms, count = _CARD_HEAD.unpack_from(stored, len(_CARD))
    return Card(count=count, key=stored[head:], lost_ms=lost_ms) if form == _FORMAT else None


def digest(data: bytes = b"") -> Digest:
    """Return the running hash of which manifests carry a half."""
    return hashlib.blake2b(data, digest_size=32)


def manifest_of(size: int, digest: Digest, part_bytes: int = PART_BYTES) -> Manifest:
    """Return a manifest, unlike any other, of a value that is about to be stored."""
    name = digest.digest()[:_SUM_BYTES] + secrets.token_bytes(_SUM_BYTES)
    return Manifest(size=size, part_bytes=part_bytes, name=name)


def whole(data: bytes) -> bytes:
    """Return what is stored for a value in one piece."""
    return _PLAIN + data if data.startswith(MARK) else data


def is_plain(stored: bytes) -> bool:
    """Say whether this is what `whole` makes of values that bear the mark."""
    return stored.startswith(_PLAIN + MARK)


def split(value: bytes) -> bytes | Manifest:
    """Return what is meant by what is stored: a value, or the manifest of its parts.

    Raises: BadManifest.
    """
    if not value.startswith(MARK):
        return value
    if is_plain(value):
        return value[len(_PLAIN) :]
    return _manifest(value)


def _manifest(value: bytes) -> Manifest:
    body = value[len(MANIFEST_MARK) :]
    if not value.startswith(MANIFEST_MARK) or len(body) != _MANIFEST.size:
        raise BadManifest("a mark of this program's, but no manifest")
    form, size, part_bytes, count, name = _MANIFEST.unpack(body)
    if form != _FORMAT:
        raise BadManifest(f"a manifest of format {form}; this version reads {_FORMAT}")
    if part_bytes < 1:
        raise BadManifest("a manifest with parts of no bytes")
    manifest = Manifest(size=size, part_bytes=part_bytes, name=name)
    if manifest.count != count:
        raise BadManifest(f"a manifest of {count} parts for {size} bytes")
    return manifest
