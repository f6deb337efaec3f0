"""A keyspace as a cache, from the client to a complete node in this process."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import pytest
import redis.asyncio

import kvclient
from kvclient._calls.raw_keyspace import RawKeyspace
from kvclient.bounds import KEY_BYTES
from kvnode.cli.backup.settings import limit_lifted
from kvnode.core.jobs.keyspace_cleanup import KeyspaceCleanup
from kvnode.core.requests.quorum.usage import Usage
from tests.unit.lifecycle.builders import Cluster
from tests.unit.runtime.builders import until

pytestmark = pytest.mark.slow


async def test_concurrent_misses_compute_once(tmp_path):
    cluster = Cluster(tmp_path, 1)
    async with cluster.node() as node, kvclient.AsyncClient(node.address, timeout=60) as db:
        pages, calls = db.as_json(), []

        async def compute():
            calls.append([item async for item in pages.items()])
            return {"title": "Home"}

        callers = (pages.get_or_set("home", compute, ttl=600, lease=60) for _ in range(20))
        assert await asyncio.gather(*callers) == [{"title": "Home"}] * 20
        assert calls == [[]]
        assert 0 < await db.ttl("home") <= 601
        assert await db.get_or_set("k" * KEY_BYTES, lambda: b"long") == b"long"
        assert await db.collection("c").get_or_set("home", lambda: b"entry") == b"entry"


async def test_a_miss_leaves_no_record_of_its_lock(tmp_path):
    cluster = Cluster(tmp_path, 1, "[limits]\nmax_skew_ms = 1000\n")
    async with cluster.node() as node, kvclient.AsyncClient(node.address, timeout=60) as db:
        while await db.get("k") is None:  # A slow miss may not store with so short a `max_skew_ms`.
            await db.get_or_set("k", lambda: b"v")
        await until(lambda: node.server.node.replica.trees.census.records == 1)


async def test_a_cancelled_caller_frees_its_lock(tmp_path):
    async with (
        Cluster(tmp_path, 1).node() as node,
        kvclient.AsyncClient(node.address, timeout=60) as db,
    ):
        began = asyncio.Event()
        call = asyncio.create_task(
            db.get_or_set("k", lambda: began.set() or asyncio.Future(), lease=600)
        )
        await began.wait()
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        async with asyncio.timeout(60):
            assert await db.get_or_set("k", lambda: b"v", wait=600) == b"v"


async def test_the_lock_of_a_miss_stays_out_of_sight(tmp_path):
    async with (
        Cluster(tmp_path, 1, "feed = 600\n").node() as node,
        kvclient.AsyncClient(node.address, timeout=60) as db,
    ):
        lookalike = db.collection("mine:get_or_set")
        await lookalike.put("entry", b"1")
        cursor = (await db.changes()).cursor

        async def changed(cursor=None):
            keys, page = set(), None
            while page is None or not page.caught_up:
                page = await db.changes(cursor, snapshot=cursor is None)
                keys, cursor = keys | {each.key for each in page.changes}, page.cursor
            return keys

        async def compute():
            assert [name async for name in db.collections()] == [b"mine:get_or_set"]
            assert len([row async for row in db.collection_rows()]) == 1
            saved = RawKeyspace(db._connection, "default").saved()
            assert [record.key async for record in saved] == [b"entry"]
            assert await changed() == {b"entry"}
            return b"2"

        await db.get_or_set("k", compute)
        assert await changed(cursor) - {b"entry"} == {b"k"}


async def test_a_full_keyspace_still_returns_computed_values(tmp_path):
    cluster = Cluster(tmp_path, 1, 'max_bytes = "1kB"\n')
    async with cluster.node() as node, kvclient.AsyncClient(node.address, timeout=60) as db:
        for number in range(10):
            assert await db.get_or_set(f"k{number}", lambda: bytes(400)) == bytes(400)
        assert 0 < await db.count() < 10
        assert [name async for name in db.collections()] == []


async def test_status_metrics_and_redis_report_the_limit_and_the_evictions(tmp_path):
    async with (
        Cluster(tmp_path, 1).node() as node,
        kvclient.AsyncClient(node.address, timeout=60) as db,
        redis.asyncio.from_url(f"redis://{node.address}") as resp,
    ):

        def metric(name):
            return node.site.registry.get_sample_value(
                f"kvnode_keyspace_{name}", {"keyspace": "default"}
            )

        assert metric("bytes") is None
        with pytest.raises(kvclient.InvalidRequest, match="evict must be one of none, lru"):
            await db.alter_keyspace("default", evict="random")
        await db.alter_keyspace("default", max_bytes="10kB", evict="lru")
        await db.put("k", bytes(99))
        await db.get_many(["k", "absent"])
        await until(lambda: metric("bytes") == 100)
        assert (await db.status(timeout=60))["n1"].keyspaces["default"]["hit_rate"] == 0.5
        assert (await resp.info("memory"))["used_memory_dataset"] == 100
        assert await resp.config_get("maxmemory*") == {
            "maxmemory": "10000",
            "maxmemory-policy": "allkeys-lru",
        }
        await db.put_many({f"k{number}": bytes(1_000) for number in range(30)})
        await until(lambda: metric("evictions_total") >= 10)
        info = await resp.info("memory", "stats")
        assert (info["maxmemory"], info["maxmemory_policy"]) == (10_000, "allkeys-lru")
        assert info["evicted_keys"] >= 10


async def test_data_beyond_the_limit_is_accepted_while_a_restore_lifts_it(tmp_path):
    cluster = Cluster(tmp_path, 1, 'max_bytes = "1kB"\n')
    async with cluster.node() as node, kvclient.AsyncClient(node.address, timeout=60) as db:
        async with limit_lifted(db, "default", keep=False):
            for number in range(10):
                await db.put(f"k{number}", bytes(400))
        assert await db.count() == 10
        assert db.topology.keyspaces["default"].max_bytes == 1_000


async def test_redis_describes_a_node_in_memory_and_how_to_set_its_limit(tmp_path):
    cluster = Cluster(tmp_path, 1, "[limits]\nmemory_store_bytes = 268435456\n")
    async with cluster.node() as node, redis.asyncio.from_url(f"redis://{node.address}") as resp:
        assert (await resp.info("persistence"))["aof_enabled"] == 0
        for name in ("maxmemory", "maxmemory-policy"):
            with pytest.raises(redis.ResponseError, match="kvnode keyspace alter"):
                await resp.config_set(name, "1")


async def test_a_full_node_in_memory_names_its_limit(tmp_path):
    cluster = Cluster(tmp_path, 1, f"[limits]\nmemory_store_bytes = {4 << 20}\n")
    async with (
        cluster.node() as node,
        kvclient.AsyncClient(node.address, timeout=60) as db,
        redis.asyncio.from_url(f"redis://{node.address}") as resp,
    ):
        with pytest.raises(kvclient.StorageFull, match="memory_store_bytes") as refusal:
            for number in range(100):
                await db.put(f"k{number}", bytes(100_000))
        assert "disk" not in str(refusal.value)
        info = await resp.info("memory")
        assert info["used_memory_dataset"] >= info["maxmemory"] == 3 << 20
        assert await resp.config_get("maxmemory") == {"maxmemory": str(3 << 20)}


@pytest.mark.parametrize("is_cache", [False, True])
async def test_a_full_node_in_memory_accepts_writes_before_flushed_data_is_removed(
    is_cache, tmp_path, monkeypatch
):
    monkeypatch.setattr(KeyspaceCleanup, "_is_due", False)
    cache = 'max_bytes = "1GB"\nevict = "lru"\n' * is_cache
    cluster = Cluster(tmp_path, 1, f"{cache}[limits]\nmemory_store_bytes = {4 << 20}\n")
    async with cluster.node() as node, redis.asyncio.from_url(f"redis://{node.address}") as resp:
        with nullcontext() if is_cache else pytest.raises(redis.exceptions.OutOfMemoryError):
            for number in range(60):
                await resp.set(f"k{number}", bytes(100_000))
        await resp.flushdb()
        for number in range(25):
            await resp.set(f"k{number}", bytes(100_000))
        assert await resp.dbsize() == 25


async def test_overwrites_with_a_feed_never_fill_a_small_node_in_memory(tmp_path):
    cluster = Cluster(tmp_path, 1, f"feed = 3600\n[limits]\nmemory_store_bytes = {1 << 20}\n")
    async with cluster.node() as node, kvclient.AsyncClient(node.address, timeout=60) as db:
        journal, sizes = node.server.node.replica.journal, []
        for _ in range(100):  # The entries total twice the memory.
            await db.put_many({f"{number:01000}": b"v" for number in range(20)})
            sizes.append(journal.size)
        assert 1 << 16 < max(sizes) < 1 << 18


async def test_ttl_and_in_do_not_count_as_uses_of_a_key(tmp_path, monkeypatch):
    used = []
    monkeypatch.setattr(Usage, "on_use", lambda _, __, key, ___: used.append(key))

    def use(address):
        with kvclient.Client(address, timeout=60) as db:
            for keys in (db, db.collection("c")):
                keys.put("k", b"v", ttl=600)
                used.clear()
                assert keys.ttl("k") > 0 and "k" in keys and "k" in keys.as_text()
                assert not used
                assert keys.get("k") == b"v"
                assert used

    async with Cluster(tmp_path, 1, 'max_bytes = "1MB"\nevict = "lru"\n').node() as node:
        await asyncio.to_thread(use, node.address)
