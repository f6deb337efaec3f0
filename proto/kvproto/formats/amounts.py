"""The numbers that counters add up, and their text. Sums are exact in any order."""

from __future__ import annotations

import re
from fractions import Fraction
from typing import TypeAlias

Amount: TypeAlias = int | Fraction
"""A multiple of 1 / `UNITS`. The text of a Fraction has a decimal point, even if it is whole."""

DECIMALS = 17
"""As many as Redis prints for INCRBYFLOAT."""
UNITS = 10**DECIMALS
_DIGITS_MAX = 40
_DECIMAL = re.compile(rb"[+-]?\d{1,%d}\.\d{1,%d}" % (_DIGITS_MAX, DECIMALS))


def amount_in(text: bytes) -> Amount | None:
    """Parse a decimal number without an exponent, or return None if the text is not one."""
    digits = text[1:] if text[:1] in (b"-", b"+") else text
    if digits.isdigit():
        return int(text) if len(digits) <= _DIGITS_MAX else None
    return Fraction(text.decode()) if _DECIMAL.fullmatch(text) else None


def amount_text(amount: Amount) -> bytes:
    """Return the shortest text from which `amount_in` gets the same amount and type."""
    if type(amount) is int:
        return b"%d" % amount
    whole, units = divmod(int(abs(amount) * UNITS), UNITS)
    decimals = (b"%0*d" % (DECIMALS, units)).rstrip(b"0") or b"0"
    return b"%b%d.%b" % (b"-" * (amount < 0), whole, decimals)


def value_text(amount: Amount) -> bytes:
    """Return the value that shows an amount, which has no decimal point if the amount is whole."""
    return amount_text(amount).removesuffix(b".0")
