"""`kvnode import`, with an in-memory store that can inject failures."""

from __future__ import annotations

import asyncio
import io
import math
import random
import time
from argparse import ArgumentTypeError
from collections.abc import Iterable, Iterator

import pytest

import kvclient
from kvnode.cli.argument_types import seconds_or_never, separator, time_zone
from kvnode.cli.data.files import GIVE_UP_AFTER, Loader
from kvnode.cli.errors import CommandError
from kvnode.cli.exports import importing
from kvnode.cli.exports.importing import Importer, ImportTally, rows_of, with_ttl
from kvnode.cli.exports.options import Notes, Options
from kvnode.cli.exports.rows import BadLine, Row
from kvnode.cli.progress import Lines
from kvproto.formats import parts
from tests.support.fakes.async_keyspace import Memory


def stored(store: Memory, rows: Iterable[Row], timeout_s: float = 600) -> ImportTally:
    tally, shown = ImportTally(), Lines("imported", 0)

    async def run() -> None:
        loading = Loader(store, jobs=4, shown=shown)
        await Importer(store, loading, tally, shown, timeout_s=timeout_s).run(iter(rows))

    asyncio.run(run())
    return tally


def test_rows_are_stored_with_their_exact_expiry() -> None:
    store = Memory()
    now_ms = int(time.time() * 1000)

    tally = stored(store, [Row(b"a", b"1"), Row(b"b", b"2", now_ms + 90_000), Row(b"c", b"3", 1)])

    assert store.values == {b"a": b"1", b"b": b"2"}
    assert store.ttls[b"a"] is None
    assert store.ttls[b"b"] == kvclient.ExpiresAt(now_ms + 90_000)
    assert (tally.files, tally.expired, tally.problems) == (2, 1, {})


def test_a_value_too_large_for_one_record_is_stored_in_parts() -> None:
    store, value = Memory(), bytes(2 * parts.PART_BYTES + 1)

    stored(store, [Row(b"k", value), Row(b"marked", parts.MARK)])

    manifest = parts.split(store.values[b"k"])
    assert isinstance(manifest, parts.Manifest)
    assert b"".join(store.values[part] for part in manifest.keys(b"k")) == value
    assert parts.split(store.values[b"marked"]) == parts.MARK


def test_import_writes_concurrently_up_to_the_row_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(importing, "_ROWS", 8)
    store = Memory()

    tally = stored(store, (Row(b"%d" % i, b"") for i in range(100)))

    assert tally.files == 100
    assert store.most == 8


def test_the_byte_limit_reduces_concurrency_for_large_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importing, "_BYTES", 1_000)
    store = Memory()

    stored(store, (Row(b"%d" % i, bytes(400 if i < 50 else 2_000)) for i in range(100)))

    assert store.most == 2


def test_a_row_with_a_collection_is_stored_in_that_collection() -> None:
    store = Memory()

    tally = stored(store, [Row(b"a", b"1", 0, b"room"), Row(b"a", b"2")])

    assert tally.files == 2
    assert store.values == {b"a": b"2"}
    assert store.collection(b"room").values == {b"a": b"1"}


def test_the_rows_above_a_bad_line_are_stored() -> None:
    def rows() -> Iterator[Row]:
        yield Row(b"a", b"1")
        raise BadLine(2, "it is bad")

    store = Memory()

    with pytest.raises(BadLine, match="line 2: it is bad"):
        stored(store, rows())

    assert store.values == {b"a": b"1"}


def test_import_gives_up_after_many_consecutive_failures() -> None:
    store = Memory()
    store.failing = {b"*"}
    store.error = kvclient.Unavailable("nobody is there")
    store.failing = {b"%04d" % i for i in range(10_000)}

    with pytest.raises(CommandError, match="gave up"):
        stored(store, (Row(b"%04d" % i, b"") for i in range(10_000)))

    assert store.calls <= GIVE_UP_AFTER + 2 * importing._ROWS


