"""The stored form of the journal, which docs/internals/storage-format.md describes.

The entries that one turn adds to one keyspace are stored together as a *block*, so that the cost of
a write to the store is shared among them. Everything is in Family.META, because a new column family
would keep the previous release from opening the store.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import cast

from kvnode.core.keys import StorageKey
from kvnode.core.messages.journal import JournalEntry, JournalSource

JOURNAL = b"journal/"
"""The prefix of all of the journal's keys."""
STATE = JOURNAL + b"state/"
"""The key of NODE_STATE. With a stored keyspace name appended, it is that of a KEYSPACE_STATE."""
STATE_END = JOURNAL + b"state0"
NODE_STATE = struct.Struct("<QQQ")
KEYSPACE_STATE = struct.Struct("<QQQ")
_BLOCKS = JOURNAL + b"block/"
_TIMERS = JOURNAL + b"timer/"
_COPY = b"\x02"
"""Begins the name of a former member's journal. No keyspace name has this byte."""
_HEADER = struct.Struct("<QH")
_EXPIRY = struct.Struct("<HQ")


def copy_name(holder_id: int, source: JournalSource) -> bytes:
    """Return the name that stands in for the keyspace's in the keys of a copied journal.

    It includes the id of the holder's own journal, so that a copy is void once the holder's store
    may have lost data.
    """
    return b"%b%d/%d/%d/%b" % (_COPY, holder_id, *source)


def source_of(name: bytes) -> JournalSource | None:
    """Return the source in a result of `copy_name`, or None for the name of a keyspace."""
    if not name.startswith(_COPY):
        return None
    _, member, journal_id, keyspace = name.split(b"/", 3)
    return JournalSource(int(member), int(journal_id), keyspace)


def timer_key(keyspace: bytes, time_ms: int, key: bytes = b"") -> bytes:
    """Return the key of a record's expiry timer or, without `key`, a bound for a range of them."""
    return b"%b%b\x00%b%b" % (_TIMERS, keyspace, time_ms.to_bytes(8), key)


def key_of_timer(name: bytes) -> StorageKey:
    """Return the storage key of the record to which a timer belongs."""
    return StorageKey(name[name.index(0) + 9 :])


def block_key(keyspace: bytes, position: int) -> bytes:
    """Return the key of the block whose last entry has this position."""
    return b"%b%b\x00%b" % (_BLOCKS, keyspace, position.to_bytes(8))


def blocks_after(keyspace: bytes, position: int) -> tuple[bytes, bytes]:
    """Return the key range [start, end) of the blocks that have entries after a position."""
    return block_key(keyspace, position + 1), _BLOCKS + keyspace + b"\x01"


def last_position(name: bytes) -> int:
    """Return the position of a block's last entry, given the block's key."""
    return int.from_bytes(name[-8:])


def block_time(block: bytes) -> int:
    """Return the hybrid time at which a block was written."""
    return int.from_bytes(block[:8], "little")


def encode_block(
    time: int,
    keys: Sequence[StorageKey],
    fingerprints: Sequence[int],
    expiries: Mapping[tuple[StorageKey, int], int],
) -> bytes:
    """Encode entries with consecutive positions. `expiries` is indexed by key and fingerprint."""
    size = len(keys)
    numbers = struct.pack(f"<QH{size}Q{size}I", time, size, *fingerprints, *map(len, keys))
    block = numbers + b"".join(keys)
    if expiries:
        times = map(expiries.get, zip(keys, fingerprints, strict=True))
        block += b"".join([_EXPIRY.pack(index, ms) for index, ms in enumerate(times) if ms])
    return block


def block_keys(block: bytes) -> list[StorageKey]:
    """Return the keys of a block's entries, at a fraction of the cost of `decode_block`."""
    _, size = _HEADER.unpack_from(block)
    lengths = struct.unpack_from(f"<{size}I", block, _HEADER.size + 8 * size)
    bounds = pairwise(accumulate(lengths, initial=_HEADER.size + 12 * size))
    return cast("list[StorageKey]", [block[start:end] for start, end in bounds])


def decode_block(name: bytes, block: bytes) -> Iterator[JournalEntry]:
    """Iterate over the entries of the block that is stored under the key `name`."""
    time, size = _HEADER.unpack_from(block)
    numbers = struct.unpack_from(f"<{size}Q{size}I", block, _HEADER.size)
    bounds = [*accumulate(numbers[size:], initial=_HEADER.size + 12 * size)]
    expiries = dict(_EXPIRY.iter_unpack(block[bounds[-1] :]))
    first = last_position(name) - size + 1
    for index, (start, end) in enumerate(pairwise(bounds)):
        key = StorageKey(block[start:end])
        yield JournalEntry(first + index, time, numbers[index], key, expiries.get(index, 0))
