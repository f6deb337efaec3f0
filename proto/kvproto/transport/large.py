"""Serializes messages with large values while avoiding protobuf's copies.

Protobuf copies a value about four times, each time into new memory. For a megabyte, that is most of
the cost of sending it. But concatenated messages are merged when parsed, and their repeated fields
are appended. The values can therefore be written after the serialized message with a single copy,
and the result parses to the same message.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from google.protobuf.message import Message

LARGE_BYTES: Final = 64 << 10
"""The value size in bytes from which `with_values` is faster than plain protobuf serialization."""
_BYTES = 2
"""The protobuf wire type of bytes and embedded messages."""


def with_values(message: Message, field: str, column: str, values: Sequence[bytes]) -> bytes:
    """Serialize `message` as if `values` were appended to `message.<field>.<column>`.

    `field` names an embedded message, and `column` a repeated bytes field in it.
    """
    outer = message.DESCRIPTOR.fields_by_name[field]
    assert outer.message_type is not None
    mark = _varint(outer.message_type.fields_by_name[column].number << 3 | _BYTES)
    parts: list[bytes] = []
    for value in values:
        parts += (mark + _varint(len(value)), value)
    size = _varint(sum(map(len, parts)))
    return b"".join(
        (message.SerializeToString(), _varint(outer.number << 3 | _BYTES), size, *parts)
    )


def _varint(number: int) -> bytes:
    parts = bytearray()
    while number > 0x7F:
        parts.append(number & 0x7F | 0x80)
        number >>= 7
    parts.append(number)
    return bytes(parts)
