"""Finds the fields that a table's model fills in or changes when it reads a stored record.

Indexes follow the stored JSON. That can differ from what the application sees, if a record was
imported or written by an older program, and the model has a validator, a `__post_init__` or a
`default_factory`. A build then stores what the model reads. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kvclient._api.tables.definitions import Definition, document_of
from kvclient._calls.formats import Format
from kvclient.errors import KVError


@dataclass(frozen=True, slots=True)
class ModelView:
    """The records of a table as one program sees them.

    Attributes:
        value_format: Converts the records.
        definitions: The program's own indexes.
        has_hooks: Whether reading a record runs code of the model, which can change stored fields.
    """

    value_format: Format[Any]
    definitions: Sequence[Definition]
    has_hooks: bool

    def as_read(self, stored: bytes) -> bytes:
        """Return a record as `modify` would store it if that changes an index, or else as it is."""
        if self.value_format.rewriter is None:
            return stored
        try:
            (record,), encode = self.value_format.decode_for_rewrite(b"record", [stored])
            read = encode(record)
            return stored if read == stored or self._keys(read) == self._keys(stored) else read
        except (KVError, TypeError, ValueError):
            return stored  # The caller that decodes or indexes the record reports the error.

    def _keys(self, stored: bytes) -> list[tuple[list[bytes], bytes]]:
        document = document_of(stored) or {}
        return [each.keys(document, checks_types=False) for each in self.definitions]
