"""Writes and parses the `expires` and `ttl` columns.

A time that `export` writes is parsed back to the same millisecond. A misread time would make data
disappear, so an ambiguous one is refused.
"""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal

from kvclient.bounds import TTL_S
from kvnode.cli.exports.options import Notes
from kvnode.core.constants import EXPIRES_MS_MAX
from kvproto.formats.expiry import is_unix_time

NEVER = "never"

_NEVER = frozenset((NEVER, "inf", "infinity", "-1"))
"""The cell values that mean "no expiry". PostgreSQL writes `infinity`, and Redis reports -1."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NUMBER = re.compile(r"[0-9]{1,30}(\.[0-9]{1,30})?")
_SECONDS = re.compile(_NUMBER.pattern + "([eE][-+]?[0-9]{1,3})?")
"""Matches a TTL, which may use scientific notation. A Unix time may not, because that notation
means that a spreadsheet has rounded it.
"""
THOUSANDS = re.compile(r"[1-9][0-9]{0,2}\.[0-9]{3}")
"""Matches an ambiguous number such as 3.600, which means 3600 in many locales."""
_UNIX_SECONDS = range(10**9, 10**11)
"""The numbers that are read as Unix seconds (the years 2001 to 5138). Read as milliseconds, they
would be no later than 1973.
"""
_YEAR_10000_MS = 253_402_300_800_000
_EXPORTED = re.compile(r"[0-9]{4}(-[0-9]{2}){2}T[0-9]{2}(:[0-9]{2}){2}\.[0-9]{3}Z|[0-9]{15,20}")


def is_never(text: str) -> bool:
    """Return whether a `ttl` or `expires` cell says that the value does not expire."""
    return text.casefold() in _NEVER


def format_time(expires_ms: int) -> str:
    """Return an expiry time in ISO 8601, or in milliseconds if it is after the year 9999."""
    if expires_ms >= _YEAR_10000_MS:
        return str(expires_ms)
    at = _EPOCH + timedelta(milliseconds=expires_ms)
    return f"{at:%Y-%m-%dT%H:%M:%S}.{at.microsecond // 1000:03}Z"


def has_export_format(text: str) -> bool:
    """Return whether a time is written as `format_time` writes it."""
    return _EXPORTED.fullmatch(text) is not None


def parse_ttl(text: str, *, is_json_number: bool) -> float:
    """Parse a TTL in seconds. Raises ValueError if it is out of range or ambiguous."""
    if _SECONDS.fullmatch(text) and is_unix_time(float(text), time.time()):
        raise ValueError("looks like a Unix time: for an expiry time, name the column expires")
    if not _SECONDS.fullmatch(text) or not 0 < float(text) <= TTL_S:
        raise ValueError(f"must be seconds (above 0, at most {TTL_S:,.0f}) or '{NEVER}'")
    if not is_json_number and THOUSANDS.fullmatch(text):
        raise ValueError(
            f"is ambiguous: write {text.replace('.', '')} or {text}0, depending on whether the "
            "period separates thousands or decimals"
        )
    return float(text)


def parse_time(text: str, zone: tzinfo | None, notes: Notes) -> int:
    """Return an expiry time in milliseconds since 1970, or 0 for the number 0.

    Args:
        text: An ISO 8601 time, or Unix time in seconds or milliseconds.
        zone: The time zone of a time that names none.
        notes: Receives a note when the unit of a number, or an offset, had to be inferred.

    Raises:
        ValueError: The text is not a time, or it is ambiguous.
    """
    if _NUMBER.fullmatch(text):
        return _unix_time(Decimal(text), notes)
    try:
        at = datetime.fromisoformat(text.replace(" UTC", "Z"))
    except ValueError:
        raise ValueError(f"must look like 2026-12-31T23:59:59Z, Unix time or '{NEVER}'") from None
    if at.replace(tzinfo=UTC) <= _EPOCH or (at.tzinfo and at <= _EPOCH):
        # Many programs write such a time for "not set". Taking it literally would drop the row.
        raise ValueError(f"probably stands for no expiry: write '{NEVER}', or leave it empty")
    if at.tzinfo is None:
        if zone is None:
            raise ValueError("has no time zone: name one, as in --time-zone UTC")
        at, other = (at.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
        if at.utcoffset() != other.utcoffset():
            notes.add(f"expiry times in a clock change of {zone} were read as the later time")
            at = max(at, other, key=datetime.timestamp)
    return max(1, (at - _EPOCH) // timedelta(milliseconds=1))


def _unix_time(number: Decimal, notes: Notes) -> int:
    if int(number) in _UNIX_SECONDS:
        notes.add("expiry times with 10 or 11 digits were read as Unix seconds")
        return int(number * 1000)
    if number == 0:
        notes.add(f"an expiry time of 0 was read as an empty cell; '{NEVER}' means no expiry")
    if 0 < number < _UNIX_SECONDS.start:
        raise ValueError("is too small for a Unix time: for a duration, name the column ttl")
    if number > EXPIRES_MS_MAX:
        raise ValueError("is too large for a Unix time in milliseconds")
    if number >= _YEAR_10000_MS:
        notes.add("some expiry times, read as Unix milliseconds, are after the year 9999")
    return int(number)
