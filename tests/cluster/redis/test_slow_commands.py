"""With its default timeout, redis-py waits for a slow command instead of sending it again."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import redis.asyncio

from tests.support.clients.resp import RespClient, packed
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

DEFAULT_TIMEOUT_S = 5
KEYS = [f"k{number}" for number in range(1_500)]
ENDLESS = "while true do end"


def test_commands_that_outlast_the_timeout_run_once_on_their_first_connection(cluster):
    nodes = cluster(settings="\n[limits]\nscript_ms = 120000\ntimeout_ms = 60000\n")
    host, port = (address := nodes.node("n1").address).split(":")

    def on_one_connection(work, **options):
        with redis.Redis(host, int(port), **options) as client:
            before = client.client_id()
            result = work(client)
            assert client.client_id() == before
            return result

    def increments(client):
        pipeline = client.pipeline()
        for key in KEYS:
            pipeline.incr(key)
        return pipeline.execute()

    async def async_increments():
        async with redis.asyncio.Redis(host=host, port=int(port)) as client:
            before = await client.client_id()
            result = await increments(client)
            assert await client.client_id() == before
            return result

    with RespClient(address) as other, RespClient(address) as holder, ThreadPoolExecutor() as pool:
        other("RPUSH", "list", *"abcde")
        holder.socket.sendall(packed("EVAL", ENDLESS, 2, "list", KEYS[0]))
        until(lambda: b"cmd=eval" in other("CLIENT", "LIST"))
        trim = pool.submit(on_one_connection, lambda client: client.ltrim("list", 2, -1))
        transactions = [
            pool.submit(on_one_connection, increments),
            pool.submit(on_one_connection, increments, protocol=2),
            pool.submit(asyncio.run, async_increments()),
        ]
        until(lambda: other("CLIENT", "LIST").count(b"cmd=exec") == len(transactions))
        time.sleep(DEFAULT_TIMEOUT_S + 0.5)
        assert not any(each.done() for each in (trim, *transactions))
        assert other("SCRIPT", "KILL") == b"OK"
        assert trim.result() is True
        assert sorted(each.result() for each in transactions) == [
            [n] * len(KEYS) for n in (1, 2, 3)
        ]
        assert other("LRANGE", "list", 0, -1) == [b"c", b"d", b"e"]
        assert {*other("MGET", *KEYS)} == {b"3"}
