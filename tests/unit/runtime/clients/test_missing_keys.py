"""A write wins against the restore of a missing key, between whichever two steps it arrives."""

import asyncio
import itertools

import pytest

from kvnode.core.keys import decode_key
from kvnode.core.messages.scans import ScanDetail
from kvnode.core.versions.saved import saved
from kvnode.runtime.clients.missing_keys import MissingKeys
from kvnode.runtime.clients.requests import ScanRequest
from kvnode.runtime.clock import wall_ms
from kvproto import kv_pb2

HASH, FIELDS = "HSET {} a old b old", "HMGET {} a b"


async def saved_entries(site, key):
    scan, entries = ScanRequest("default", ScanDetail.RECORDS), []
    while True:
        page = await site.execute(scan)
        for row in page.rows:
            _, name, entry = decode_key(row.key)
            if name == key.encode():
                value = saved(page.keyspace, row.key, row.value)
                entries.append({"collection": entry and name, "key": entry or name, "value": value})
        if not page.cursor:
            return entries
        scan = scan._replace(cursor=page.cursor)


async def restore(site, entries, before_step):
    since_ms = wall_ms()
    await asyncio.sleep(0.003)

    async def execute(requests):
        await before_step()
        return [await site.execute(each) for each in requests]

    calls = [(entries[:1], False), (entries[1:], False), (entries[:1], True)]
    for sent, completes in calls if entries[1:] else calls[:1]:
        options = {"entries": sent, "since_ms": since_ms, "completes": completes}
        request = kv_pb2.RestoreRequest(missing=options)
        results = await MissingKeys(request, site.validator, execute, max_skew_ms=60_000).restore()
        assert type(results) is list, results


@pytest.mark.parametrize(
    ("create", "write", "read", "untouched", "allowed"),
    [
        ("SET {} old", "SET {} new", "GET {}", b"old", [b"new"]),
        ("SET {} old", "SET {} new NX", "GET {}", b"old", [b"new"]),
        ("SET {} old", "SADD {} new", "TYPE {}", b"string", [b"set"]),
        ("INCRBY {} 7", "INCR {}", "GET {}", b"7", [b"1"]),
        ("INCRBY {} 7", "SET {} new", "GET {}", b"7", [b"new"]),
        (HASH, "HSET {} a new", FIELDS, [b"old"] * 2, [[b"new", None], [b"new", b"old"]]),
        (HASH, "SET {} new", "TYPE {}", b"hash", [b"string"]),
        ("RPUSH {} a", "RPUSH {} b", "LRANGE {} 0 -1", [b"a"], [[b"b"], [b"a", b"b"]]),
        ("PFADD {} a b", "PFADD {} c", "PFCOUNT {}", 2, [1, 3]),
    ],
)
async def test_a_concurrent_write_wins(site, create, write, read, untouched, allowed):
    connection = site.connect()

    async def race(key, position):
        steps = itertools.count()

        async def before_step():
            if next(steps) == position:
                await connection(*write.format(key).split())

        await connection(*create.format(key).split())
        entries = await saved_entries(site, key)
        await connection("DEL", key)
        await asyncio.sleep(0.003)
        await restore(site, entries, before_step)
        return await connection(*read.format(key).split()), next(steps)

    found, steps = await race("alone", None)
    assert found == untouched
    for position in range(steps):
        assert (await race(f"key{position}", position))[0] in allowed, position
