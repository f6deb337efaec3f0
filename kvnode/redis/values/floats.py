"""The arithmetic of INCRBYFLOAT.

Redis on x86-64 computes with 80-bit floats, and prints 17 decimals. Python's floats have fewer
bits, and would make 0.1 + 0.2 differ from 0.3. This module rounds exact fractions to the same 64
significant bits instead.
"""

from __future__ import annotations

import re
from decimal import Decimal
from fractions import Fraction

from kvnode.redis.protocol.replies import CommandError

TEXT_BYTES_MAX = 5_119
"""The length of the longest number that Redis parses."""
_BITS = 64
_EXPONENT_MAX, _EXPONENT_MIN = 16_384, -16_445
"""Floats are below 2 ** `_EXPONENT_MAX`, and are multiples of 2 ** `_EXPONENT_MIN`."""
_DECIMALS = 17
_DECIMAL = re.compile(rb"([+-]?)(?=\.?\d)(\d*+)\.?(\d*+)(?:e([+-]?\d+))?", re.IGNORECASE)
_HEX = re.compile(
    rb"([+-]?)0x(?=\.?[\da-f])([\da-f]*+)\.?([\da-f]*+)(?:p([+-]?\d+))?", re.IGNORECASE
)
_INFINITY = re.compile(rb"[+-]?inf(inity)?", re.IGNORECASE)


def not_a_float() -> CommandError:
    """Return Redis's error for a value or an argument that is not a number."""
    return CommandError("value is not a valid float")


def add(left: bytes, right: bytes) -> bytes:
    """Return the sum of two numbers as text, without an exponent or trailing zeros.

    Raises:
        CommandError: One of them is not a number, or the sum is not finite.
    """
    first, second = parse(left), parse(right)
    total = None if first is None or second is None else _rounded(first + second)
    if total is None:
        raise CommandError("increment would produce NaN or Infinity")
    units = round(total * 10**_DECIMALS)
    # Decimal converts any number of digits, while int refuses more than 4,300.
    digits = format(Decimal(abs(units)), "f").zfill(_DECIMALS + 1)
    text = f"{'-' * (units < 0)}{digits[:-_DECIMALS]}.{digits[-_DECIMALS:]}"
    return text.rstrip("0").rstrip(".").encode()


def parse(text: bytes) -> Fraction | None:
    """Return the float that is nearest to a number, or None for infinity.

    Raises:
        CommandError: The text is not a number.
    """
    if len(text) > TEXT_BYTES_MAX:
        raise not_a_float()
    if _INFINITY.fullmatch(text):
        return None
    if match := _DECIMAL.fullmatch(text):
        digits, base, shift = int(Decimal((match[2] + match[3]).decode())), 10, len(match[3])
    elif match := _HEX.fullmatch(text):
        digits, base, shift = int(match[2] + match[3], 16), 2, 4 * len(match[3])
    else:
        raise not_a_float()
    if not digits:
        return Fraction(0)
    exponent = int(Decimal((match[4] or b"0").decode())) - shift
    # The first test keeps a number such as 1e999999999 from being computed.
    if abs(exponent) > 3 * _EXPONENT_MAX or not (
        number := _rounded(digits * Fraction(base) ** exponent)
    ):
        raise not_a_float()
    return -number if match[1] == b"-" else number


def _rounded(number: Fraction) -> Fraction | None:
    """Round to the nearest float, and to the even one in a tie. Return None on overflow."""
    exponent = number.numerator.bit_length() - number.denominator.bit_length()
    exponent += abs(number) >= Fraction(2) ** exponent
    unit = Fraction(2) ** max(exponent - _BITS, _EXPONENT_MIN)
    result = round(number / unit) * unit
    return result if abs(result) < 1 << _EXPONENT_MAX else None
