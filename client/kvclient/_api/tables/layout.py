"""Names the keys and collections of a table. This module does no I/O.

    a record         the key    TABLE:ID
    an entry         in         TABLE:_index:INDEX:VALUE   the key  ORDER 00 00 ID 00 00 WRITE
    an entry list    in         TABLE:_entries:SHARD       the key  ID
    the declarations in         TABLE:_table               the key  indexes

Every name begins with `TABLE:`, so one right or one prefix of an export covers a whole table.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from hashlib import blake2b
from typing import NamedTuple
from zlib import crc32

from kvclient._api.tables.declarations import StoredIndex
from kvclient._api.tables.definitions import Definition, document_of
from kvclient._api.tables.sort_keys import END, escaped, unescaped
from kvclient._base.key_names import Entry, describe
from kvclient.bounds import RECORD_ID_BYTES
from kvclient.errors import InvalidRequest

_NAME = re.compile(r"[\w.-]{1,64}")
_READABLE_VALUE = re.compile(rb"[ -~]{1,100}")
"""Any other value is hashed, which keeps the names of collections short and printable."""
_LIST_SHARDS = 256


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
        self.declarations = Entry(self.prefix + b"_table", b"indexes")

    def record(self, record_id: bytes) -> bytes:
        """Return the key of a record."""
        return self.prefix + record_id

    def entry_list(self, record_id: bytes) -> Entry:
        """Return the name of the list of a record's entries."""
        return Entry(b"%s%02x" % (self.list_prefix, crc32(record_id) % _LIST_SHARDS), record_id)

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
        self,
        indexes: Iterable[StoredIndex],
        record_id: bytes,
        stored: bytes | None,
        *,
        is_strict: bool = False,
        own: Collection[Definition] = (),
    ) -> dict[str, list[Slot]]:
        """Return the slots of a stored record, for the id of each index in which it has any.

        An index that cannot hold the record is left out, or raises InvalidRequest if `is_strict`.
        A value of another type then raises only for the program's `own` indexes, so that a field's
        new type does not fail the writes of the program's older version.
        """
        slots: dict[str, list[Slot]] = {}
        if (document := document_of(stored)) is None:
            return slots
        for index in indexes:
            checks_types = is_strict and index.definition in own
            try:
                values, order = index.definition.keys(document, checks_types=checks_types)
            except ValueError as error:
                if is_strict:
                    raise InvalidRequest(
                        f"the index {index.definition.name!r} cannot hold the record "
                        f"{describe(self.record(record_id))}: {error}"
                    ) from None
                continue
            if values:
                key = order + END + escaped(record_id) + END
                slots[index.id] = [Slot(self.collection(index, each), key) for each in values]
        return slots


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
