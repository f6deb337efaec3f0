"""A keyspace with `max_bytes` and without eviction, on real processes."""

import random

import pytest

import kvclient
from kvclient.testing import Cluster
from kvnode.cli.main import main
from tests.support.clients.callers import large_value
from tests.support.clients.resp import RespClient
from tests.support.processes.nodes import until, wait_for_topology

pytestmark = pytest.mark.slow

NODES = ("n1", "n2", "n3")
FILLERS = {f"filler:{number}": bytes(1_000) for number in range(1_000)}


def test_a_limit_on_existing_data_holds_through_a_crash_until_keys_are_deleted(tmp_path):
    def is_full(node):
        with RespClient(cluster.node(node).address) as redis:
            return getattr(redis("SET probe v"), "code", None) == "OOM"

    with Cluster(3, directory=tmp_path / "cluster", links=False) as cluster:
        seeds = [cluster.node(node).address for node in NODES]
        with kvclient.Client(seeds, timeout=60) as db:
            db.create_keyspace("other")
            db.put_many(FILLERS, w=3)
            with db.lock("lock", ttl=600):
                db.alter_keyspace("default", max_bytes=10_000)
                wait_for_topology(db)
                until(lambda: all(map(is_full, NODES)), what="the count")
            for grow in (
                lambda: db.put("new", b"v"),
                lambda: db.put("new", bytes(1 << 20)),
                lambda: db.put_if("new", b"v", absent=True),
                lambda: db.incr("new"),
                lambda: db.collection("new").put("entry", b"v"),
            ):
                with pytest.raises(kvclient.StorageFull, match="keyspace default is full"):
                    grow()
            assert (db.get("new"), db.get("lock")) == (None, None)
            db.keyspace("other").put("new", b"v")

            backup = [str(tmp_path / "backup"), "--keyspace", "default", "--seeds", cluster.seeds]
            assert main(["backup", *backup]) == 0
            assert main(["restore", *backup, "--into", "copy"]) == 0
            with cluster.client(timeout=60) as fresh:
                assert fresh.keyspace("copy").get_many(FILLERS) == [*FILLERS.values()]
                wait_for_topology(fresh)
                assert fresh.topology.keyspaces["copy"].max_bytes == 10_000

            cluster.kill("n2")
            cluster.start("n2")
            until(lambda: is_full("n2"), what="a refusal after the restart")
            assert db.touch("filler:0", ttl=600)
            db.delete_many(FILLERS)
            until(lambda: not any(map(is_full, NODES)), what="free space")
            db.put("new", b"v")


@pytest.fixture(scope="module")
def two_of_three():
    with Cluster(3, links=False) as cluster:
        with cluster.client(timeout=60) as db:
            db.alter_keyspace("default", max_bytes="4MB")
            db.create_keyspace("cache", max_bytes="1MB", evict="lru")
            wait_for_topology(db)
            db.put_if("enables conditional writes", b"", absent=True)
            db.delete("enables conditional writes")
        cluster.kill("n3")
        yield cluster


def used_bytes(db, keyspace):
    return max(each.keyspaces[keyspace]["bytes"] for each in db.status(timeout=60).values() if each)


@pytest.mark.long
def test_replaced_deleted_and_expired_values_free_their_bytes(two_of_three, tmp_path):
    (tmp_path / "file").write_bytes(random.Random(0).randbytes(1_500_000))
    with two_of_three.client(timeout=60) as db:
        for _ in range(5):
            assert main(["load", str(tmp_path), "--seeds", two_of_three.seeds]) == 0
        fields = {b"%d" % number: bytes(10_000) for number in range(300)}
        for free in (db.hash("hash").delete, lambda: db.hash("hash").expire(0.2)):
            db.hash("hash").update(fields)
            with pytest.raises(kvclient.StorageFull):
                db.put("new", b"v", timeout=1)
            free()
            until(lambda: used_bytes(db, "default") < 1_600_000, what="free space")
        db.delete("file")
        until(lambda: used_bytes(db, "default") == 0, what="an empty keyspace")


@pytest.mark.long
def test_replacing_one_value_evicts_no_other(two_of_three):
    with two_of_three.client(timeout=60) as db:
        cache, pages = db.keyspace("cache"), {b"%d" % n: bytes(3_000) for n in range(100)}
        cache.put_many(pages)
        for number in range(15):
            cache.delete("list")
            cache.list("list").extend([bytes(1_000)] * 100)
            cache.delete("hash")
            cache.hash("hash").update({b"%d %d" % (number, n): bytes(1_000) for n in range(100)})
            for key, value in large_value(b"large", [bytes([number]) * 50_000] * 3)[1].items():
                cache.put(key, value)
        until(lambda: used_bytes(db, "cache") < 700_000, what="a count without dead data")
        assert cache.get_many(pages) == [*pages.values()]
        assert len(cache.get("large")) == 150_000


@pytest.mark.long
@pytest.mark.parametrize(("value_bytes", "count", "ttl"), [(8, 12_000, None), (20_000, 600, 0.2)])
def test_a_cache_in_a_small_memory_refuses_no_write(value_bytes, count, ttl):
    settings = "[limits]\nmemory_store_bytes = 2_000_000\n"
    with Cluster(3, links=False, settings=settings) as cluster, cluster.client(timeout=60) as db:
        db.create_keyspace("cache", max_bytes="1MB", evict="lru")
        wait_for_topology(db)
        cluster.kill("n3")
        cache, step = db.keyspace("cache"), count // 30
        for first in range(0, count, step):
            keys = [b"%d" % number for number in range(first, first + step)]
            cache.put_many(dict.fromkeys(keys, bytes(value_bytes)), ttl=ttl)
        db.put("another keyspace", b"v")

        def lasting_bytes():
            tombstones = db.status(timeout=60)["n1"].keyspaces["cache"]["waiting_tombstones"]
            return cluster.metric("n1", "store_bytes") - 450 * tombstones

        until(lambda: lasting_bytes() < 2_000_000, what="a store within its limit")
        assert ttl or (None not in cache.get_many(keys) and cache.count() > 2_000)
