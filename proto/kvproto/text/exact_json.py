"""Encodes JSON values without changing their numbers.

A float would turn 1.10 into 1.1 and round a long id, so a decoder keeps each number as its text.
"""

from __future__ import annotations

import json
from typing import Any

quoted = json.JSONEncoder(ensure_ascii=False).encode
"""Encodes a string, a boolean or None as JSON."""


class Number(str):
    """A JSON number, kept as its original text."""

    __slots__ = ()


def encode(value: Any) -> str:
    """Return a decoded value as compact JSON."""
    if isinstance(value, Number):
        return value
    if isinstance(value, dict):
        fields = [f"{quoted(name)}:{encode(item)}" for name, item in value.items()]
        return f"{{{','.join(fields)}}}"
    if isinstance(value, list):
        return f"[{','.join([encode(item) for item in value])}]"
    return quoted(value)
