"""Parses the arguments of commands by Redis's rules, and with its error messages."""

from __future__ import annotations

import math
import re
from typing import Final

from kvnode.redis.protocol.replies import CommandError

INT64_MIN: Final = -(1 << 63)
INT64_MAX: Final = (1 << 63) - 1
NOT_AN_INTEGER: Final = "value is not an integer or out of range"

_INTEGER = re.compile(rb"0|-?[1-9]\d{0,18}")
_REAL = re.compile(rb"[+-]?(\d++\.?\d*+|\.\d++)(?:e[+-]?\d++)?", re.IGNORECASE)
_INFINITY = re.compile(rb"[+-]?inf(inity)?", re.IGNORECASE)


def integer(argument: bytes, error: str = NOT_AN_INTEGER) -> int:
    """Parse a 64-bit integer, which has no plus sign, spaces or leading zeros.

    Raises:
        CommandError: The argument is not such an integer. `error` is the message.
    """
    if (number := integer_or_none(argument)) is None:
        raise CommandError(error)
    return number


def integer_or_none(text: bytes) -> int | None:
    """Parse an integer as `integer` does, but return None if the text is not one."""
    if _INTEGER.fullmatch(text) and INT64_MIN <= (number := int(text)) <= INT64_MAX:
        return number
    return None


def real(argument: bytes, error: str = "value is not a valid float") -> float:
    """Parse a double, which may be infinite, but neither NaN nor out of range.

    Raises:
        CommandError: The argument is not such a number. `error` is the message.
    """
    if _INFINITY.fullmatch(argument):
        return float(argument)
    if (match := _REAL.fullmatch(argument)) is None:
        raise CommandError(error)
    number = float(argument)
    if math.isinf(number) or (not number and match[1].strip(b"0.")):
        raise CommandError(error)
    return number


def syntax_error() -> CommandError:
    """Return Redis's error for an unknown option, or for options that exclude each other."""
    return CommandError("syntax error")
