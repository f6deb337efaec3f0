"""Encodes an indexed value as bytes that sort as the value does. Equal values have equal keys.

A key begins with a letter for its type, so values of different types never interleave. The keys
are stored, so their format must not change. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import StrEnum
from typing import Any
from uuid import UUID


class Kind(StrEnum):
    """The type of a field, which JSON alone does not show: a decimal and a time are both text."""

    JSON = "a JSON text, number or boolean"
    TEXT = "text"
    NUMBER = "a number"
    BOOLEAN = "a boolean"
    DATETIME = "a datetime"
    DATE = "a date"
    TIME = "a time of day"
    UUID = "a UUID"


NO_VALUE = b"!"
"""The key of a missing or null field, which sorts before all others."""
END = b"\0\0"
"""Ends a part of an entry's key. It occurs in no key of a value, and sorts before any suffix."""

_EPOCH, _MICROSECOND = datetime(1970, 1, 1, tzinfo=UTC), timedelta(microseconds=1)
_LARGEST_UNIX_S = 2 * 10**10
"""pydantic reads a larger Unix time as milliseconds."""
_EXPONENTS = 50_000
_COMPLEMENT = str.maketrans("0123456789", "9876543210")
_BOOLEANS = dict.fromkeys(("1", "on", "t", "true", "y", "yes"), True) | dict.fromkeys(
    ("0", "off", "f", "false", "n", "no"), False
)


def escaped(text: bytes) -> bytes:
    """Return bytes in a form that sorts the same, and does not contain `END`."""
    return text.replace(b"\0", b"\0\1")


def unescaped(text: bytes) -> bytes:
    """Reverse `escaped`."""
    return text.replace(b"\0\1", b"\0")


def _text_key(text: str) -> bytes:
    return b"s" + escaped(text.encode(errors="surrogatepass"))


def _boolean_key(value: bool) -> bytes:
    return b"b%d" % value


def _number_key(value: float | Decimal) -> bytes:
    """Encode the sign, the exponent and the digits, so that 1, 1.0 and Decimal("1.00") are one."""
    number = Decimal(str(value))
    if number.is_infinite():
        return b"n4" if number > 0 else b"n0"
    if number.is_zero():
        return b"n2"
    if number.is_nan() or abs(number.adjusted()) >= _EXPONENTS:
        raise ValueError("the number has no place in an order")
    digits = "".join(map(str, number.as_tuple().digits)).rstrip("0")
    size = f"{number.adjusted() + _EXPONENTS:05}{digits}"
    return (f"n3{size}" if number > 0 else f"n1{size.translate(_COMPLEMENT)}~").encode()


def _datetime_key(when: datetime) -> bytes:
    aware = when.replace(tzinfo=UTC) if when.utcoffset() is None else when
    return b"t%019d" % ((aware - _EPOCH) // _MICROSECOND + 10**18)


def _date_key(day: date) -> bytes:
    return b"d" + day.isoformat().encode()


def _time_key(when: time) -> bytes:
    return _datetime_key(datetime.combine(_EPOCH.date(), when))


def _uuid_key(uuid: UUID) -> bytes:
    return b"u" + uuid.hex.encode()


_KEYS: dict[type, tuple[Kind, Callable[[Any], bytes]]] = {
    str: (Kind.TEXT, _text_key),
    bool: (Kind.BOOLEAN, _boolean_key),
    int: (Kind.NUMBER, _number_key),
    float: (Kind.NUMBER, _number_key),
    Decimal: (Kind.NUMBER, _number_key),
    datetime: (Kind.DATETIME, _datetime_key),
    date: (Kind.DATE, _date_key),
    time: (Kind.TIME, _time_key),
    UUID: (Kind.UUID, _uuid_key),
}
JSON_KINDS = {Kind.TEXT, Kind.BOOLEAN, Kind.NUMBER}


def _encoder(value_type: type) -> tuple[Kind, Callable[[Any], bytes]] | None:
    for each in value_type.__mro__:
        if each in _KEYS:
            return _KEYS[each]
    return None


def kind_of_type(value_type: type) -> Kind | None:
    """Return the kind of a Python type, or None if it cannot be indexed."""
    return found[0] if (found := _encoder(value_type)) else None


def sort_key(kind: Kind, value: object) -> bytes:
    """Return the key of a Python value. Raise TypeError for another kind, or ValueError for NaN."""
    found = _encoder(type(value))
    if found and (found[0] is kind or (kind is Kind.JSON and found[0] in JSON_KINDS)):
        return found[1](value)
    raise TypeError(f"expected {kind}, got {type(value).__name__}")


def _parsed_datetime(stored: Any) -> datetime:
    if isinstance(stored, str) and "-" in stored[1:]:
        return datetime.fromisoformat(stored.upper())
    seconds = Decimal(stored)
    scale = 1_000 if abs(seconds) > _LARGEST_UNIX_S else 1_000_000
    return _EPOCH + round(seconds * scale) * _MICROSECOND


_PARSERS: dict[Kind, Callable[[Any], object]] = {
    Kind.NUMBER: Decimal,
    Kind.BOOLEAN: lambda stored: _BOOLEANS[str(stored).lower()],
    Kind.DATETIME: _parsed_datetime,
    Kind.DATE: lambda stored: _parsed_datetime(stored).date(),
    Kind.TIME: time.fromisoformat,
    Kind.UUID: UUID,
}


def parsed(kind: Kind, stored: object) -> object:
    """Return what a model reads from a JSON value, such as 7 from "7", or raise ValueError.

    This does not use pydantic, because every process must maintain every index of a table.
    """
    try:
        return _PARSERS[kind](stored) if kind in _PARSERS else stored
    except (ArithmeticError, AttributeError, KeyError, TypeError, ValueError):
        raise ValueError(f"expected {kind}") from None  # The cause would show the value.


def has_zone(value: object) -> bool | None:
    """Return whether a time has a time zone, or None for any other value."""
    return value.utcoffset() is not None if isinstance(value, datetime | time) else None
