"""Formats numbers, bytes, lists and conflict rules for messages."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterable

_REWORDED = {
    "no version is held": "no replica that responded has the key",
    "concurrent versions: the newest by HLC": "latest timestamp of the concurrent versions",
    "no votes: the newest by HLC": "latest timestamp, as no version has a vote",
    "newer; the key had more concurrent versions than are kept": (
        "newer, and the key had too many siblings to keep them all"
    ),
}

_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff\u2028-\u202e\u2066-\u2069]")
"""The characters that are never shown as they are, because they act on a terminal or on the text
around them: control characters, the line and paragraph separators, and the embeddings, overrides
and isolates of direction. Joiners, marks of direction and all spaces are ordinary text.
"""

FEW = 6
"""The usual limit of a list of names that can be as long as the cluster is large."""


def count(number: int, noun: str = "", plural: str = "") -> str:
    """Return a number with thousands separators and its noun, such as "1 file" or "1,234 files"."""
    if not noun:
        return f"{number:,}"
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"


def size(number: float) -> str:
    """Return a number of bytes in decimal units: "153.4 MB"."""
    for unit in ("B", "kB", "MB", "GB"):
        if number < 999.95 or (unit == "B" and number < 1000):
            return f"{number:.0f} B" if unit == "B" else f"{number:.1f} {unit}"
        number /= 1000
    return f"{number:.1f} TB"


def elapsed(seconds: float) -> str:
    """Return a duration in the largest unit of which it has at least two: "90 s" or "3 h"."""
    whole = max(0, int(seconds))
    for length, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if whole >= 2 * length:
            return f"{whole // length} {unit}"
    return f"{whole} s"


def listed(names: Iterable[str], limit: int | None = None, *, last: str = "and") -> str:
    """Join names as in "n1, n2 and n3", or as in "n1, n2 and 56 more" if they exceed `limit`."""
    words = list(names)
    if limit is not None and len(words) > limit:
        words[limit:] = [f"{len(words) - limit:,} more"]
    return f"{', '.join(words[:-1])} {last} {words[-1]}" if len(words) > 1 else "".join(words)


def printable(data: bytes, limit: int | None = None, *, keep: str = "") -> str:
    r"""Return bytes as text, with `\xNN` for each byte of invalid UTF-8 or of a character of
    `_CONTROLS` that is not in `keep`. Only what fits whole into the first `limit` bytes is shown.
    """
    if limit is None or len(data) <= limit:
        text = data.decode("utf-8", "backslashreplace")
    else:
        text = codecs.getincrementaldecoder("utf-8")("backslashreplace").decode(data[:limit])
    if text.isprintable():  # This is the usual case, and much faster than a search.
        return text
    escapes = {
        ord(each): "".join(f"\\x{byte:02x}" for byte in each.encode())
        for each in set(text)
        if _CONTROLS.match(each) and each not in keep
    }
    return text.translate(escapes)


def json_line(value: object) -> str:
    """Return JSON that escapes the same characters as `printable`, in JSON's own notation."""
    text = json.dumps(value, ensure_ascii=False, default=str)
    return _CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def plain_rule(rule: str) -> str:
    """Return the rule by which a node has chosen among versions, in plainer words."""
    for reported, plain in _REWORDED.items():
        rule = rule.replace(reported, plain)
    return rule
