"""Protects text in a CSV file from a spreadsheet's automatic conversions.

A spreadsheet reads `007` as 7, `MARCH1` and `1-2` as dates, and `=1+1` as a formula, and saves the
converted values. An export therefore puts an apostrophe before such text, which keeps it text in
Excel, LibreOffice and Google Sheets. An import removes the apostrophe. See OWASP, "CSV Injection".
"""

from __future__ import annotations

import re
import unicodedata

_MARK = "'"
_NUMBER = re.compile(r"(0|-?[1-9][0-9]{0,9})\Z")
"""Integers that a spreadsheet preserves. It may show and save longer ones as 1.2E+11."""
_LETTERS = re.compile(r"[^\W\d_]+")
_MONTH = re.compile(
    "jan|gen|ene|feb|fév|fev|mar|mär|mrt|apr|avr|abr|may|mai|maj|mag|jun|jui|giu|jul|lug|aug|aoû|ago"
    "|sep|set|oct|okt|ott|out|nov|dec|dez|déc|dic",
    re.IGNORECASE,
)
_TRUTH = re.compile("true|false|wahr|falsch|vrai|faux|vero|falso|verdadero", re.IGNORECASE)
_PLAIN = frozenset('_{}[]<>/"!&*\\|;:~`^?')
"""Characters other than letters that cannot start a number, a date or a formula."""
_FORMULA_AFTER = re.compile(r"""([,;\t\n])[ "]*[-=+@\uff0d\uff1d\uff0b\uff20]""")
"""Matches a possible cell separator followed by a character that starts a spreadsheet formula,
including the full-width forms.
"""


def hides_formula(text: str, separator: str) -> bool:
    """Return whether part of `text` would become a formula if a spreadsheet split the file at a
    character other than `separator`.

    Quoting does not prevent this, because a program that expects another separator does not see the
    quotes at the start of a cell. It also treats a line break inside them as the end of the row.
    """
    return any(found[1] != separator for found in _FORMULA_AFTER.finditer(text))


def guarded(text: str) -> str:
    """Prepend an apostrophe to text that a spreadsheet might convert."""
    return _MARK + text if _is_risky(text) else text


def unguarded(cell: str) -> str:
    """Remove the apostrophe that `guarded` added, if any."""
    return cell[1:] if cell.startswith(_MARK) and _is_risky(cell) else cell


def _is_risky(text: str) -> bool:
    """Return whether a spreadsheet might convert the text, ignoring leading apostrophes."""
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
    """Return whether a non-letter can start a number, an amount of money or a formula."""
    if first.isascii():
        return first not in _PLAIN
    return unicodedata.category(first) in {"Sc", "Nd"}
