"""Lists the table files in RocksDB's manifest, and writes a manifest without some of them.

RocksDB has no call that gives up a damaged table. While such a table is part of the store, scans of
its range fail even for the keys of other tables, and so does every compaction that meets it.

A manifest is a log (kvnode.storage.wal_format) of edits, each a sequence of tagged fields. The
format is that of `version_edit.cc` in RocksDB 9.8.4.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple

from kvnode.storage.port import StorageDamaged
from kvnode.storage.wal_format import current_manifest, encode_records, read_records

_DELETED_TABLE, _NEW_TABLE, _FAMILY, _NEW_FAMILY, _GROUP = 6, 103, 200, 201, 300
_FIELDS = {
    1: "s", 2: "n", 3: "n", 4: "n", 5: "ns", _DELETED_TABLE: "nn", 9: "n", 10: "n",
    _NEW_TABLE: "nnnssnn", _FAMILY: "n", _NEW_FAMILY: "s", 202: "", 203: "n", _GROUP: "n",
    400: "nnnss", 401: "nnn",
}  # fmt: skip
"""The numbers (n) and strings (s) that follow each tag."""
_LAST_EXTRA = {_NEW_TABLE: 1, 400: 0, 401: 0}
"""For the tags that have a list of further tagged strings, the tag that ends this list."""
_SKIPPABLE = 1 << 13
"""Any tag with this bit is followed by one string."""
_SUFFIX_BYTES = 8
"""The manifest's keys end with a sequence number and a type."""


class Table(NamedTuple):
    """One table file of a store."""

    name: str
    column: str
    """The on-disk name of its column family."""
    size: int
    start: bytes
    end: bytes
    """Its keys and range deletions lie in [start, end)."""
    removal: bytes
    """The edit that removes it."""


@dataclass(slots=True)
class Manifest:
    """The manifest of a store that is not open."""

    name: str
    tables: dict[str, Table] = field(default_factory=dict)
    """The current tables by file name."""
    _edits: list[bytes] = field(default_factory=list)
    _columns: dict[int, str] = field(default_factory=dict)

    @classmethod
    def read(cls, store: Path) -> Manifest:
        """Read a store's manifest. Raise StorageDamaged if it is missing or damaged."""
        if (file := current_manifest(store)) is None:
            raise StorageDamaged(f"{store} has no manifest")
        if not (contents := read_records(file)).is_whole:
            raise StorageDamaged(f"{file.name} is damaged")
        manifest, group = cls(file.name), []
        for record in contents.records:
            group.append((record, fields := _fields_of(record)))
            # The edits of an atomic flush count only if its last one was written.
            if not any(tag == _GROUP and values[0] for tag, values in fields):
                for edit in group:
                    manifest._apply(*edit)
                group = []
        return manifest

    def without(self, tables: Iterable[Table]) -> bytes:
        """Return the content of a manifest that lacks these tables."""
        return encode_records([*self._edits, *(table.removal for table in tables)])

    def _apply(self, record: bytes, fields: list[tuple[int, list[Any]]]) -> None:
        self._edits.append(record)
        family = next((values[0] for tag, values in fields if tag == _FAMILY), 0)
        for tag, values in fields:  # An edit lists the deleted tables before the new ones.
            if tag == _NEW_FAMILY:
                self._columns[family] = values[0].decode()
            elif tag == _DELETED_TABLE:
                self.tables.pop(_file_name(values[1]), None)
            elif tag == _NEW_TABLE:
                level, number, size, first, last, *_ = values
                removal = b"".join(map(_encoded, (_DELETED_TABLE, level, number, _FAMILY, family)))
                name, column = _file_name(number), self._columns.get(family, "")
                start, end = first[:-_SUFFIX_BYTES], last[:-_SUFFIX_BYTES] + b"\x00"
                self.tables[name] = Table(name, column, size, start, end, removal)


def _file_name(number: int) -> str:
    return f"{number:06}.sst"


def _fields_of(record: bytes) -> list[tuple[int, list[Any]]]:
    data, fields = BytesIO(record), []
    while data.tell() < len(record):
        tag = _number(data)
        if (kinds := "s" if tag & _SKIPPABLE else _FIELDS.get(tag)) is None:
            raise StorageDamaged(f"the manifest has the unknown tag {tag}")
        fields.append((tag, [_number(data) if kind == "n" else _string(data) for kind in kinds]))
        while tag in _LAST_EXTRA and _number(data) != _LAST_EXTRA[tag]:
            _string(data)
    return fields


def _number(data: BytesIO) -> int:
    number = shift = 0
    while byte := data.read(1):
        number |= (byte[0] & 0x7F) << shift
        if byte[0] < 0x80:
            return number
        shift += 7
    raise StorageDamaged("the manifest has an incomplete edit")


def _string(data: BytesIO) -> bytes:
    return data.read(_number(data))


def _encoded(number: int) -> bytes:
    if number < 0x80:
        return bytes([number])
    return bytes([number & 0x7F | 0x80]) + _encoded(number >> 7)
