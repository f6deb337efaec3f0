"""Formats numbers, lists and conflict rules for messages."""

from __future__ import annotations

from collections.abc import Sequence

_REWORDED = {
    "no version is held": "no replica that responded has the key",
    "concurrent versions: the newest by HLC": "latest timestamp of the concurrent versions",
    "no votes: the newest by HLC": "latest timestamp, as no version has a vote",
    "newer; the key had more concurrent versions than are kept": (
        "newer, and the key had too many siblings to keep them all"
    ),
}

_NAMES_MAX = 6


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


def listed(names: Sequence[str]) -> str:
    """Join names as in "n1, n2 and n3"."""
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)


def abridged(names: Sequence[str]) -> str:
    """Join names like `listed`, but shorten a long list to "n1, n2, n3 and 56 others"."""
    if len(names) <= _NAMES_MAX:
        return listed(names)
    return listed([*names[:3], f"{len(names) - 3:,} others"])


def plain_rule(rule: str) -> str:
    """Return the rule by which a node has chosen among versions, in plainer words."""
    for reported, plain in _REWORDED.items():
        rule = rule.replace(reported, plain)
    return rule
