"""Computes record fingerprints, and encodes the leaves of a hash tree for storage.

A fingerprint is a hash of the key and the record's metadata: its version ids, context, tombstone
flags, expiry times and checksums. The hash excludes the votes, which may differ between replicas.

A tree is stored as all 1,024 leaves, or as only the non-zero ones if those are few. The length of
the stored value tells the two forms apart.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable
from itertools import compress
from typing import Protocol

import mmh3

from kvnode.core.keys import Partition, StorageKey
from kvnode.core.versions.layout import metadata_end

LEAF_BITS = 10
LEAVES = 1 << LEAF_BITS
_ALL = range(LEAVES)
_SPARSE_BELOW = LEAVES // 2
"""With fewer leaves in use, a snapshot stores only those instead of all leaves."""
_SPARSE = struct.Struct("<HQ")
_DENSE = struct.Struct(f"<{LEAVES}Q")
SEED = 0x74726565  # The hash seed: "tree" in ASCII.
_digest = mmh3.mmh3_x64_128_uintdigest  # The fastest mmh3 function that computes this hash.
_MASK = (1 << 64) - 1
_DAMAGED = b"\x00\xff" + bytes(4 + 64 * 255)


class Observer(Protocol):
    """Receives the changes to records of a partition whose trees are being rebuilt."""

    def on_change(self, key: StorageKey, before: int, after: int) -> None:
        """Handle a change of a record's hash (fingerprint). A hash of 0 means an absent record."""

    def on_unproven(self, partition: Partition) -> None:
        """Handle a partition's hash trees being invalidated during their rebuild.

        The records that the rebuild has read so far may be outdated.
        """


def no_leaves() -> array[int]:
    """Return the leaves of an empty tree."""
    return array("Q", bytes(8 * LEAVES))


def pack(leaves: array[int]) -> bytes:
    """Return the stored form of a tree's leaves."""
    if LEAVES - leaves.count(0) < _SPARSE_BELOW:
        return b"".join([_SPARSE.pack(at, leaves[at]) for at in compress(_ALL, leaves)])
    return _DENSE.pack(*leaves)


def unpack(data: bytes) -> array[int]:
    """Decode the stored form of a tree's leaves."""
    if len(data) == _DENSE.size:
        return array("Q", _DENSE.unpack(data))
    leaves = no_leaves()
    for at, leaf in _SPARSE.iter_unpack(data):
        leaves[at] = leaf
    return leaves


def fingerprint(key: StorageKey, data: bytes) -> int:
    """Return the 64-bit hash of a key and its valid record, excluding the votes."""
    return metadata_fingerprint(key, data[: metadata_end(data)])


def metadata_fingerprint(key: StorageKey, metadata: bytes) -> int:
    """Return the same as `fingerprint`, given only the record's metadata."""
    return _digest(metadata + key, SEED) & _MASK


def fingerprint_of_any(key: StorageKey, data: bytes) -> int:
    """Return the hash (fingerprint) of a record that may be damaged.

    A malformed record gets a placeholder hash that differs from those of valid records.
    """
    try:
        return fingerprint(key, data)
    except (struct.error, IndexError):
        return fingerprint(key, _DAMAGED)


def xor_of(numbers: Iterable[int]) -> int:
    """Return the XOR of the numbers, or 0 if there are none."""
    found = 0
    for number in numbers:
        found ^= number
    return found
