"""Remembers which keys an import or an export has already seen, in 8 bytes per key.

A Python set would need about ten times as much. Keys are compared by an 80-bit hash, which makes a
false match negligible for any file.
"""

from __future__ import annotations

from collections import defaultdict
from hashlib import blake2b


class SeenKeys:
    """A set of keys, each with its collection."""

    def __init__(self) -> None:
        self._buckets: defaultdict[bytes, bytearray] = defaultdict(bytearray)

    def contains(self, collection: bytes, key: bytes) -> bool:
        """Return whether the key has been added."""
        bucket, rest = _hashed(collection, key)
        return rest in self._buckets.get(bucket, b"")

    def add(self, collection: bytes, key: bytes) -> bool:
        """Add a key, and return whether it is new."""
        bucket, rest = _hashed(collection, key)
        hashes = self._buckets[bucket]
        if rest in hashes:
            return False
        hashes += rest
        return True


def _hashed(collection: bytes, key: bytes) -> tuple[bytes, bytes]:
    digest = blake2b(b"%d:%b%b" % (len(collection), collection, key), digest_size=10).digest()
    return digest[:2], digest[2:]