@pytest.mark.parametrize("text", ['{"key": "a", "value": "1"}\n', "key;value\r\na;1\r\n"])
def test_the_format_is_detected_from_the_first_line(text: str) -> None:
    file = io.BufferedReader(io.BytesIO(text.encode()))

    assert list(rows_of(file, Options(), Notes())) == [Row(b"a", b"1")]
    assert file.seek(0) == 0  # The file is still open.


def test_an_export_without_keys_can_be_imported() -> None:
    assert list(rows_of(io.BufferedReader(io.BytesIO(b"")), Options(), Notes())) == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_the_last_row_of_a_key_wins_however_long_the_writes_take(seed):
    rng = random.Random(seed)

    class Uneven(Memory):
        async def put(self, key, value, /, *, ttl=None):
            for _ in range(rng.randrange(5)):
                await asyncio.sleep(0)
            await super().put(key, value, ttl=ttl)

    store = Uneven()
    rows = [Row(b"%d" % rng.randrange(700), b"%d" % number) for number in range(3_000)]

    tally = stored(store, rows)

    assert store.values == {row.key: row.value for row in rows}
    assert (tally.files, tally.repeated) == (len(store.values), 3_000 - len(store.values))


def test_a_small_row_replaces_an_earlier_large_one():
    store = Memory()

    stored(store, [Row(b"k", bytes(parts.PART_BYTES + 1)), Row(b"k", b"small")])

    assert store.values[b"k"] == b"small"


def test_an_expired_row_replaces_an_earlier_row_but_not_an_existing_key():
    store = Memory()
    store.values[b"existing"] = b"kept"

    tally = stored(store, [Row(b"k", b"1"), Row(b"k", b"2", 5), Row(b"existing", b"3", 5)])

    assert store.ttls == {b"k": kvclient.ExpiresAt(5)}
    assert store.values[b"existing"] == b"kept"
    assert tally.expired == 2


def test_the_ttl_flag_applies_only_to_rows_without_an_expiry():
    own = [Row(b"a", b"", 5), Row(b"b", b"", ttl_s=9)]
    notes = Notes()

    rows = list(with_ttl(iter([*own, Row(b"c", b"")]), seconds_or_never("never"), 60_000, notes))

    assert rows == [*own, Row(b"c", b"", ttl_s=math.inf)]
    assert notes.texts == []


def test_the_use_of_the_default_ttl_is_noted():
    notes = Notes()

    assert list(with_ttl(iter([Row(b"c", b"")]), None, 60_000, notes)) == [Row(b"c", b"")]
    assert "default TTL of 60 s" in notes.texts[0]


@pytest.mark.parametrize("parse", [seconds_or_never, time_zone, separator])
@pytest.mark.parametrize("text", ["", "Europe", "-1"])
def test_a_wrong_flag_value_is_a_usage_error(parse, text):
    with pytest.raises(ArgumentTypeError, match="expected"):
        parse(text)


def test_the_rows_of_a_pipe_above_an_unreadable_line_are_returned():
    for content in (b"key,value\na,1\nb,\xff\n", b'{"key": "a", "value": 1}\n{"key": "\xff'):
        rows = rows_of(io.BytesIO(content), Options(), Notes())

        assert next(rows) == Row(b"a", b"1")
        with pytest.raises(BadLine, match="byte FF"):
            next(rows)


class Busy(Memory):
    """Refuses the first 300 writes."""

    refusals = 300

    async def put(self, key, value, /, *, ttl=None):
        self.refusals -= 1
        if self.refusals >= 0:
            raise kvclient.Overloaded("too much work", retry_after=0.001)
        await super().put(key, value, ttl=ttl)


def test_rows_are_retried_while_the_nodes_are_overloaded():
    store = Busy()

    tally = stored(store, (Row(b"%d" % i, b"") for i in range(200)))

    assert (len(store.values), tally.files, tally.problems) == (200, 200, {})


def test_a_row_fails_if_the_overload_outlasts_the_timeout():
    tally = stored(Busy(), [Row(b"a", b"")], timeout_s=0)

    assert tally.problems == {"failed": [(b"a", "too much work")]}
