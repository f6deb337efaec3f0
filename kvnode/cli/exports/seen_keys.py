"""Remembers which keys an import or an export has already seen, in 8 bytes per key.

A Python set would need about ten times as much. Keys are compared by an 80-bit hash, which makes a
false match negligible for any file.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container
from hashlib import blake2b

from kvnode.cli.exports.csv_header import ROW_NUMBER
from kvnode.cli.exports.mongodb import ID_FIELD
from kvnode.cli.exports.options import Options
from kvnode.cli.exports.rows import BadRow, Row
from kvnode.core.typed_keys import KeyType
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
    """Refuses a row that would replace a different row of the same file, unless --last-wins is set.

    An export has each key once, and in other files a repeated key usually means that the key column
    is the wrong one. The rows of a typed key add to each other, so they only have to agree on the
    type and the expiry.
    """

    def __init__(self, options: Options) -> None:
        self._options = options
        self._buckets: defaultdict[bytes, bytearray] = defaultdict(bytearray)
        """As in `SeenKeys`, but 8 bytes that hash the row's contents follow each key's hash."""

    def check(self, row: Row, columns: Container[str]) -> None:
        """Raise BadRow if an earlier row has the same key, but another value, expiry or type."""
        if self._options.last_wins:
            return
        value = row.value if row.key_type in (None, KeyType.HYPERLOGLOG) else b""
        contents = hash((value, row.expires_ms, row.ttl_s, row.key_type)).to_bytes(8, signed=True)
        bucket, rest = _hashed(row.collection, row.key)
        entries = self._buckets[bucket]
        if rest not in entries:
            entries += rest + contents
        elif rest + contents not in entries:
            raise BadRow(
                f"an earlier row also has the key '{printable(row.key[:40])}', and would be lost. "
                f"To store the last row of each key, pass --last-wins. {self._advice(columns)}"
            )

    def _advice(self, columns: Container[str]) -> str:
        if self._options.pairs:
            return "If each object is a row, omit --pairs, and choose the key with --key COLUMN"
        if ID_FIELD in columns and self._options.key != ID_FIELD:
            return f"To store each document under its id, pass --key {ID_FIELD}"
        advice = "To store every row, choose a unique column with --key COLUMN"
        if self._options.no_header:
            advice += f", or number the rows with --no-header --key {ROW_NUMBER}"
        return advice


def _hashed(collection: bytes, key: bytes) -> tuple[bytes, bytes]:
    digest = blake2b(b"%d:%b%b" % (len(collection), collection, key), digest_size=10).digest()
    return digest[:2], digest[2:]
