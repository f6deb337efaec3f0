"""No listing misses a key that transactions, scripts or RENAME keep replacing."""

import asyncio
import json
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvclient.testing import Cluster
from kvnode.cli.backup.large_values import with_all_parts
from kvnode.cli.main import main
from kvnode.core.versions.saved import saved_contents
from tests.support.clients.listings import plain_rows
from tests.support.clients.resp import Error, RespClient
from tests.support.scale import scaled

pytestmark = [pytest.mark.slow, pytest.mark.long]

SIZE = scaled(3, soak=30)
SCRIPT = "redis.call('del', KEYS[1]) redis.call('sadd', KEYS[1], unpack(ARGV))"
WRITERS = [
    [("MULTI",), ("DEL", "k:text"), ("SET", "k:text", "v"), ("EXEC",)],
    [("MULTI",), ("DEL", "k:count"), ("INCR", "k:count"), ("EXEC",)],
    [("MULTI",), ("DEL", "k:hash"), ("HSET", "k:hash", *range(2 * SIZE)), ("EXEC",)],
    [("EVAL", SCRIPT, 1, "k:set", *range(SIZE))],
    [("SADD", "new", *range(SIZE)), ("RENAME", "new", "k:renamed")],
]
ROWS = {b"k:text": 1, b"k:count": 1, b"k:hash": SIZE, b"k:set": SIZE, b"k:renamed": SIZE}


def write(address, commands, stop):
    with RespClient(address) as redis:
        while True:
            assert not any(isinstance(each, Error) for each in redis.pipeline(commands))
            if stop.is_set():
                return


async def backed_up(cluster):
    async with cluster.async_client(timeout=60) as db:
        return [
            each.collection or each.key
            async for each in with_all_parts(db.stored(), lambda key: pytest.fail(repr(key)))
            if any(one.is_live(0) for one in saved_contents(each.versions).versions)
        ]


def check_listings(cluster, db, redis, folder):
    assert {*redis("KEYS k:*")} == {*db.keys("k:")} == {*ROWS}
    assert redis("DBSIZE") >= len(ROWS)
    assert dict(plain_rows(db.items("k:"))) == {b"k:text": b"v", b"k:count": b"1"}
    assert Counter(key for key in asyncio.run(backed_up(cluster)) if key in ROWS) == ROWS
    options, file = ["--seeds", cluster.seeds, "--timeout", "60"], folder / "out"
    assert main(["export", "k:", "--out", str(file), *options]) == 0
    lines = file.read_text().splitlines()
    assert Counter(json.loads(line)["key"].encode() for line in lines) == ROWS
    assert main(["save", "k:", str(folder / "saved"), *options]) == 0
    assert {each.name for each in (folder / "saved").iterdir()} == {"text", "count"}


@pytest.mark.parametrize("dead", [(), ("n3",)])
def test_every_listing_has_the_keys_that_are_being_replaced(tmp_path_factory, capsys, dead):
    with Cluster(3, links=False) as cluster, ThreadPoolExecutor(len(WRITERS)) as pool:
        addresses, stop = cluster.seeds.split(",")[: 3 - len(dead)], threading.Event()
        with RespClient(addresses[0]) as redis, cluster.client(timeout=60) as db:
            for commands in WRITERS:
                redis.pipeline(commands)
            for name in dead:
                cluster.kill(name)
            writers = [
                pool.submit(write, addresses[at % len(addresses)], commands, stop)
                for at, commands in enumerate(WRITERS)
            ]
            try:
                for _ in range(3):
                    check_listings(cluster, db, redis, tmp_path_factory.mktemp("listings"))
                    assert "3 typed keys" in capsys.readouterr().err
            finally:
                stop.set()
            for writer in writers:
                writer.result()
