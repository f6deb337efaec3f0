"""Validates the arguments of a query, and turns them into a range of keys. Does no I/O."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from kvclient._api.tables.definitions import Definition, Field, Step, document_of
from kvclient._api.tables.own_indexes import OwnIndex
from kvclient._api.tables.sort_keys import NO_VALUE, Kind, has_zone, sort_key
from kvclient._calls import conditions
from kvclient.bounds import INDEX_ORDER_BYTES
from kvclient.errors import InvalidRequest

_LAST = b"\xff"
"""Sorts after every sort key, and after every write id."""


class Span(NamedTuple):
    """The keys from `start` up to, but excluding, `end`."""

    start: bytes
    end: bytes

    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes) and self.start <= key < self.end


UNORDERED = Span(NO_VALUE, NO_VALUE + _LAST)
"""The keys of the records that have no order."""


@dataclass(frozen=True, slots=True)
class Selection:
    """The entries of one value of an index, between two bounds of its order."""

    index: OwnIndex
    values: tuple[bytes, ...]
    """The value as the model stores it, and then as another writer would, if that differs."""
    bounds: Span
    is_reverse: bool
    zones: frozenset[bool]
    """For each bound that is a time, whether it has a time zone."""

    @classmethod
    def of(
        cls, index: OwnIndex, value: object, start: object, end: object, *, reverse: bool
    ) -> Selection:
        """Return the selection of a `find`, or raise TypeError or InvalidRequest."""
        if value is None:
            raise TypeError(
                f"{index.name}=None matches nothing, because a record without a value is not "
                "indexed: store a value that stands for none, such as an empty text"
            )
        field, order = index.field, index.order
        forms = [_as_stored(field.stored, x, value) for x in (field.validated, field.serialized)]
        forms = [each for each in forms if each is not None] or [value]
        if order is not None:
            # A bound is not validated, because it need not be a value that a record could have.
            low, high = (_as_stored(order.stored, order.serialized, each) for each in (start, end))
            start, end = start if low is None else low, end if high is None else high
        return cls(
            index,
            tuple(dict.fromkeys(_key(index.name, field.stored, each) for each in forms)),
            _bounds(index.definition, start, end),
            conditions.flag("reverse", reverse),
            frozenset(zone for each in (start, end) if (zone := has_zone(each)) is not None),
        )

    @property
    def scope(self) -> tuple[object, ...]:
        """What a page token is valid for. Bounds can change, for example with the time."""
        name, _, order = self.index.definition
        return name, order and order.path, self.values[0], self.is_reverse

    def span(self, after: bytes | None, through: bytes | None) -> Span:
        """Return the selected keys that follow one slot, up to and including another."""
        start, end = self.bounds
        if self.is_reverse:
            return Span(max(start, through or start), min(end, after or end))
        return Span(
            max(start, after + _LAST) if after else start,
            min(end, through + _LAST) if through else end,
        )

    def has_value(self, record: bytes) -> bool:
        """Return whether a record has the value."""
        field = self.index.field.stored
        return self.values[0] in field.keys(document_of(record) or {}, checks_types=False)

    def order_of(self, record: bytes | None) -> bytes:
        """Return the sort key of a record's order."""
        keys = self._order and self._order.keys(document_of(record) or {}, checks_types=False)
        return keys[0] if keys else NO_VALUE

    def matches(self, record: bytes, place: bytes) -> bool:
        """Return whether the record in a slot has the value, and an order within the bounds."""
        return self.has_value(record) and (
            place in UNORDERED or self.order_of(record) in self.bounds
        )

    @property
    def _order(self) -> Field | None:
        return self.index.definition.order

    def other_types(self) -> list[Span]:
        """Return the ranges of the orders of other types than the bounds, if any can exist."""
        letter = self.bounds.start[:1]
        if not (letter and self._order and self._order.kind is Kind.JSON):
            return []
        return [Span(UNORDERED.end, letter), Span(letter + _LAST, _LAST)]

    def why_incomparable(self, record: bytes, place: bytes) -> str:
        """Return why the bounds cannot be compared with the order of a record in a slot, or ""."""
        if (order := self._order) is None:
            return ""
        if not place.startswith(self.bounds.start[:1]):
            return (
                f"its field {order.path!r} has another type: pass a bound of the field's type, or "
                "correct the record"
            )
        if self.zones and {*map(has_zone, order.values(document_of(record) or {}))} != self.zones:
            return (
                f"only one of the bound and the field {order.path!r} has a time zone: give both a "
                "zone, as datetime.now(UTC) does, or neither"
            )
        return ""


def _as_stored(field: Field, convert: Callable[[object], object] | None, value: object) -> object:
    """Return what a field holds once the model has converted a value, or None if it cannot say."""
    if convert is None or value is None:
        return None
    try:
        stored = json.dumps({"value": convert(value)}).encode()
    except Exception:  # noqa: BLE001 -- it may need the other fields, or may refuse the value
        return None
    found = Field((Step(("value",)),), field.kind).values(document_of(stored) or {})
    return found[0] if len(found) == 1 else None


def _key(argument: str, field: Field, value: object) -> bytes:
    try:
        return sort_key(field.kind, value.value if isinstance(value, Enum) else value)
    except TypeError as error:
        raise TypeError(f"{argument}= does not fit the field {field.path!r}: {error}") from None
    except ValueError as error:
        raise InvalidRequest(f"{argument} is invalid: {error}") from None


def _bounds(definition: Definition, start: object, end: object) -> Span:
    """Return the range of the orders between two bounds, which has only values of their type."""
    if start is None and end is None:
        return Span(b"", _LAST)
    if (order := definition.order) is None:
        raise InvalidRequest(f"the index {definition.name!r} has no order that a query could bound")
    low = b"" if start is None else _key("start", order, start)
    high = b"" if end is None else _key("end", order, end)
    if max(len(low), len(high)) - 1 > INDEX_ORDER_BYTES:
        raise InvalidRequest(f"a bound must be at most {INDEX_ORDER_BYTES:,} bytes")
    if low and high and low[:1] != high[:1]:
        raise TypeError("start and end must have the same type")
    if low and high:
        return Span(low, max(low, high))
    return Span(low or high[:1], high or low[:1] + _LAST)
