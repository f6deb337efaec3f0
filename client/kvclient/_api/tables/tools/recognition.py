"""Recognises the keys and values of tables among those of a file or a backup. Does no I/O."""

from __future__ import annotations

import re

from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.definitions import document_of
from kvclient._api.tables.entries import EntryList, parse_entries
from kvclient._api.tables.intents import parse_intents
from kvclient.errors import InvalidRequest

_NAME = r"([\w.-]{1,64}):"
_KEY = re.compile(_NAME)
_DERIVED = re.compile(_NAME + r"_(index:[^:]+-[0-9a-f]{12}:|(entries|pending):[0-9a-f]{2}\Z)")
_NAME_BYTES = 4 * 64 + 1
DECLARATIONS, DECLARATIONS_KEY = b":_table", b"indexes"


def table_name(key: bytes) -> str | None:
    """Return the name of the table that a key, or the prefix of some keys, would belong to."""
    if (end := key.find(b":", 0, _NAME_BYTES)) < 0:
        return None
    found = _KEY.fullmatch(key[: end + 1].decode(errors="replace"))
    return found[1] if found else None


def is_indexable(value: bytes | None) -> bool:
    """Return whether a value under a table's prefix is a record. Others are ordinary keys."""
    return document_of(value) is not None


def is_derived(collection: bytes, key: bytes, value: bytes | None) -> bool:
    """Return whether a key of a collection is computed from a table's records, as an entry is.

    A value of None stands for a tombstone.
    """
    if b":_" not in collection or not (
        found := _DERIVED.match(collection.decode(errors="replace"))
    ):
        return False
    if found[3] is None:
        return bool(parse_entries([(collection, key)]))
    if value is None:
        return True
    return bool(
        EntryList.decoded(value) if found[3] == "entries" else parse_intents([(key, value)])
    )


def may_have_declarations(data: bytes) -> bool:
    """Return whether some bytes contain the name of a collection that holds declarations."""
    return DECLARATIONS in data


def declared_table(collection: bytes, key: bytes = DECLARATIONS_KEY) -> str | None:
    """Return the name of the table whose declarations would be under this key of a collection."""
    name = table_name(collection) if key == DECLARATIONS_KEY else None
    return name if name and collection == name.encode() + DECLARATIONS else None


def declarations_in(name: str, value: bytes | None) -> Declarations | None:
    """Return the declarations in a value, or None if it is another program's data.

    Raises:
        InvalidRequest: A later version has written the declarations.
    """
    if value is None or not value.startswith(b'{"format": '):
        return None
    try:
        return Declarations.decoded(value)
    except ValueError as error:
        raise InvalidRequest(f"cannot read the indexes of table {name!r}: {error}") from None
