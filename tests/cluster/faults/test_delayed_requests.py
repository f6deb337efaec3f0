"""A request that arrives after its retry has succeeded does not undo the caller's later changes."""

import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

import kvclient
from kvclient._calls import scan_pages
from kvclient.django import KvnodeCache
from kvclient.testing import Cluster
from kvnode.cli.main import main
from kvnode.core.constants import CHANGES_KNOWN
from tests.differential.wire import redis_server
from tests.support.call_table.taps import Held, tapping
from tests.support.clients.resp import RespClient

pytestmark = pytest.mark.slow

_SETTLE_S = 0.5
"""The time that a node gets to apply a late request. Nothing shows that it has dropped one."""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3) as started:
        yield started


@pytest.fixture
def db(cluster):
    with cluster.client(timeout=60, session=False) as client:
        yield client


@pytest.fixture
def open_tap(cluster):
    with tapping({name: cluster.node(name).address for name in cluster.running}, "n1") as opener:
        yield partial(opener, is_exclusive=True)


@contextmanager
def delaying(tap, needle):
    """Deliver the request that contains `needle` only after the block."""
    request = tap.arm(needle.encode(), Held.REQUEST)
    yield
    assert request.seen.is_set()
    tap.release(Held.REQUEST)
    assert request.delivered.wait(10)
    time.sleep(_SETTLE_S)


CACHE_CALLS = {
    "set": (None, lambda cache, key: cache.set(key, 1), None),
    "add": (None, lambda cache, key: cache.add(key, 1), None),
    "failed_add": (1, lambda cache, key: cache.add(key, 2), None),
    "incr": (1, lambda cache, key: cache.incr(key), 1),
    "delete": (1, lambda cache, key: cache.delete(key), 1),
    "delete_of_absent": (None, lambda cache, key: cache.delete(key), 1),
    "django.contrib.sessions.cacheCOOKIE": (1, lambda cache, key: cache.set(key, 2), None),
}
"""By key, the value before a call, the call, and the value that the caller stores afterwards."""


def test_a_late_write_of_djangos_cache_has_no_effect(cluster, open_tap):
    direct = KvnodeCache(f"kvnode://{cluster.seeds}?timeout=30", {})

    def run(key):
        before, call, after = CACHE_CALLS[key]
        direct.delete(key) if before is None else direct.set(key, before)
        tap = open_tap()
        cache = KvnodeCache(tap.url + "&timeout=30", {})
        cache.get(key)
        with cache._store._client, delaying(tap, key.removesuffix("COOKIE")):
            call(cache, key)
            cache.delete(key) if after is None else cache.set(key, after)
        return direct.get(key)

    direct.get("warm")
    with direct._store._client, ThreadPoolExecutor(len(CACHE_CALLS)) as threads:
        found = dict(zip(CACHE_CALLS, threads.map(run, CACHE_CALLS), strict=True))
    assert found == {key: after for key, (_, _, after) in CACHE_CALLS.items()}


@pytest.fixture
def tap(open_tap):
    return open_tap()


@pytest.fixture
def run(cluster, tap, monkeypatch):
    """Provide a function that runs a command in this process, with its client behind the tap."""
    monkeypatch.setattr(scan_pages, "_WRITES_S", 0.5)

    def run(*words):
        connect = kvclient.AsyncClient
        with monkeypatch.context() as patched:
            patched.setattr(kvclient, "AsyncClient", lambda _, **more: connect(tap.url, **more))
            return main([*map(str, words), "--seeds", cluster.seeds])

    return run


def test_a_late_row_of_an_import_has_no_effect(db, tap, run, tmp_path):
    (file := tmp_path / "rows.csv").write_text("key,value\nrow,imported\n")
    with delaying(tap, "imported"):
        assert run("import", file) == 0
        db.delete("row")
    assert db.get("row", r=3) is None


def test_a_late_file_of_a_load_has_no_effect(db, tap, run, tmp_path):
    (tmp_path / "file").write_text("loaded")
    with delaying(tap, "loaded"):
        assert run("load", tmp_path) == 0
        assert db.get("file") == b"loaded"
        db.delete("file")
    assert db.get("file", r=3) is None


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs redis-server")
def test_an_import_from_redis_keeps_a_list_whose_node_froze(cluster, db, tap, run, tmp_path):
    key = next(x for x in map("list{}".format, range(99)) if cluster.replicas_of(x)[0] == "n1")
    db.list(key).append(b"old")
    with redis_server(tmp_path) as address, RespClient(address) as redis:
        redis("RPUSH", key, "imported")
        cluster.slow("n1", 100)
        request = tap.arm(b"imported", Held.NOTHING)
        with ThreadPoolExecutor(1) as thread:
            status = thread.submit(run, "import", f"redis://{address}")
            assert request.delivered.wait(30)
            time.sleep(0.4)  # The node has the key's latch, and has not written yet.
            cluster.pause("n1")
            try:
                assert status.result() == 0
            finally:
                cluster.resume("n1")
                cluster.slow("n1", 0)
    cluster.wait_linked()
    time.sleep(2 * _SETTLE_S)
    assert list(db.list(key)) == [b"imported"]


@pytest.mark.parametrize("flags", [(), ("--missing",)])
def test_a_late_request_of_a_restore_has_no_effect(cluster, db, tap, run, tmp_path, flags):
    source, target = f"saved{len(flags)}", f"restored{len(flags)}"
    db.create_keyspace(source)
    db.keyspace(source).put("key", b"from the backup")
    db.keyspace(source).hash("cart")["item"] = b"1"
    assert main(["backup", str(tmp_path), "--keyspace", source, "--seeds", cluster.seeds]) == 0
    db.create_keyspace(target)
    restored = db.keyspace(target)
    with delaying(tap, "from the backup"):
        assert run("restore", tmp_path, "--keyspace", source, "--into", target, *flags) == 0
        assert restored.get("key") == b"from the backup"
        restored.delete("key")
        restored.hash("cart").clear()
    assert restored.get("key", r=3) is None
    assert len(restored.hash("cart")) == 0


@pytest.mark.long
def test_a_late_change_is_not_made_again_however_many_have_followed(db, tap):
    with kvclient.Client(tap.url, timeout=50) as client, delaying(tap, "temporary"):
        client.create_keyspace("temporary")
        db.drop_keyspace("temporary")
        with ThreadPoolExecutor(8) as threads:
            ttls = range(10_000, 10_000 + CHANGES_KNOWN)
            list(threads.map(lambda ttl: db.alter_keyspace("default", ttl=ttl), ttls))
    db.create_keyspace("last")
    assert "temporary" not in db.topology.keyspaces
