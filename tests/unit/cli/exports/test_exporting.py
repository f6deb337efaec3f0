"""`kvnode export`, with an in-memory keyspace."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

import kvclient
from kvnode.cli.exports import exporting
from kvnode.cli.exports.exporting import Missing, RowWriter, rows_of
from kvnode.cli.exports.rows import BadLine, Row
from tests.unit.cli.exports.reading import read

Listed = Sequence[kvclient.Row | kvclient.KVError]


class Listing(Iterator[kvclient.Row]):
    def __init__(self, listed: Listed) -> None:
        self._listed = iter(listed)

    def read_ahead(self):
        return self

    def __next__(self) -> kvclient.Row:
        found = next(self._listed)
        if isinstance(found, kvclient.KVError):
            raise found
        return found


class Keyspace:
    def __init__(self, listed: Listed, collections: dict[bytes, Any]) -> None:
        self._listed, self._collections = listed, collections

    def rows(self, prefix: bytes = b"", *, timeout: float) -> Listing:
        return Listing(self._listed)

    def collection_rows(self, prefix: bytes, *, timeout: float) -> Listing:
        every = self._collections.items()
        return Listing([(name, row) for name, rows in every for row in rows])


def exported(listed: Listed, collections: dict[bytes, Listed] | None = None) -> list[Row | Missing]:
    keyspace: Any = Keyspace(listed, collections or {})
    return list(rows_of(keyspace, b"", 1.0))


def test_export_includes_plain_keys_and_collection_entries() -> None:
    rows = exported([kvclient.Row(b"a", b"1", 5)], {b"room": [kvclient.Row(b"x", b"2", 0)]})

    assert rows == [Row(b"a", b"1", 5), Row(b"x", b"2", 0, b"room")]


def test_export_reports_an_unexportable_key_and_continues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(exporting, "VALUE_MAX", 3)
    several = kvclient.MultipleValues((b"1", b"2"), b"")
    several.key = b"both"

    rows = exported([several, kvclient.Row(b"large", b"1234", 0), kvclient.Row(b"a", b"1", 0)])

    assert [row.key for row in rows] == [b"both", b"large", b"a"]
    assert [type(row) for row in rows] == [Missing, Missing, Row]


def test_the_listing_of_values_continues_after_a_typed_key() -> None:
    rows = exported([kvclient.WrongType("a hash"), kvclient.Row(b"a", b"1", 0)])

    assert rows == [Row(b"a", b"1", 0)]


def test_export_stops_if_the_cluster_is_unavailable() -> None:
    with pytest.raises(kvclient.Unavailable):
        exported([kvclient.Unavailable("nobody is there")])


@pytest.mark.parametrize(
    ("kind", "start"), [("csv", "\ufeffkey,"), ("tsv", "\ufeffkey\t"), ("jsonl", '{"key": "a"')]
)
def test_the_row_writer_leaves_its_file_open(kind: str, start: str) -> None:
    file = io.BytesIO()
    sheet = RowWriter(file, kind)
    sheet.write(Row(b"a", b"1"))
    sheet.end()

    assert file.getvalue().decode().startswith(start)


def as_json(rows, *, is_complete=True):
    file = io.BytesIO()
    sheet = RowWriter(file, "json")
    for row in rows:
        sheet.write(row)
    if is_complete:
        sheet.complete()
    sheet.end()
    return file.getvalue()


@pytest.mark.parametrize("count", [0, 1, 2])
def test_the_format_json_is_one_document_that_can_be_imported(count):
    rows = [Row(b"a", b"1\n", 5), Row(b"\xff", b"", collection=b"c")][:count]

    assert len(json.loads(as_json(rows))) == count
    assert read(as_json(rows)) == rows


def test_a_json_export_that_was_cut_short_cannot_pass_for_a_complete_one():
    with pytest.raises(BadLine):
        read(as_json([Row(b"a", b"1")], is_complete=False))
