"""What a spreadsheet would make of a text when it opens a CSV file, and how a text is kept from it.

It takes `007` for 7, `MARCH1` and `1-2` for days, `=1+1` for something to compute, and saves what
it made of them. So such a text gets an apostrophe before it, and loses that on its way back in.

Laws: `unguarded` inverts `guarded`; a guarded text is text to Excel, LibreOffice and Google Sheets.
Tests: tests/unit/cli/exports/test_spreadsheet.py. Source: OWASP, "CSV Injection".
"""

from __future__ import annotations

import re
import unicodedata

_MARK = "'"
_NUMBER = re.compile(r"(0|-?[1-9][0-9]{0,9})\Z")
"""Written as a spreadsheet writes it. Longer ones it may show, and save, as 1.2E+11."""
_LETTERS = re.compile(r"[^\W\d_]+")
_MONTH = re.compile(
    "jan|gen|ene|feb|fév|fev|mar|mär|mrt|apr|avr|abr|may|mai|maj|mag|jun|jui|giu|jul|lug|aug|aoû|ago"
    "|sep|set|oct|okt|ott|out|nov|dec|dez|déc|dic",
    re.IGNORECASE,
)
_TRUTH = re.compile("true|false|wahr|falsch|vrai|faux|vero|falso|verdadero", re.IGNORECASE)
_PLAIN = frozenset('_{}[]<>/"!&*\\|;:~`^?')
"""Characters besides letters that no number, day or formula begins with."""
_FORMULA_AFTER = re.compile(r"""([,;\t\n])[ "]*[-=+@\uff0d\uff1d\uff0b\uff20]""")
"""A possible end of a cell, and then a sign that begins a formula, also in its full-width form."""


def hides_formula(text: str, separator: str) -> bool:
    """Return whether a formula appears when the file is split at another character than its own.

    Quotes do not prevent that: a program that expects another separator does not see them at the
    start of a cell. It also takes a line end within them for the end of the row.
    """
    return any(found[1] != separator for found in _FORMULA_AFTER.finditer(text))


def guarded(text: str) -> str:
    """Return a text as a cell that stays text."""
    return _MARK + text if _is_risky(text) else text


def unguarded(cell: str) -> str:
    """Return the text that a cell was made of."""
    return cell[1:] if cell.startswith(_MARK) and _is_risky(cell) else cell


def _is_risky(text: str) -> bool:
    """Say so of what might be changed, whatever apostrophes stand before it."""
    bare = text.lstrip(_MARK)
    if not bare or _NUMBER.match(bare):
        return False
    if bare != bare.strip():
        return True
    word = _LETTERS.match(bare)
    if word is None:
        return _begins_a_number(bare[0])
    if word.end() == len(bare):
        return _TRUTH.fullmatch(bare) is not None
    return _MONTH.match(bare) is not None and any(map(str.isdecimal, bare))


def _begins_a_number(first: str) -> bool:
    """Say so of what is no letter, and may begin a number, a sum of money or a formula."""
    if first.isascii():
        return first not in _PLAIN
    return unicodedata.category(first) in {"Sc", "Nd"}
