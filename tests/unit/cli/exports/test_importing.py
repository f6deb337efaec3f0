"""Importing, into a store of plain memory that can be told to fail."""

from __future__ import annotations

import asyncio
import io
import time
from collections.abc import Iterable, Iterator

import pytest

import kvclient
from kvnode.cli.data.files import GIVE_UP_AFTER, Loading
from kvnode.cli.errors import CommandError
from kvnode.cli.exports import importing
from kvnode.cli.exports.importing import Imported, Importing, rows_of
from kvnode.cli.exports.rows import BadLine, Row
from kvnode.cli.progress import Lines
from kvproto import parts
from tests.unit.cli.memory_store import Memory


def stored(store: Memory, rows: Iterable[Row]) -> Imported:
    tally, shown = Imported(), Lines("imported", 0)

    async def run() -> None:
        loading = Loading(store, jobs=4, shown=shown)
        await Importing(store, loading, tally, shown).run(iter(rows))

    asyncio.run(run())
    return tally


def test_rows_are_stored_with_what_is_left_of_their_lives() -> None:
    store = Memory()
    now_ms = int(time.time() * 1000)

    tally = stored(store, [Row(b"a", b"1"), Row(b"b", b"2", now_ms + 90_000), Row(b"c", b"3", 1)])

    assert store.values == {b"a": b"1", b"b": b"2"}
    assert store.ttls[b"a"] is None
    assert 80 < (store.ttls[b"b"] or 0) <= 90
    assert (tally.files, tally.expired, tally.problems) == (2, 1, {})


def test_a_value_that_fills_no_record_is_stored_in_parts() -> None:
    store, value = Memory(), bytes(2 * parts.PART_BYTES + 1)

    stored(store, [Row(b"k", value), Row(b"marked", parts.MARK)])

    manifest = parts.split(store.values[b"k"])
    assert isinstance(manifest, parts.Manifest)
    assert b"".join(store.values[part] for part in manifest.keys(b"k")) == value
    assert parts.split(store.values[b"marked"]) == parts.MARK


def test_many_are_under_way_and_never_more_than_there_is_room_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(importing, "_ROWS", 8)
    store = Memory()

    tally = stored(store, (Row(b"%d" % i, b"") for i in range(100)))

    assert tally.files == 100
    assert store.most == 8


def test_large_rows_have_less_company(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importing, "_BYTES", 1_000)
    store = Memory()

    stored(store, (Row(b"%d" % i, bytes(400 if i < 50 else 2_000)) for i in range(100)))

    assert store.most == 2


def test_a_row_of_a_collection_goes_there() -> None:
    store = Memory()

    tally = stored(store, [Row(b"a", b"1", 0, b"room"), Row(b"a", b"2")])

    assert tally.files == 2
    assert store.values == {b"a": b"2"}
    assert store.collection(b"room").values == {b"a": b"1"}


def test_what_stands_above_a_bad_line_is_stored() -> None:
    def rows() -> Iterator[Row]:
        yield Row(b"a", b"1")
        raise BadLine(2, "it is bad")

    store = Memory()

    with pytest.raises(BadLine, match="line 2: it is bad"):
        stored(store, rows())

    assert store.values == {b"a": b"1"}


def test_a_cluster_that_is_gone_ends_it_soon() -> None:
    store = Memory()
    store.failing = {b"*"}
    store.error = kvclient.Unavailable("nobody is there")
    store.failing = {b"%04d" % i for i in range(10_000)}

    with pytest.raises(CommandError, match="gave up"):
        stored(store, (Row(b"%04d" % i, b"") for i in range(10_000)))

    assert store.calls <= GIVE_UP_AFTER + 2 * importing._ROWS


@pytest.mark.parametrize("text", ['{"key": "a", "value": "1"}\n', "key;value\r\na;1\r\n"])
def test_the_first_line_tells_the_format(text: str) -> None:
    file = io.BufferedReader(io.BytesIO(text.encode()))

    assert list(rows_of(file, None)) == [Row(b"a", b"1")]
    assert file.seek(0) == 0  # still open


def test_an_export_without_keys_can_be_imported() -> None:
    assert list(rows_of(io.BufferedReader(io.BytesIO(b"")), None)) == []
