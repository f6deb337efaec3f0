"""Reads the ids and times in a MongoDB export, which wraps them in objects such as {"$oid": "…"}.

The relaxed and the canonical form of Extended JSON give the same result for the same value.
"""

from __future__ import annotations

import base64
import uuid
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from kvnode.cli.exports.json_values import Number

ID_FIELD = "_id"
_NUMBERS = ("$numberInt", "$numberLong", "$numberDouble", "$numberDecimal")
_UUID_SUBTYPE = "04"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def unwrapped(cell: Any) -> Any:
    """Return the text or the number that a wrapper stands for. Any other cell is unchanged."""
    if not isinstance(cell, dict) or len(cell) != 1:
        return cell
    [(name, inner)] = cell.items()
    with suppress(ValueError, OverflowError):
        match name, unwrapped(inner):
            case "$oid" | "$uuid", str(text):
                return text
            case _, str(text) if name in _NUMBERS:
                return Number(text)
            case "$date", Number() as milliseconds:
                return _time_text(_EPOCH + timedelta(milliseconds=int(milliseconds)))
            case "$date", str(text) if (at := datetime.fromisoformat(text)).tzinfo:
                return _time_text(at)
            case "$binary", {"base64": str(text), "subType": str(subtype)}:
                if subtype.zfill(2) == _UUID_SUBTYPE:
                    return str(uuid.UUID(bytes=base64.b64decode(text, validate=True)))
                return text
            case _:
                pass
    return cell


def _time_text(at: datetime) -> str:
    return at.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
