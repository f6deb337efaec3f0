"""A row of an export or an import: one key, its value and its expiry, or one member of a typed key.

This module decides which fields of a row are written as text and which as base64. `columns` reads
them back.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Callable
from typing import NamedTuple

from kvnode.cli.errors import CommandError
from kvnode.cli.exports import expiry
from kvnode.core.typed_keys import KeyType

KEY, VALUE, EXPIRES, COLLECTION, TTL = "key", "value", "expires", "collection", "ttl"
BASE64 = "_base64"
FIELDS = (
    KEY, VALUE, EXPIRES, COLLECTION, KEY + BASE64, VALUE + BASE64, COLLECTION + BASE64
)  # fmt: skip
"""The columns of an export."""
TYPE, MEMBER, ID = "type", "member", "id"
TYPED_FIELDS = (TYPE, MEMBER, ID, MEMBER + BASE64)
"""The further columns of an export that has typed keys."""
WITHOUT_VALUE = (KeyType.SET, KeyType.LIST)
"""The types whose rows have only a member."""


class BadRow(Exception):
    """A row that cannot be imported. The reader of the file turns it into a `BadLine`."""


class BadLine(CommandError):
    """An invalid line in an import file."""

    def __init__(self, line: int, why: str) -> None:
        super().__init__(f"line {line:,}: {why}")


class Row(NamedTuple):
    """One exported or imported key-value pair. If it has neither `expires_ms` nor `ttl_s`, an
    import applies the default TTL.
    """

    key: bytes
    value: bytes
    expires_ms: int = 0
    """The expiry time in milliseconds since 1970, or 0 if the row has none."""
    collection: bytes = b""
    """The collection that contains the key, or empty for a plain key."""
    ttl_s: float = 0.0
    """The TTL in seconds, infinity for "never", or 0 if the row has none. `expires_ms` takes
    precedence.
    """
    key_type: KeyType | None = None
    """Set if the row holds one member of a typed key. The expiry is then that of the whole key."""
    member: bytes = b""
    """A member of a set or a sorted set, an item of a list, or a field of a hash or a stream entry.

    `value` is then the field's value or the member's score. A HyperLogLog has only a `value`.
    """
    entry_id: bytes = b""
    """The id of the stream entry that the field belongs to."""


class Missing(NamedTuple):
    """A key that could not be exported, and the reason."""

    key: bytes
    why: str
    collection: bytes = b""


def fields_of(row: Row, is_text: Callable[[str], bool]) -> dict[str, str]:
    """Return a row's fields by name. Data that is not UTF-8 or fails `is_text` becomes base64."""
    fields = {}
    raw = [(KEY, row.key), (VALUE, row.value)]
    if row.key_type is not None:
        fields[TYPE] = row.key_type.word
        raw[1:1] = [(ID, row.entry_id)] * bool(row.entry_id) + [(MEMBER, row.member)]
        if row.key_type in WITHOUT_VALUE:
            raw.pop()
    if row.collection:
        raw.append((COLLECTION, row.collection))
    for name, data in raw:
        text = _text(data)
        if text is not None and is_text(text):
            fields[name] = text
        else:
            fields[name + BASE64] = base64.b64encode(data).decode()
    if row.expires_ms:
        fields[EXPIRES] = expiry.format_time(row.expires_ms)
    elif row.ttl_s == math.inf:
        fields[EXPIRES] = expiry.NEVER
    return fields


def _text(data: bytes) -> str | None:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return None
