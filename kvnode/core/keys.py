"""Storage keys: one byte string that orders records by partition and names one key.

    token (8, big-endian) | keyspace 00 01 | escape(partition part) 00 01 | sort part

`escape` writes 00 as 00 FF. The token's top bits are the partition, so a partition is one
contiguous range; records with the same partition part are adjacent and in the order of their
sort part, for any bytes. A key in a collection has the collection for its partition part and itself
for its sort part; any other key has no sort part.

A keyspace that was made while the cluster ran is stored under its name, 1F and the epoch that made
it, in digits. So nothing that is left of a dropped one, in a store, a hint or a backup, is ever
read in a later one of its name. The token is of the name alone.

Laws: decode inverts encode; distinct keys have distinct storage keys; within one partition part
the order of storage keys is the order of sort parts. Tests: tests/property/test_key_laws.py.
Source: the tuple layer of FoundationDB uses the same escape.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple, NewType

from kvproto.token import token_bytes

StorageKey = NewType("StorageKey", bytes)
Partition = NewType("Partition", int)

_END = b"\x00\x01"
LIFE_MARK = 0x1F
"""Between a keyspace's name, which is printable, and its life."""
_LIFE = chr(LIFE_MARK)
_TOKEN_BYTES = 8
_HIDDEN = b"\x00\xffkvnode.part\x00\xff"
"""How the partition parts begin, as they are stored, of what large values consist of: see
kvproto.parts."""


class KeyName(NamedTuple):
    """What a user calls a key."""

    keyspace: str
    partition_part: bytes
    sort_part: bytes


def stored_name(keyspace: str, life: int) -> str:
    """Return what the records of one life of a keyspace are stored under; the first has no mark."""
    return f"{keyspace}{_LIFE}{life}" if life else keyspace


def split_stored(stored: str) -> tuple[str, int]:
    """Return the name and the life that `stored_name` was given."""
    name, _, life = stored.partition(_LIFE)
    return name, int(life or 0)


def encode_key(
    keyspace: str, partition_part: bytes, sort_part: bytes = b"", *, life: int = 0
) -> StorageKey:
    """Return the storage key. Costs one hash of the partition part, the same in all lives."""
    part = partition_part
    if b"\x00" in part:
        part = part.replace(b"\x00", b"\x00\xff")
    head = token_bytes(keyspace, partition_part) + _stored_bytes(keyspace, life)
    return StorageKey(head + part + _END + sort_part)


@lru_cache(maxsize=1024)
def _stored_bytes(keyspace: str, life: int) -> bytes:
    return stored_name(keyspace, life).encode() + _END


def decode_key(key: StorageKey) -> KeyName:
    """Return the name that `encode_key` was given.

    Raises:
        ValueError: `key` is not a storage key.
    """
    keyspace, rest = _take(key[_TOKEN_BYTES:])
    partition_part, sort_part = _take(rest)
    return KeyName(keyspace.decode().partition(_LIFE)[0], partition_part, sort_part)


def called(key: bytes) -> bytes:
    """Return what a user calls a key, or an entry of the collection that he has named: the last
    part of `decode_key`, in a third of its time."""
    start = key.index(b"\x00", _TOKEN_BYTES) + 2
    end = key.index(_END, start)
    if end + 2 < len(key):
        return key[end + 2 :]
    return key[start:end].replace(b"\x00\xff", b"\x00")


def is_storage_key(key: bytes) -> bool:
    """Say whether `decode_key` and `keyspace_of` take these bytes. Costs about 0.4 microseconds."""
    first = key.find(b"\x00", _TOKEN_BYTES)
    if first < 0 or key[first : first + 2] != _END or key.find(_END, first + 2) < 0:
        return False
    return key[_TOKEN_BYTES:first].isascii() or _is_text(key[_TOKEN_BYTES:first])


def keyspace_of(key: StorageKey) -> str:
    """Return what the key's keyspace is stored under, with the mark of its life; the name holds no
    NUL, so the first one ends it."""
    return key[_TOKEN_BYTES : key.index(b"\x00", _TOKEN_BYTES)].decode()


def sort_part_at(key: bytes) -> int:
    """Return where a storage key's sort part begins: at its end, if it has none."""
    return key.index(_END, key.index(b"\x00", _TOKEN_BYTES) + 2) + 2


def is_plain(key: bytes) -> bool:
    """Say whether this is what a user calls a key: no entry of a collection, nor part of a value.
    Costs half a microsecond."""
    name = key.index(b"\x00", _TOKEN_BYTES) + 2
    return key.index(_END, name) + 2 == len(key) and not key.startswith(_HIDDEN, name)


def is_part(key: bytes) -> bool:
    """Return whether this is the key of a part of a large value, or of its card."""
    return key.startswith(_HIDDEN, key.index(b"\x00", _TOKEN_BYTES) + 2) and not is_entry(key)


def is_entry(key: bytes) -> bool:
    """Say whether this is an entry of a collection."""
    return sort_part_at(key) < len(key)


def has_head(key: bytes, head: bytes) -> bool:
    """Say whether what follows the key's token begins like this."""
    return key.startswith(head, _TOKEN_BYTES)


def head_of(stored: str, prefix: bytes = b"") -> bytes:
    """Return what follows the token in all storage keys of a keyspace, as its records are stored,
    whose partition part begins with `prefix`."""
    return stored.encode() + _END + prefix.replace(b"\x00", b"\x00\xff")


def keyspace_of_head(head: bytes) -> bytes:
    """Return the stored keyspace name in a result of `head_of`, or empty bytes if it has none."""
    name, end, _ = head.partition(_END)
    return name if end else b""


def partition_of_key(key: StorageKey, bits: int) -> Partition:
    """Return the partition: the top `bits` of the token."""
    return Partition(int.from_bytes(key[:_TOKEN_BYTES], "big") >> (64 - bits))


def partition_bounds(partition: Partition, bits: int) -> tuple[bytes, bytes | None]:
    """Return the range [first, end) of a partition's storage keys; the last one has no end."""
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
    """Split at the first terminator; an escaped NUL is followed by FF, never by 01."""
    end = data.find(_END)
    if end < 0:
        raise ValueError("not a storage key: a terminator is missing")
    return data[:end].replace(b"\x00\xff", b"\x00"), data[end + 2 :]
