"""Exports typed keys from a node in the test's process, and imports them into another."""

import asyncio
import io
import math

import pytest

import kvclient
from kvclient._calls.commands import decoded
from kvnode.cli.exports import typed_reads, typed_writes
from kvnode.cli.exports.exporting import RowWriter
from kvnode.cli.exports.importing import Importer, ImportTally, rows_of
from kvnode.cli.exports.options import Notes, Options
from kvnode.cli.exports.rows import BadLine, Row
from kvnode.cli.progress import Lines
from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import sleep
from kvnode.runtime.clients.requests import ScanRequest
from tests.support.workloads import typed_data
from tests.unit.cli.exports.reading import read, read_with_notes
from tests.unit.redis.builders import on_a_node
from tests.unit.redis.grpc_streams import talking

pytestmark = pytest.mark.slow


class Keyspace:
    """The calls of an async client's keyspace that an import of typed keys makes."""

    def __init__(self, talk):
        self._talk, self._turn = talk, asyncio.Lock()

    async def run_commands(self, commands):
        async with self._turn:
            replies = (await self._talk(*commands)).replies
        for reply in replies:
            if reply.HasField("error"):
                raise kvclient.InvalidRequest(str(reply.error))
        return [decoded(reply) for reply in replies]

    async def put(self, key, value, ttl):
        await self.run_commands([("SET", key, value)])


class Listing(list[tuple[bytes, str]]):
    def read_ahead(self):
        return self


class Blocking:
    """The calls of a sync client's keyspace that an export makes, for another thread."""

    def __init__(self, site, keyspace):
        self._site, self._keyspace, self._loop = site, keyspace, asyncio.get_running_loop()

    def _run(self, call):
        return asyncio.run_coroutine_threadsafe(call, self._loop).result()

    def run_commands(self, commands, timeout=None):
        return self._run(self._keyspace.run_commands(commands))

    def _own_record(self, key, timeout):
        return None  # as for a user who may read only a prefix

    def key_types(self, prefix=b"", timeout=None):
        return Listing(self._key_types())

    def _key_types(self):
        request = ScanRequest("default")
        while request is not None:
            page = self._run(self._site.execute(request))
            for key, row in zip(page.keys, page.rows, strict=True):
                yield key, row.key_type.word if row.key_type else "value"
            request = request._replace(cursor=page.cursor) if page.cursor else None


async def imported(keyspace, rows):
    tally = ImportTally()
    await Importer(keyspace, keyspace, tally, Lines("imported", 0), timeout_s=60).run(iter(rows))
    return tally


def export(keyspace, kind):
    file = io.BytesIO()
    sheet = RowWriter(file, kind, has_typed_keys=True)
    typed = (each for each in typed_reads.listed_keys(keyspace, b"", 60) if each[1])
    for row in typed_reads.member_rows(keyspace, typed, 60):
        sheet.write(row)
    sheet.complete()
    sheet.end()
    return file.getvalue()


@pytest.mark.parametrize("kind", ["jsonl", "json", "csv"])
def test_importing_an_export_twice_gives_exactly_the_exported_keys(monkeypatch, kind):
    monkeypatch.setattr(typed_reads, "_PAGE_MEMBERS", 4)
    monkeypatch.setattr(typed_reads, "_LIST_PAGE_ITEMS", 9)
    monkeypatch.setattr(typed_writes, "_BATCH_MEMBERS", 7)
    source = {}

    async def fill_and_export(site):
        async with talking(site) as talk:
            await Keyspace(talk).run_commands(typed_data.history())
            await site.run_steps(sleep(0.003))
            keyspace = Blocking(site, Keyspace(talk))
            source["contents"] = await asyncio.to_thread(typed_data.contents, keyspace)
            source["file"] = await asyncio.to_thread(export, keyspace, kind)

    async def import_twice(site):
        async with talking(site) as talk:
            await talk("SET queue other", "HSET hash stale 1")
            for _ in range(2):
                rows = rows_of(io.BytesIO(source["file"]), Options(), notes := Notes())
                tally = await imported(Keyspace(talk), rows)
                assert (tally.files, tally.problems, notes.texts) == (7, {}, [])
            keyspace = Blocking(site, Keyspace(talk))
            assert await asyncio.to_thread(typed_data.contents, keyspace) == source["contents"]

    on_a_node(fill_and_export)
    assert {word for word, *_ in source["contents"].values()} == {each.word for each in KeyType}
    on_a_node(import_twice)


def item(key, member, **fields):
    return Row(key, b"", key_type=KeyType.LIST, member=member, **fields)


async def test_the_rows_of_a_key_need_not_be_adjacent_and_each_key_gets_its_expiry(site):
    rows = [
        item(b"a", b"1", ttl_s=100), item(b"b", b"1", ttl_s=math.inf), Row(b"c", b"plain"),
        item(b"a", b"2", ttl_s=100), item(b"gone", b"1", expires_ms=5), item(b"c", b"1"),
        item(b"d", b"1"), Row(b"d", b"plain"),
    ]  # fmt: skip
    async with talking(site) as talk:
        assert (await imported(Keyspace(talk), rows)).expired == 1
    lines = "LRANGE a 0 -1", "TTL b", "LRANGE c 0 -1", "GET d", "EXISTS gone", "TTL a"
    *replies, ttl = await site.connect().pipeline(*lines)
    assert replies == [[b"1", b"2"], -1, [b"1"], b"plain", 0]
    assert 0 < ttl <= 100


async def test_a_key_is_reported_once_and_gets_no_further_rows_after_a_failure(site):
    wrong = Row(b"a", b"", key_type=KeyType.SET, member=b"2")
    rows = [item(b"a", b"1"), wrong, item(b"a", b"3"), item(b"b", b"1")]
    async with talking(site) as talk:
        tally = await imported(Keyspace(talk), rows)
    assert (tally.files, [key for key, _ in tally.problems["failed"]]) == (1, [b"a"])
    assert await site.connect()("LRANGE", "a", 0, -1) == [b"1"]


@pytest.mark.parametrize(
    "line",
    [
        "k,zset,m,1,,", "k,,m,v,,", "k,set,m,v,,", "k,sorted_set,m,nan,,", "k,sorted_set,m,,,",
        "k,stream,f,v,,", "k,stream,f,v,*,", "k,hash,f,v,,room",
    ],
)  # fmt: skip
def test_a_row_that_does_not_fit_its_type_is_refused(line):
    with pytest.raises(BadLine, match="line 2"):
        read(f"key,type,member,value,id,collection\n{line}\n")


def test_a_column_called_type_is_ignored_without_a_column_of_members():
    rows, notes = read_with_notes("key,value,type\nk,v,set\n")
    assert rows == [Row(b"k", b"v")]
    assert notes == "these columns were not imported: type"
