"""Names the keys and collections of a table. This module does no I/O.

    a record         the key    TABLE:ID
    an entry         in         TABLE:_index:INDEX:VALUE   the key  ORDER 00 00 ID 00 00 WRITE
    an entry list    in         TABLE:_entries:SHARD       the key  ID
    an intent        in         TABLE:_pending:SHARD       the key  ID 00 00 WRITE:PART
    the declarations in         TABLE:_table               the key  indexes

Every name begins with `TABLE:`, so one right or one prefix of an export covers a whole table.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from hashlib import blake2b
from typing import NamedTuple
from zlib import crc32

from kvclient._api.tables.declarations import StoredIndex
from kvclient._api.tables.definitions import Document
from kvclient._api.tables.sort_keys import END, escaped, unescaped
from kvclient._base.key_names import Entry
from kvclient.bounds import RECORD_ID_BYTES
from kvclient.errors import InvalidRequest

_NAME = re.compile(r"[\w.-]{1,64}")
_READABLE_VALUE = re.compile(rb"[ -~]{1,100}")
"""Any other value is hashed, which keeps the names of collections short and printable."""
_SHARDS = 256


class Slot(NamedTuple):
    """A record's place in an index. An entry's key is the slot's, followed by a write id."""

    collection: bytes
    key: bytes

    @property
    def record_id(self) -> bytes:
        """The id of the record."""
        return unescaped(self.key.split(END)[1])


class Layout:
    """The names that one table uses."""

    def __init__(self, table: str) -> None:
        if not isinstance(table, str):
            raise TypeError(f"a table's name must be a str, got {type(table).__name__}")
        if not _NAME.fullmatch(table):
            raise InvalidRequest(
                f"a table's name must be 1 to 64 letters, digits, '_', '-' or '.', got {table!r}"
            )
        self.table = table
        self.prefix = f"{table}:".encode()
        self.index_prefix = self.prefix + b"_index:"
        self.list_prefix = self.prefix + b"_entries:"
        self.intent_prefix = self.prefix + b"_pending:"
        self.declarations = Entry(self.prefix + b"_table", b"indexes")

    def record(self, record_id: bytes) -> bytes:
        """Return the key of a record."""
        return self.prefix + record_id

    def entry_list(self, record_id: bytes) -> Entry:
        """Return the name of the list of a record's entries."""
        return Entry(self.list_prefix + _shard(record_id), record_id)

    def intents(self, record_id: bytes) -> bytes:
        """Return the collection that holds a record's intents."""
        return self.intent_prefix + _shard(record_id)

    def collection(self, index: StoredIndex, value: bytes) -> bytes:
        """Return the collection that holds the entries of a value, given as its sort key."""
        if not _READABLE_VALUE.fullmatch(value):
            value = b"#" + blake2b(value, digest_size=16).hexdigest().encode()
        return b"%s%s:%s" % (self.index_prefix, index.id.encode(), value)

    def index_id(self, collection: bytes) -> str:
        """Return the id of the index to which a collection of entries belongs."""
        return (
            collection.removeprefix(self.index_prefix).partition(b":")[0].decode(errors="replace")
        )

    def slots(
        self, indexes: Iterable[StoredIndex], record_id: bytes, document: Document | None
    ) -> dict[str, list[Slot]]:
        """Return the slots of a record, for the id of each index that can hold it and has any."""
        slots: dict[str, list[Slot]] = {}
        if document is None:
            return slots
        for index in indexes:
            try:
                values, order = index.definition.keys(document, checks_types=False)
            except ValueError:
                continue
            if values:
                key = order + END + escaped(record_id) + END
                slots[index.id] = [Slot(self.collection(index, each), key) for each in values]
        return slots


def _shard(record_id: bytes) -> bytes:
    return b"%02x" % (crc32(record_id) % _SHARDS)


def id_bytes(record_id: str) -> bytes:
    """Validate the id of a record, and return it as bytes."""
    if not isinstance(record_id, str):
        raise TypeError(f"a record's id must be a str, got {type(record_id).__name__}")
    try:
        encoded = record_id.encode()
    except UnicodeEncodeError as error:
        raise InvalidRequest("a record's id must be valid Unicode") from error
    if not 1 <= (size := len(escaped(encoded))) <= RECORD_ID_BYTES:
        raise InvalidRequest(f"a record's id must be 1 to {RECORD_ID_BYTES:,} bytes, got {size:,}")
    return encoded
