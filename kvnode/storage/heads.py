"""Remembers the first bytes (the *head*) of records that are stored whole in blob files.

RocksDB reads a blob only as a whole, and never caches it. The head identifies the record's state,
so it serves a digest read. It also shows that a read without RocksDB's checksums has found the
current version. A chunked record needs no entry, because its head is stored apart from its chunks.

Invariants:
- A remembered head is the beginning of the store's current record.
- Only the thread that writes to the store changes the heads.
"""

from __future__ import annotations

from collections import OrderedDict

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.storage.chunks import CHUNK_BYTES
from kvnode.storage.rocks import BLOB_BYTES

HEAD_BYTES = 256
"""Enough for the metadata and the votes of one version with up to ten context entries."""
HEADS_MAX = 4_096
"""This many heads take about 2 MB, and stand for up to 512 MiB of records."""
_UNCHUNKED_BYTES = range(BLOB_BYTES, 2 * CHUNK_BYTES)


class Heads(OrderedDict[bytes, bytes]):
    """The heads of the latest blob records that were read, by key."""

    def note(self, key: bytes, record: bytes | None) -> None:
        """Record a key's current record, or that it has none."""
        self.pop(key, None)
        if record and len(record) in _UNCHUNKED_BYTES:
            self[key] = record[:HEAD_BYTES]
            if len(self) > HEADS_MAX:
                self.popitem(last=False)

    def on_write(self, batch: WriteBatch) -> None:
        """Update the heads of the records that a batch has changed."""
        if any(family is Family.RECORDS for family, _, _ in batch.ranges):
            self.clear()
        for family, key, record in batch.changes:
            if key in self and family is Family.RECORDS:
                self.note(key, record)
