"""Remembers which keys an import or an export has already seen, in 8 bytes per key.

A Python set would need about ten times as much. Keys are compared by an 80-bit hash, which makes a
false match negligible for any file.
"""

from __future__ import annotations

from collections import defaultdict
from hashlib import blake2b

from kvnode.cli.exports.rows import BadRow, Row
from kvproto.text.formatting import printable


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


class DistinctKeys:
    """Refuses a row that would replace another, in a file that has not named its key column.

    Such a file's keys come from a column that an error message has suggested, so a repeated key
    usually means that it is the wrong one.
    """

    def __init__(self, advice: str) -> None:
        self._advice, self._keys, self._pairs = advice, SeenKeys(), SeenKeys()

    def checked(self, row: Row) -> Row:
        """Return a row, or raise BadRow if an earlier one has its key and another value."""
        is_new_pair = self._pairs.add(row.key, row.value)
        if not self._keys.add(b"", row.key) and is_new_pair:
            key = printable(row.key[:40])
            raise BadRow(
                f"an earlier row also has the key '{key}', and would be lost: {self._advice}"
            )
        return row


def _hashed(collection: bytes, key: bytes) -> tuple[bytes, bytes]:
    digest = blake2b(b"%d:%b%b" % (len(collection), collection, key), digest_size=10).digest()
    return digest[:2], digest[2:]
