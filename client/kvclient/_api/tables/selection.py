"""Validates the arguments of a query, and turns them into a range of keys. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from kvclient._api.tables.definitions import Definition, Field, document_of
from kvclient._api.tables.sort_keys import has_zone, sort_key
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


@dataclass(frozen=True, slots=True)
class Selection:
    """The entries of one value of an index, between two bounds of its order."""

    definition: Definition
    value: bytes
    bounds: Span
    is_reverse: bool
    zones: frozenset[bool]
    """For each bound that is a time, whether it has a time zone."""

    @classmethod
    def of(
        cls, definition: Definition, value: object, start: object, end: object, *, reverse: bool
    ) -> Selection:
        """Return the selection of a `find`, or raise TypeError or InvalidRequest."""
        if value is None:
            raise TypeError(
                f"{definition.name}=None matches nothing, because a record without a value is not "
                "indexed: store a value that stands for none, such as an empty text"
            )
        zones = {zone for each in (start, end) if (zone := has_zone(each)) is not None}
        return cls(
            definition,
            _key(definition.name, definition.field, value),
            _bounds(definition, start, end),
            conditions.flag("reverse", reverse),
            frozenset(zones),
        )

    @property
    def scope(self) -> tuple[object, ...]:
        """What a page token is valid for. Bounds can change, for example with the time."""
        name, _, order = self.definition
        return name, order and order.path, self.value, self.is_reverse

    def span(self, after: bytes | None, through: bytes | None) -> Span:
        """Return the selected keys that follow one slot, up to and including another."""
        start, end = self.bounds
        if self.is_reverse:
            return Span(max(start, through or start), min(end, after or end))
        return Span(
            max(start, after + _LAST) if after else start,
            min(end, through + _LAST) if through else end,
        )

    def matches(self, record: bytes) -> bool:
        """Return whether a record has the value, and an order within the bounds."""
        values, order = self.definition.keys(document_of(record) or {}, checks_types=False)
        return self.value in values and order in self.bounds

    def require_comparable(self, records: Iterable[bytes]) -> None:
        """Raise TypeError if only one of a bound and a record's order has a time zone."""
        order = self.definition.order
        for record in records if self.zones and order else ():
            assert order is not None
            if {*map(has_zone, order.values(document_of(record) or {}))} != self.zones:
                raise TypeError(
                    f"cannot compare a bound with the field {order.path!r}, because only one of "
                    "them has a time zone: give both a zone, as datetime.now(UTC) does, or neither"
                )


def _key(argument: str, field: Field, value: object) -> bytes:
    try:
        return sort_key(field.kind, value.value if isinstance(value, Enum) else value)
    except TypeError as error:
        raise TypeError(f"{argument} is compared with the field {field.path!r}: {error}") from None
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
