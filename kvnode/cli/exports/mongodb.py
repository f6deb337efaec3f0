"""Removes the wrappers, such as {"$oid": "…"}, around ids, numbers and times in a MongoDB export.

The relaxed and the canonical form of Extended JSON give the same result for the same value, and the
result is always valid JSON. Types without a plain form, such as `$regularExpression`, stay wrapped.
"""

from __future__ import annotations

import base64
import uuid
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from kvnode.cli.exports import cell_types
from kvproto.text.exact_json import Number

ID_FIELD = "_id"
_NUMBERS = ("$numberInt", "$numberLong", "$numberDouble", "$numberDecimal")
_UUID_SUBTYPE = "04"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def plain_fields(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return a document whose fields are unwrapped at every depth."""
    return {name: item if isinstance(item, str) else plain(item) for name, item in document.items()}


def plain(value: Any) -> Any:
    """Return a value that is unwrapped at every depth."""
    if isinstance(value, list):
        return [plain(item) for item in value]
    value = unwrapped(value)
    return plain_fields(value) if isinstance(value, dict) else value


def unwrapped(cell: Any) -> Any:
    """Return the text or the number that a wrapper stands for. Any other cell is unchanged."""
    if not isinstance(cell, dict) or len(cell) != 1:
        return cell
    [(name, inner)] = cell.items()
    if not name.startswith("$"):
        return cell
    with suppress(ValueError, OverflowError):
        match name, unwrapped(inner):
            case "$oid" | "$uuid", str(text):
                return text
            case _, str(text) if name in _NUMBERS:
                return _number(text)
            case "$date", Number() as milliseconds:
                return _time(milliseconds)
            case "$date", str(text):
                return _time_text(at) if (at := datetime.fromisoformat(text)).tzinfo else text
            case "$binary", {"base64": str(text), "subType": str(subtype)}:
                if subtype.zfill(2) == _UUID_SUBTYPE:
                    return str(uuid.UUID(bytes=base64.b64decode(text, validate=True)))
                return text
            case _:
                pass
    return cell


def _number(text: str) -> str:
    """Return a Number, or the text for NaN, Infinity and decimals beyond the range of a float."""
    try:
        return cell_types.number(text)
    except ValueError:
        return text


def _time(milliseconds: Number) -> str:
    """Return a time in ISO 8601, or the number if the time is outside the years 1 to 9999."""
    try:
        return _time_text(_EPOCH + timedelta(milliseconds=int(milliseconds)))
    except OverflowError:
        return milliseconds


def _time_text(at: datetime) -> str:
    return at.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
