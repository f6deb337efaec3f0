"""Reads the files of `kvnode export` as the manual describes them, without the product's code."""

from __future__ import annotations

import base64
import csv
import json
from collections import defaultdict
from datetime import datetime
from pathlib import Path

from tests.model.reference.copies import Contents
from tests.model.reference.versions import NEVER, Interval, Observation, expiry_at

_CELL_MAX = 1 << 30
_SEPARATORS = {".csv": ",", ".tsv": "\t"}


def read_export(path: Path, unstated: Interval | None) -> Contents:
    """Return the rows of a JSON Lines, CSV or TSV file, by collection.

    A row that has no expiry time and does not say "never" gets the expiry `unstated`.
    """
    contents = defaultdict(list)
    for line in _lines(path):
        if line.get("type"):
            continue
        if (expires := line.get("expires")) == "never":
            expiry = NEVER
        elif expires:
            expiry = expiry_at(round(datetime.fromisoformat(expires).timestamp() * 1000))
        else:
            expiry = unstated
        row = Observation.of(_field(line, "value"), expiry)
        contents[_field(line, "collection")].append((_field(line, "key"), row))
    return dict(contents)


def read_typed_keys(path: Path) -> dict[bytes, dict[bytes, bytes]]:
    """Return the members of each typed key in a file, with their values or scores."""
    keys = defaultdict(dict)
    for line in _lines(path):
        if line.get("type"):
            keys[_field(line, "key")][_field(line, "member")] = _field(line, "value")
    return dict(keys)


def _lines(path: Path) -> list[dict[str, str]]:
    csv.field_size_limit(_CELL_MAX)
    with path.open(encoding="utf-8-sig", newline="\n") as file:
        if path.suffix in _SEPARATORS:
            # No generated key or value starts with an apostrophe, so a leading one was added by the
            # export.
            lines = [
                {name: cell.removeprefix("'") for name, cell in line.items()}
                for line in csv.DictReader(file, delimiter=_SEPARATORS[path.suffix])
            ]
        else:
            lines = [json.loads(line) for line in file]
    return lines


def _field(line: dict[str, str], name: str) -> bytes:
    encoded = line.get(f"{name}_base64")
    return base64.b64decode(encoded) if encoded else str(line.get(name, "")).encode()
