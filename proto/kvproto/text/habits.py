"""Recognizes the arguments that the client and the CLI refuse as habits from other systems."""

from __future__ import annotations

import re

TTL_LIKE_TIMEOUT_S = 300
"""From this many seconds on, the timeout of a write without a TTL is taken for Django's TTL."""

_WILDCARD = re.compile(r"(?<![^:/])\*|\*(?![^:/])")


def wildcard_position(prefix: str) -> int | None:
    """Return the index of the first `*` that is at either end, or next to a `:` or `/`."""
    found = _WILDCARD.search(prefix) if "*" in prefix else None
    return None if found is None else found.start()
