"""Defines an index as data, and finds the values that a stored record has in it.

A definition names fields and their types, and holds no code. It can therefore be stored, and a
process can maintain an index that its own program does not mention. This module does no I/O.
"""

from __future__ import annotations

import builtins
import json
from codecs import BOM_UTF8
from dataclasses import KW_ONLY, dataclass
from decimal import Decimal
from typing import Any, NamedTuple, TypeAlias

from kvclient._api.tables.sort_keys import NO_VALUE, Kind, kind_of_type, parsed, sort_key
from kvclient.bounds import INDEX_ORDER_BYTES, INDEX_VALUES

Document: TypeAlias = dict[str, Any]
"""The fields of a stored record, in which every fraction is a Decimal."""

_DECODER = json.JSONDecoder(parse_float=Decimal)


@dataclass(frozen=True, slots=True)
class Index:
    """Declares an index of a table, for the `indexes` of `table`.

    Attributes:
        field: The field by which records are found. A record is found under each item of a list or
            set, and not at all if the field is missing or None. `a.b` names a nested field.
        order: The field by which the results are sorted, and which a query can bound. Records
            without it come first. Ties, and all records if this is None, are sorted by id.
        type: The type of the field or of its items, if no model declares it: `str`, `int`, `float`,
            `Decimal`, `bool`, `datetime`, `date`, `time` or `UUID`. Puts and queries of another
            type are refused. Either of `int` and `float` allows all numbers.
        order_type: The same for the order.
    """

    field: str
    _: KW_ONLY
    order: str | None = None
    type: builtins.type | None = None
    order_type: builtins.type | None = None

    def __post_init__(self) -> None:
        for path in (self.field, "id" if self.order is None else self.order):
            if not isinstance(path, str):
                raise TypeError(
                    f"an Index takes the name of one field, got {type(path).__name__}: to index a "
                    "computed or combined value, store it in a field of the record"
                )
        if self.order and self.order.startswith("-"):
            raise TypeError(
                f"order={self.order!r} would be the name of a field: leave out the minus, and pass "
                "reverse=True to find()"
            )
        types: tuple[object, ...] = self.type, self.order_type
        for each in types:
            if each is not None and not (isinstance(each, type) and kind_of_type(each)):
                raise TypeError(
                    "the type of an Index must be str, int, float, Decimal, bool, datetime, date, "
                    f"time or UUID, got {each!r}"
                )
        if self.order is None and self.order_type is not None:
            raise TypeError("an Index without an order takes no order_type")


class Step(NamedTuple):
    """One level of a field's path."""

    names: tuple[str, ...]
    """The names that the field can have in JSON. The first that exists counts."""
    default: str = "null"
    """What the model reads if none of the names exists, as JSON."""


class Field(NamedTuple):
    """A field of the records of a table."""

    steps: tuple[Step, ...]
    kind: Kind

    @classmethod
    def untyped(cls, path: str) -> Field:
        """Return a field of records that have no model."""
        return cls(tuple(Step((name,)) for name in path.split(".")), Kind.JSON)

    @property
    def path(self) -> str:
        """The field's name in an `Index`."""
        return ".".join(step.names[-1] for step in self.steps)

    def values(self, document: Document) -> list[object]:
        """Return those values of the field in a record that have its type."""
        return [*self._by_key(document, checks_types=False).values()]

    def keys(self, document: Document, *, checks_types: bool) -> list[bytes]:
        """Return their distinct keys in order. With `checks_types`, others raise ValueError."""
        return sorted(self._by_key(document, checks_types=checks_types))

    def members(self, document: Document) -> list[object]:
        """Return the field's JSON values in a record, other than null, whatever their types."""
        found: list[Any] = [document]
        for step in self.steps:
            outer, found = found, []
            for each in outer:
                if isinstance(each, dict):
                    _collect(_member(each, step), found)
        return found

    def _by_key(self, document: Document, *, checks_types: bool) -> dict[bytes, object]:
        values: dict[bytes, object] = {}
        for each in self.members(document):
            try:
                value = parsed(self.kind, each)
                values[sort_key(self.kind, value)] = value
            except (TypeError, ValueError) as error:
                if checks_types:
                    raise ValueError(f"field {self.path!r}: {error}") from None
        return values


def _member(document: Document, step: Step) -> object:
    for name in step.names:
        if name in document:
            return document[name]
    return _DECODER.decode(step.default)


def _collect(value: object, found: list[Any]) -> None:
    """Append a value unless it is null, or else the items of a list at any depth."""
    if isinstance(value, list):
        for item in value:
            _collect(item, found)
    elif value is not None:
        found.append(value)


class Definition(NamedTuple):
    """An `Index` with its name, and with what the table's model says about its fields."""

    name: str
    field: Field
    order: Field | None

    def keys(self, document: Document, *, checks_types: bool) -> tuple[list[bytes], bytes]:
        """Return the sort keys of a record's values and of its order, or raise ValueError.

        Without `checks_types`, a value of another type counts as missing, as no query can name it.
        """
        values = self.field.keys(document, checks_types=checks_types)
        if len(values) > INDEX_VALUES:
            limit = f"the limit is {INDEX_VALUES:,}"
            raise ValueError(f"field {self.field.path!r} has {len(values):,} values, and {limit}")
        if self.order is None or not values:
            return values, NO_VALUE
        order, *others = self.order.keys(document, checks_types=checks_types) or [NO_VALUE]
        if others:
            raise ValueError(f"field {self.order.path!r} has several values, so it is no order")
        if (size := len(order) - 1) > INDEX_ORDER_BYTES:
            limit = f"the limit for an order is {INDEX_ORDER_BYTES:,}"
            raise ValueError(f"field {self.order.path!r} has {size:,} bytes, and {limit}")
        return values, order


def is_record(stored: bytes) -> bool:
    """Return whether a value is meant as a record, unlike a counter with the table's prefix."""
    return stored.removeprefix(BOM_UTF8).lstrip().startswith(b"{")


def document_of(stored: bytes | None) -> Document | None:
    """Return the fields of a stored value, or None if it is not a JSON object."""
    try:
        document = stored and _DECODER.decode(stored.removeprefix(BOM_UTF8).decode())
    except (ValueError, ArithmeticError, RecursionError):
        return None
    return document if isinstance(document, dict) else None
