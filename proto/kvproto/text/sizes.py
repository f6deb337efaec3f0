"""Parses the sizes that users give in options, cluster.toml and the client, such as "5MB"."""

from __future__ import annotations

import re

_UNITS = {
    "": 1, "b": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9, "tb": 10**12,
    "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30, "tib": 1 << 40,
}  # fmt: skip


def parse_size(size: object) -> int:
    """Return a size in bytes. It is an int, or text with an optional unit in any letter case.

    Raises:
        ValueError: The size is malformed, is a fraction of one byte, or exceeds a TOML integer.
    """
    match = re.fullmatch(r"([0-9]{1,20})(?:\.([0-9]{1,9}))? ?([a-z]*)", str(size).strip().lower())
    if match and match[3] in _UNITS:
        whole, decimals, unit = match.groups("")
        scaled = int(whole + decimals) * _UNITS[unit]
        number: int = scaled // 10 ** len(decimals)
        if number < 1 << 63 and (number or not scaled):
            return number
    raise ValueError(f"expected a size such as 5000000, 5MB or 1.5GiB, got {size!r}")


def is_size(size: object) -> bool:
    """Return whether `parse_size` accepts a value."""
    try:
        parse_size(size)
    except ValueError:
        return False
    return True
