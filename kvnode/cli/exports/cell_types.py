"""Parses the cells of the columns that --number, --boolean and --time name.

A number keeps its digits, because it never passes through a float. A cell with more than one
possible meaning is refused.
"""

from __future__ import annotations

import math
import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta

from kvnode.cli.exports.expiry import THOUSANDS
from kvproto.text.exact_json import Number

_NUMBER = re.compile(r"([-+]?)(?=\.?[0-9])([0-9]*)(?:\.([0-9]*))?([eE][-+]?[0-9]+)?")
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_BOOLEANS = {
    **dict.fromkeys(("true", "t", "yes", "y", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0"), False),
}


def number(text: str, separator: str | None = None) -> Number:
    """Return a decimal number as JSON writes it, so `+5` as `5` and `.50` as `0.50`.

    Args:
        text: The number, without spaces around it.
        separator: The separator of the table that has the number, if any.

    Raises:
        ValueError: The text is no number, is ambiguous, or is too large for a float.
    """
    if not (found := _NUMBER.fullmatch(text)):
        raise ValueError(
            "is not a number: write it like -1234.5, with a decimal point and without thousands "
            "separators or units, or leave the cell empty for null"
        )
    sign, whole, fraction, exponent = found.groups("")
    if len(whole) > 1 and whole[0] == "0":
        raise ValueError("would lose its leading zeros: omit --number to store a code as text")
    # Spreadsheets separate cells with semicolons in the locales that write 1.234 for 1234.
    if separator == ";" and THOUSANDS.fullmatch(text.lstrip("+-")):
        raise ValueError(
            "is ambiguous in a table with semicolons: save it without thousands separators, or, "
            "if the period is a decimal point, with commas or tabs between the cells"
        )
    if math.isinf(float(text)):
        raise ValueError("is too large for programs that read JSON: omit --number to store text")
    return Number(f"{sign.strip('+')}{whole or 0}{'.' if fraction else ''}{fraction}{exponent}")


def boolean(text: str) -> bool:
    """Parse a boolean as spreadsheets and databases write it. Raises ValueError."""
    if (value := _BOOLEANS.get(text.lower())) is None:
        raise ValueError(
            f"is not a boolean: write one of {', '.join(_BOOLEANS)}, "
            "or leave the cell empty for null"
        )
    return value


def time(text: str) -> str:
    """Return a date, or a time as databases write it, in RFC 3339. Raises ValueError."""
    with suppress(ValueError, OverflowError):
        if _DATE.fullmatch(text):
            return date.fromisoformat(text).isoformat()
        if _DATE.match(text):
            at = datetime.fromisoformat(text.replace(" UTC", "Z"))
            # The offset of a historical time can have seconds, which RFC 3339 lacks.
            has_seconds = (at.utcoffset() or timedelta()).seconds % 60
            return (at.astimezone(UTC) if has_seconds else at).isoformat()
    raise ValueError(
        "is not a time: write it like 2026-12-31 or 2026-12-31T23:59:59Z, or leave the cell empty"
    )
