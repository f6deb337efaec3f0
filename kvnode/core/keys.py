"""Encodes storage keys, which identify records and order them by partition.

    token (8, big-endian) | keyspace 00 01 | escape(partition part) 00 01 | sort part

`escape` writes the byte 00 as 00 FF, like FoundationDB's tuple layer. The top bits of the token are
the partition, so a partition is one contiguous range. For an entry of a collection, the partition
part is the collection's name and the sort part is the entry's key. Any other key has no sort part.

A keyspace that was created at run time is stored under its name, the byte 1F and its generation,
which is the epoch of its creation in decimal digits. Data that a dropped keyspace left in a store,
a hint or a backup is therefore never read by a later keyspace of the same name. The token does not
depend on the generation.

Invariants:
- Distinct keys have distinct storage keys, and `decode_key` inverts `encode_key`.
- Storage keys with the same partition part are ordered by their sort parts.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import NamedTuple, NewType

from kvnode.core.typed_keys import MEMBER_MARK
from kvproto.formats.reserved import CACHE_LOCK_DIGITS, CACHE_LOCK_SUFFIX
from kvproto.formats.token import token_bytes

StorageKey = NewType("StorageKey", bytes)
Partition = NewType("Partition", int)

_END = b"\x00\x01"
GENERATION_MARK = 0x1F
"""The separator byte between a keyspace's name and its generation (the epoch of its creation) in a
storage key. It cannot occur in a name, because names are printable.
"""
_GENERATION = chr(GENERATION_MARK)
_TOKEN_BYTES = 8
_HIDDEN = b"\x00\xffkvnode.part\x00\xff"
"""The prefix, in escaped form, of the internal keys that hold the chunks (parts) of large values.
See kvproto.formats.parts.
"""
CACHE_LOCK_MARK = CACHE_LOCK_SUFFIX + _END
CACHE_LOCK_AT = slice(-CACHE_LOCK_DIGITS - len(CACHE_LOCK_MARK), -CACHE_LOCK_DIGITS)
"""Where the storage key of a lock of `get_or_set` has that mark. This rules most keys out fast."""
_CACHE_LOCK_ENTRY = re.compile(rb"[0-9a-f]{%d}" % CACHE_LOCK_DIGITS)


class KeyName(NamedTuple):
    """A key as the user names it: a keyspace and a key, or a keyspace, a collection and an entry's
    key.
    """

    keyspace: str
    partition_part: bytes
    sort_part: bytes


def stored_name(keyspace: str, generation: int) -> str:
    """Return a keyspace's name in storage: its name plus its generation (the epoch of its
    creation).

    Generation 0, of keyspaces that were created with the cluster, adds no suffix.
    """
    return f"{keyspace}{_GENERATION}{generation}" if generation else keyspace


def split_stored(stored: str) -> tuple[str, int]:
    """Split a stored keyspace name into the user's name for it and its generation (the epoch of its
    creation).
    """
    name, _, generation = stored.partition(_GENERATION)
    return name, int(generation or 0)


def encode_key(
    keyspace: str, partition_part: bytes, sort_part: bytes = b"", *, generation: int = 0
) -> StorageKey:
    """Return the storage key for a user's key.

    `generation` is the epoch in which the keyspace was created. It does not affect the token.
    """
    part = partition_part
    if 0 in part:  # Searching for a number is several times as fast as searching for bytes.
        part = part.replace(b"\x00", b"\x00\xff")
    head = token_bytes(keyspace, partition_part) + _stored_bytes(keyspace, generation)
    return StorageKey(head + part + _END + sort_part)


@lru_cache(maxsize=1024)
def _stored_bytes(keyspace: str, generation: int) -> bytes:
    return stored_name(keyspace, generation).encode() + _END


def decode_key(key: StorageKey) -> KeyName:
    """Return the keyspace and key that a storage key encodes.

    Raises:
        ValueError: `key` is not a storage key.
    """
    keyspace, rest = _take(key[_TOKEN_BYTES:])
    partition_part, sort_part = _take(rest)
    return KeyName(keyspace.decode().partition(_GENERATION)[0], partition_part, sort_part)


def called(key: bytes) -> bytes:
    """Return the user's key from a storage key. For an entry of a collection, return the entry's
    key.

    This is three times as fast as `decode_key`.
    """
    start = key.index(b"\x00", _TOKEN_BYTES) + 2
    end = key.index(_END, start)
    if end + 2 < len(key):
        return key[end + 2 :]
    return key[start:end].replace(b"\x00\xff", b"\x00")


def is_storage_key(key: bytes) -> bool:
    """Return whether these bytes are a well-formed storage key. Takes about 0.4 µs."""
    first = key.find(b"\x00", _TOKEN_BYTES)
    if first < 0 or key[first : first + 2] != _END or key.find(_END, first + 2) < 0:
        return False
    return key[_TOKEN_BYTES:first].isascii() or _is_text(key[_TOKEN_BYTES:first])


def keyspace_of(key: StorageKey) -> str:
    """Return the stored name of the key's keyspace, which includes the epoch of its creation."""
    return key[_TOKEN_BYTES : key.index(b"\x00", _TOKEN_BYTES)].decode()


