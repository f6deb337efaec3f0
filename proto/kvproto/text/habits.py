"""Recognizes the arguments that the client and the CLI refuse as habits from other systems."""

from __future__ import annotations

import re

TTL_LIKE_TIMEOUT_S = 300
"""From this many seconds on, the timeout of a write without a TTL is taken for Django's TTL."""

_WILDCARD = re.compile(r"(?<![^:/])\*|\*(?![^:/])")


def looks_like_pattern(prefix: str) -> bool:
    """Return whether a prefix has a `*` at either end, or next to a `:` or `/`."""
    return _WILDCARD.search(prefix) is not None
