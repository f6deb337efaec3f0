"""Clusters that keep their data in memory: restarts, the limit, and what reaches the disk."""

from __future__ import annotations

import random
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count
from signal import SIGTERM
from threading import Event

import pytest

from kvclient import CursorExpired, KVError, StorageFull
from kvclient.testing import Cluster, KitError
from kvclient.testing.ports import Ports
from tests.support.processes.nodes import KVNODE, environment

pytestmark = pytest.mark.slow

FEED = "[keyspace.default]\nfeed = 600\n"
SECRET = b"only-in-memory"


def kvnode(*words):
    command = [*KVNODE, *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, env=environment(), check=False)


def test_a_rolling_restart_under_load_loses_no_key_and_writes_none_to_a_file():
    stored = {b"%b-%d" % (SECRET, n): b"%b=%d" % (SECRET, n) for n in range(500)}
    stop = Event()

    def load(db):
        for number in count():
            if stop.wait(0.01):
                return
            db.put(b"new-%d" % number, SECRET)
            stored[b"new-%d" % number] = SECRET

    with (
        Cluster(3, memory=True, links=False, settings=FEED) as cluster,
        cluster.client(session=False, timeout=20) as db,
        ThreadPoolExecutor(1) as pool,
    ):
        db.put_many(stored)
        numbers = [db.next_number("sequence")]
        loading = pool.submit(load, db)
        try:
            for name in cluster.ids:
                cluster.restart(name)
                assert cluster.metric(name, "records") > 500
                numbers.append(db.next_number("sequence"))
        finally:
            stop.set()
        loading.result()
        assert len(stored) > 500
        assert db.get_many(stored) == [*stored.values()]
        assert numbers == sorted(set(numbers))
        cluster.kill(*cluster.ids, signal=SIGTERM)
        files = {path: path.read_bytes() for path in cluster.directory.glob("n?/**/*")}
        assert {path.name for path in files} == {
            "alarms", "begun", "clean-stop", "identity.json", "lock", "memory-state", "node.log",
        }  # fmt: skip
        for form in (SECRET, SECRET.hex().encode()):
            assert [path for path, content in files.items() if form in content] == []


def test_after_all_nodes_restart_the_cluster_is_empty_and_serves_a_connected_client():
    with (
        Cluster(3, memory=True, links=False, settings=FEED, is_secured=True) as cluster,
        cluster.client(timeout=20) as db,
    ):
        db.create_keyspace("before")
        db.create_user("ann", password="secret", rights=["read"])
        db.put_many({"read": b"old", "written": b"old"})
        version = db.put_if("unique", b"old", absent=True)
        held = db.lock("lock", ttl=600, renew=False).__enter__()
        cursor = db.changes().cursor

        cluster.kill(*cluster.ids)
        cluster.start()

        assert db.get("read") is None
        db.put("written", b"new")
        assert db.get("written") == b"new"
        assert db.put_if("unique", b"new", absent=True) > version
        with db.lock("lock", wait=0) as lock:
            assert lock.token > held.token
        db.create_keyspace("after")
        db.keyspace("before").put("key", b"value")
        db.create_user("bob", rights=["read"])
        with cluster.client(user="ann", password="secret", timeout=20) as ann:
            assert ann.keyspace("before").get("key") == b"value"
        db.put_many({f"key-{n}": b"moves the journals past the cursor" for n in range(20)})
        with pytest.raises(CursorExpired):
            db.changes(cursor)


def test_full_nodes_refuse_puts_but_refill_a_peer_and_accept_deletes():
    value = random.Random(1).randbytes(20_000)
    limit = "[limits]\nmemory_store_bytes = 2000000\n"
    with Cluster(3, links=False, settings=limit) as cluster, cluster.client(timeout=20) as db:
        keys = []
        with suppress(KVError):  # The first refusal is uncertain if only some replicas are full.
            for number in range(100):
                db.put(f"key-{number}", value, w=3)
                keys.append(f"key-{number}")
        assert 60 < len(keys) <= 75
        for number in range(300):  # The tombstones take all nodes well beyond the watermark.
            db.delete(f"absent-{number}")
        with pytest.raises(StorageFull):
            db.put("more", value)

        cluster.kill("n1")
        cluster.start("n1")

        assert db.get_many(keys, r=3) == [value] * len(keys)
        for key in keys:
            db.delete(key)
        db.put("more", value)
        assert db.get("more") == value


@pytest.mark.long
def test_start_names_the_dead_peer_that_a_refill_waits_for(cluster):
    nodes = cluster(3, settings=f"[limits]\nmemory_store_bytes = {1 << 28}\n")
    with nodes.client() as db:
        db.put("key", b"value", w=3)
    nodes.kill("n1", "n3")
    command = [*KVNODE, "start", "n1", "--data", str(nodes.local.directory)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment()) as start:
        assert any("n3 is down" in line for line in start.stderr)
        assert start.poll() is None
        nodes.start("n3")
        assert start.wait() == 0
    with nodes.client() as db:
        assert db.get("key") == b"value"


def test_a_directory_with_durable_data_is_refused():
    with Cluster(1, links=False) as cluster:
        cluster.kill("n1")
        refused = kvnode("up", "--memory", "--detach", "--data", cluster.directory)
        assert (refused.returncode, "durable data" in refused.stderr) == (1, True)
        with (cluster.directory / "cluster.toml").open("a") as file:
            file.write("[limits]\nmemory_store_bytes = 2000000\n")
        with pytest.raises(KitError, match="holds durable data"):
            cluster.start("n1")


def test_up_with_memory_creates_a_cluster_that_stays_in_memory(tmp_path):
    data = ("--data", tmp_path / "cluster")
    with closing(Ports(1)) as ports:
        try:
            kvnode("up", "--memory", "--detach", "--nodes", 1, "--base-port", *ports.numbers, *data)
            assert kvnode("put", "key", "value", *data).returncode == 0
            kvnode("kill", "n1", *data)
            assert "only in memory" in kvnode("up", "--detach", *data).stdout
            assert "not found" in kvnode("get", "key", *data).stderr
        finally:
            kvnode("down", *data)
    file = tmp_path / "cluster" / "cluster.toml"
    file.write_text(file.read_text().replace("memory_store_bytes", "# memory_store_bytes"))
    try:
        assert "runs in memory" in kvnode("up", "--detach", *data).stderr
    finally:
        kvnode("down", *data)