def sort_part_at(key: bytes) -> int:
    """Return the offset in a storage key at which a collection entry's key (the sort part) begins.

    For any other key, this is the length of the storage key.
    """
    return key.index(_END, key.index(b"\x00", _TOKEN_BYTES) + 2) + 2


def is_plain(key: bytes) -> bool:
    """Return whether this is an ordinary key, and neither a collection entry nor a large value's
    chunk.
    """
    name = key.index(b"\x00", _TOKEN_BYTES) + 2
    return key.index(_END, name) + 2 == len(key) and not key.startswith(_HIDDEN, name)


def is_part(key: bytes) -> bool:
    """Return whether this is an internal key of a large value.

    Such a key holds either a chunk of the value, or the record that names the user's key to which
    the chunks belong.
    """
    return key.startswith(_HIDDEN, key.index(b"\x00", _TOKEN_BYTES) + 2) and not is_entry(key)


def is_entry(key: bytes) -> bool:
    """Return whether this is the key of an entry of a collection."""
    return sort_part_at(key) < len(key)


def is_member(key: bytes) -> bool:
    """Return whether this is the key of an entry that holds a member of a typed key."""
    return key.find(MEMBER_MARK) > 0 and key.startswith(MEMBER_MARK, sort_part_at(key))


def is_cache_lock(key: bytes) -> bool:
    """Return whether this is the key of a lock that `get_or_set` holds while it computes."""
    at = sort_part_at(key)
    return key.endswith(CACHE_LOCK_MARK, 0, at) and bool(_CACHE_LOCK_ENTRY.fullmatch(key, at))


def members_of(key: bytes) -> tuple[bytes, bytes]:
    """Return the range [first, end) of the members in the collection of a storage key."""
    first = key[: sort_part_at(key)] + MEMBER_MARK
    return first, first[:-1] + b"\x01"


def has_head(key: bytes, head: bytes) -> bool:
    """Return whether a storage key, without its leading 8-byte token (hash), begins with `head`."""
    return key.startswith(head, _TOKEN_BYTES)


def head_of(stored: str, prefix: bytes = b"") -> bytes:
    """Return the bytes that follow the token (hash) in every storage key of the keyspace `stored`
    whose user key begins with `prefix`.
    """
    return stored.encode() + _END + prefix.replace(b"\x00", b"\x00\xff")


def keyspace_of_head(head: bytes) -> bytes:
    """Return the stored keyspace name with which a result of `head_of` begins, or empty bytes if
    `head` contains no complete name.
    """
    name, end, _ = head.partition(_END)
    return name if end else b""


def partition_of_key(key: StorageKey, bits: int) -> Partition:
    """Return a storage key's partition, which is the top `bits` bits of the key's token (hash)."""
    return Partition(int.from_bytes(key[:_TOKEN_BYTES], "big") >> (64 - bits))


def partition_bounds(partition: Partition, bits: int) -> tuple[bytes, bytes | None]:
    """Return the range [first, end) of a partition's storage keys. For the last partition, `end` is
    None.
    """
    width = 64 - bits
    first = (partition << width).to_bytes(_TOKEN_BYTES, "big")
    if partition + 1 == 1 << bits:
        return first, None
    return first, ((partition + 1) << width).to_bytes(_TOKEN_BYTES, "big")


def _is_text(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


def _take(data: bytes) -> tuple[bytes, bytes]:
    """Split off and unescape the first field of a storage key, and return it with the remainder.

    The field ends at the first 00 01. That is unambiguous, because a NUL in a field is escaped as
    00 FF.
    """
    end = data.find(_END)
    if end < 0:
        raise ValueError("invalid storage key: a terminator is missing")
    return data[:end].replace(b"\x00\xff", b"\x00"), data[end + 2 :]
