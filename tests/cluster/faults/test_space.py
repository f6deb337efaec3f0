"""Real nodes return the disk space of the data that leaves them, by themselves and on request."""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress

import pytest

from kvclient.testing import Cluster
from kvnode.cli.main import main

pytestmark = pytest.mark.slow

_MB = 1_000_000
_VALUE_BYTES = 500_000


def stored_mb(cluster, node):
    size = 0
    for file in (cluster.node(node).folder / "store").iterdir():
        with suppress(FileNotFoundError):
            size += file.stat().st_size
    return size / _MB


def wait_for_at_most(cluster, megabytes, nodes=("n1",)):
    deadline = time.monotonic() + 90
    while (size := sum(stored_mb(cluster, node) for node in nodes) / len(nodes)) > megabytes:
        assert time.monotonic() < deadline, f"{size:.0f} MB are still stored"
        time.sleep(0.2)


def put(db, count, *, length=_VALUE_BYTES, **options):
    keys = [f"large:{number}" for number in range(count)]
    for key in keys:
        db.put(key, os.urandom(length), timeout=30, **options)
    return keys


@pytest.mark.long
def test_deleting_large_values_and_dropping_a_keyspace_frees_their_space():
    with Cluster(1, links=False) as cluster, cluster.client(timeout=30) as db:
        db.create_keyspace("old")
        db.put_many({f"small:{number}": b"v" for number in range(2_000)})
        put(db.keyspace("old"), 16)
        keys = put(db, 24)
        assert stored_mb(cluster, "n1") > 20
        db.drop_keyspace("old")
        wait_for_at_most(cluster, 14)
        db.delete_many(keys)
        wait_for_at_most(cluster, 2)
        assert db.count() == 2_000


def test_compact_frees_what_status_reports_and_names_the_node_that_is_down(capfd):
    def run(*words):
        capfd.readouterr()
        return main([*words, "--seeds", cluster.seeds]), *capfd.readouterr()

    with Cluster(3, links=False) as cluster, cluster.client(timeout=30) as db:
        put(db, 10, w=3)
        put(db, 10, w=3)  # An idle node would wait half a minute before it reclaims overwrites.
        cluster.kill("n2")
        while cluster.metric("n1", "kvnode_store_reclaimable_bytes") < 4 * _MB:
            time.sleep(0.2)
        first, second, _ = json.loads(run("status", "--json")[1])["nodes"]
        assert first["reclaimable_bytes"] == pytest.approx(5 * _MB, rel=0.2)
        assert second["reclaimable_bytes"] is None
        assert "MB on n1" in run("status")[2]

        status, out, err = run("compact")
        assert status == 1
        assert [line.split()[0] for line in out.splitlines()] == ["n1:", "n3:", "reclaimed"]
        assert "n2: not compacted: it is down" in err
        assert max(stored_mb(cluster, "n1"), stored_mb(cluster, "n3")) < 6
        assert cluster.metric("n1", "kvnode_store_reclaimable_bytes") < _MB / 10
        assert run("compact", "n3")[0] == 0
        assert run("compact", "n9")[0] == 2


@pytest.mark.long
@pytest.mark.timeout(180)
class TestOtherWaysInWhichDataLeaves:
    def test_values_expire(self):
        with Cluster(1, links=False) as cluster, cluster.client() as db:
            put(db, 40, ttl=5)
            wait_for_at_most(cluster, 2)

    def test_values_are_overwritten(self):
        with Cluster(1, links=False) as cluster, cluster.client() as db:
            put(db, 40)
            put(db, 20)
            wait_for_at_most(cluster, 22)

    def test_a_collection_is_cleared(self):
        with Cluster(1, links=False) as cluster, cluster.client(timeout=30) as db:
            put(db.collection("c"), 200, length=100_000)
            db.collection("c").delete_range(b"a", b"z")
            wait_for_at_most(cluster, 2)

    def test_a_hash_is_deleted(self):
        with Cluster(1, links=False) as cluster, cluster.client(timeout=30) as db:
            put(db.hash("h"), 200, length=100_000)
            db.hash("h").delete()
            cluster.advance(300)
            wait_for_at_most(cluster, 2)

    def test_a_node_is_added(self):
        with Cluster(3, links=False, newcomers=1) as cluster, cluster.client() as db:
            put(db, 200, length=100_000, w=3)
            cluster.change("add n4")
            wait_for_at_most(cluster, 17, cluster.ids)

    def test_n_is_lowered(self):
        with Cluster(3, links=False) as cluster, cluster.client(timeout=60) as db:
            db.create_keyspace("k")
            put(db.keyspace("k"), 40, w=3)
            db.alter_keyspace("k", n=2, r=1, w=2)
            wait_for_at_most(cluster, 15, cluster.ids)

    def test_hints_are_delivered(self):
        with Cluster(4, links=False) as cluster, cluster.client() as db:
            cluster.kill("n4")
            put(db, 200, length=100_000, w=3)
            assert stored_mb(cluster, "n1") > 19
            cluster.start("n4")
            wait_for_at_most(cluster, 17, ("n1", "n2", "n3"))

    def test_values_are_evicted(self):
        with Cluster(1, links=False) as cluster, cluster.client(timeout=30) as db:
            db.create_keyspace("k", max_bytes=30 * _MB, evict="lru")
            put(db.keyspace("k"), 200, length=100_000)
            db.alter_keyspace("k", max_bytes=5 * _MB)
            wait_for_at_most(cluster, 7)

    def test_the_journal_is_trimmed(self):
        with Cluster(1, links=False) as cluster, cluster.client(timeout=30) as db:
            db.create_keyspace("k", feed=3_600)
            keys = [os.urandom(500).hex() for _ in range(500)]
            for _ in range(20):
                db.keyspace("k").put_many(dict.fromkeys(keys, b"v"))
            assert main(["compact", "--seeds", cluster.seeds]) == 0
            assert stored_mb(cluster, "n1") > 8
            cluster.advance(7_200)
            wait_for_at_most(cluster, 3)
