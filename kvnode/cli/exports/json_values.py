"""Decodes the JSON of an import file strictly, and keeps each number as its text."""

from __future__ import annotations

import json
from collections import Counter
from typing import Any

from kvnode.cli.exports.rows import BadRow
from kvproto.text.exact_json import Number


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        [(name, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise BadRow(f"an object has the field {name[:40]!r} twice")
    return found


def _refuse_constant(name: str) -> None:
    raise BadRow(f"{name} is not valid JSON: write null, or put it in quotes")


decode_at = json.JSONDecoder(
    parse_float=Number, parse_int=Number, parse_constant=_refuse_constant, object_pairs_hook=_object
).raw_decode
"""Decodes the JSON value that starts at a given index of a string. Returns the value and the index
after it.
"""
