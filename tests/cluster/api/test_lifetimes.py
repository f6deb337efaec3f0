"""TTLs, large values and counters across changes of their keyspace, on real nodes."""

import asyncio
import math
import os

import pytest

import kvclient
from kvproto import kv_pb2, kv_pb2_grpc
from kvproto.formats import parts
from kvproto.formats.expiry import NEVER
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

LATER_MS = 4_102_444_800_123


def test_explicit_expiries_override_the_default_ttl(survivors):
    with survivors.client() as db:
        db.create_keyspace("explicit", ttl=600, n=1, r=1, w=1)
        wait_for_epoch(survivors, db)
        space = db.keyspace("explicit")
        space.put_many([("a", b"v", math.inf), ("b", b"v", kvclient.ExpiresAt(LATER_MS))])
        with survivors.channel("n1") as channel:  # Most of these are forwarded to their replica.
            for number in range(12):
                put = kv_pb2.PutRequest(keyspace="explicit", key=b"%d" % number, ttl_ms=NEVER)
                kv_pb2_grpc.KVStub(channel).Put(put, timeout=10)
        expiries = {row.key: row.expires_ms for row in space.rows()}
        assert expiries.pop(b"b") == LATER_MS
        assert list(expiries.values()) == [0] * 13


def test_a_client_does_not_apply_a_default_ttl_that_was_removed(survivors):
    with survivors.client() as admin:
        admin.create_keyspace("altered", ttl=600)
        wait_for_epoch(survivors, admin)
        with survivors.client() as idle:
            assert idle.keyspace("altered").get("k") is None
            admin.alter_keyspace("altered", ttl=0)
            wait_for_epoch(survivors, admin)
            idle.keyspace("altered").put("k", b"v")
        assert admin.keyspace("altered").ttl("k") == math.inf


def test_a_touched_large_value_outlives_the_default_ttl(survivors, tmp_path):
    value = os.urandom(700_000)
    (tmp_path / "big").write_bytes(value)
    with survivors.client() as db:
        db.create_keyspace("files", ttl=600)
        wait_for_epoch(survivors, db)
        files = db.keyspace("files")
        assert survivors.run("load", str(tmp_path), "--keyspace", "files")[0] == 0
        assert 0 < files.ttl("big") <= 600
        assert survivors.run("touch", "big", "--keyspace", "files", "--ttl", "never") == (
            0,
            "never\n",
        )
        manifest = stored_manifest(survivors, "files", b"big")
        names = [manifest.card(b"big"), *manifest.keys(b"big")]
        assert [files.ttl(name) for name in names] == [math.inf] * 3
        assert files.get("big") == value


def test_a_counter_starts_again_in_a_recreated_keyspace(survivors):
    # The session is so small that it tracks some of its keys only as watermarks.
    bounds = kvclient.Bounds(session_keys=4)
    with (
        survivors.client() as admin,
        kvclient.Client(survivors.seeds, timeout=10, bounds=bounds) as db,
    ):
        counts, keys = db.keyspace("counts"), [f"k{number}" for number in range(20)]
        for is_informed in (False, False, True):
            admin.create_keyspace("counts")
            wait_for_epoch(survivors, admin)
            if is_informed:
                assert counts.get("a") is None  # The response carries the new topology.
            assert [counts.incr("a"), counts.incr("a", 50), counts.incr("a")] == [1, 51, 52]
            assert counts.get_many(keys) == [None] * 20
            counts.put_many(dict.fromkeys(keys, b"v"))
            admin.drop_keyspace("counts")
        wait_for_epoch(survivors, admin)
        with pytest.raises(kvclient.UnknownKeyspace):
            counts.incr("a")


def test_a_load_or_restore_does_not_continue_in_a_recreated_keyspace(survivors):
    async def calls():
        async with kvclient.AsyncClient(survivors.seeds, timeout=10) as db:
            await db.create_keyspace("pinned")
            stored = db.keyspace("pinned").stored()
            await stored.put(b"k", b"v")
            saved = [each async for each in stored.saved()]
            await db.drop_keyspace("pinned")
            await db.create_keyspace("pinned")
            wait_for_epoch(survivors, db)
            with pytest.raises(kvclient.UnknownKeyspace, match="created again"):
                await stored.put(b"k", b"v")
            with pytest.raises(kvclient.UnknownKeyspace, match="created again"):
                await stored.restore(saved)
            assert await db.keyspace("pinned").get("k") is None

    asyncio.run(calls())


def test_an_increment_gives_a_ttl_to_a_counter_without_one_while_a_node_is_down(survivors):
    survivors.kill("n2")
    with survivors.client() as db:
        db.incr("window", ttl=0.05)
        until(lambda: db.get("window") is None)
        assert (db.decr("window"), db.ttl("window")) == (-1, math.inf)
        assert db.decr("window", ttl=600) == -2
        assert db.incr("window", ttl=9_000) == -1
        assert 0 < db.ttl("window") <= 600
        db.put("typed", b"5")
        assert survivors.run("incr", "typed", "-1", "--ttl", "600") == (0, "4\n")
        assert 0 < db.ttl("typed") <= 600


def wait_for_epoch(nodes, client):
    until(lambda: all(nodes.status(name).epoch >= client.topology.epoch for name in nodes.ids))


def stored_manifest(nodes, keyspace, key):
    with nodes.channel("n1") as channel:
        request = kv_pb2.GetRequest(keyspace=keyspace, key=key)
        return parts.split(kv_pb2_grpc.KVStub(channel).Get(request, timeout=10).value)
