"""Compares a stored record with what a table's model makes of it. This module does no I/O.

They can differ if the record was imported or written by an older program, and the model has a
validator, a `__post_init__` or a `default_factory`. A build then copies the indexed fields into the
stored JSON. Every other value stays exactly as it is, whatever the model would do to it.
"""

from __future__ import annotations

import json
from codecs import BOM_UTF8
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvclient._api.tables.definitions import Definition, Document, Field, Step, document_of
from kvclient._api.tables.own_indexes import OwnField, OwnIndex
from kvclient._calls.formats import Format
from kvproto.text.exact_json import Number, encode

_EXACT = json.JSONDecoder(parse_float=Number, parse_int=Number, parse_constant=Number)


class Filled(NamedTuple):
    """A record for a build to store, and the indexes in which the model reads it otherwise."""

    value: bytes
    differences: dict[Definition, str]


@dataclass(frozen=True, slots=True)
class ModelView:
    """The records of a table as one program sees them."""

    value_format: Format[Any]
    indexes: Sequence[OwnIndex]

    def as_read(self, stored: bytes) -> bytes | None:
        """Return a record as the model would store it, or None if the model cannot read it."""
        try:
            return self.value_format.dump(self.value_format.load(stored))
        except (TypeError, ValueError, RecursionError):
            return None

    def check(self, definition: Definition, document: Document) -> None:
        """Raise ValueError if an index cannot hold a record. An own index also checks the types."""
        own = next((each for each in self.indexes if each.definition == definition), None)
        definition.keys(document, checks_types=own is not None)
        for field in own.fields if own else ():
            field.check_json_types(document)

    def filled(self, stored: bytes, *, replaces: bool) -> Filled:
        """Add the indexed fields that only the model has. `replaces` also changes stored ones."""
        fields = [
            (index, field)
            for index in self.indexes
            for field in index.fields
            if field.has_hooks or field.factories
        ]
        read = self.as_read(stored) if fields else None
        if read is None or read == stored or document_of(stored) is None:
            return Filled(stored, {})
        fields = [each for each in fields if not self._invents_order(*each, stored, read)]
        differing = [field for _, field in fields if _differs(field.stored, stored, read)]
        if copied := [field for _, field in fields if field in differing or field.factories]:
            target, source = (
                _EXACT.decode(x.removeprefix(BOM_UTF8).decode()) for x in (stored, read)
            )
            before = encode(target)
            for field in copied:
                _copy(source, target, field.stored.steps, replaces=replaces and field in differing)
            if (after := encode(target)) != before:
                stored = after.encode(errors="backslashreplace")
        left = {
            x.definition: field.stored.path
            for x, field in fields
            if _differs(field.stored, stored, read)
        }
        return Filled(stored, left)

    def _invents_order(self, index: OwnIndex, field: OwnField, stored: bytes, read: bytes) -> bool:
        """Return whether a field is an order that a factory such as a clock makes up for a read."""
        if field is not index.order or field is index.field or not field.factories:
            return False
        if field.stored.members(document_of(stored) or {}):
            return False
        return not index.has_default_order or _differs(field.stored, read, self.as_read(stored))


def _differs(field: Field, one: bytes, other: bytes | None) -> bool:
    first, second = (field.keys(document_of(x) or {}, checks_types=False) for x in (one, other))
    return first != second


def _copy(source: Any, target: Any, steps: Sequence[Step], *, replaces: bool) -> None:
    """Copy the values on a path from one JSON value into another."""
    step, *rest = steps
    if isinstance(source, list) and isinstance(target, list) and len(source) == len(target):
        for pair in zip(source, target, strict=True):
            if _is_same_item(*pair, step):
                _copy(*pair, steps, replaces=replaces)
    elif isinstance(source, dict) and isinstance(target, dict):
        ours, theirs = (
            next((x for x in step.names if x in each), None) for each in (source, target)
        )
        if ours is None:
            return
        if theirs is None:
            target[ours] = source[ours]
        elif rest and target[theirs] is not None:
            _copy(source[ours], target[theirs], rest, replaces=replaces)
        elif replaces:
            target[theirs] = source[ours]


def _is_same_item(source: Any, target: Any, step: Step) -> bool:
    """Return whether two items agree apart from one field. A validator can reorder a list."""
    if not (isinstance(source, dict) and isinstance(target, dict)):
        return True
    return all(source[x] == target[x] for x in source.keys() & target.keys() - {*step.names})
