"""A client fits its process: event loops, greenlets, frozen time, pickling and outages."""

from __future__ import annotations

import asyncio
import pickle
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from asgiref.sync import async_to_sync

import kvclient
from kvclient import django as backend
from kvclient.django import KvnodeCache
from kvclient.testing import Cluster
from kvnode.lifecycle import cluster_key
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def _node(module_cluster):
    return module_cluster(1)


@pytest.fixture
def node(_node):
    """Provide a cluster of one node, which a test may pause, stop or create again."""
    _node.start()
    until(lambda: not _node.node("n1").why_not_ready())
    yield _node
    _node.local.signal("n1", signal.SIGCONT)
    while backend._breakers:
        breaker = backend._breakers.popitem()[1]
        assert breaker._probing.acquire(timeout=60)
    while backend._stores:
        if (client := backend._stores.popitem()[1]._client) is not None:
            client.close()


def run(script, node):
    """Run a script in a process of its own, because it patches the standard library."""
    command = [sys.executable, "-X", "faulthandler", "-c", script, node.seeds, str(node.pid("n1"))]
    result = subprocess.run(command, capture_output=True, text=True, timeout=200, check=False)
    assert (result.returncode, result.stderr) == (0, ""), result.stderr


_FROZEN = """
import asyncio, logging, os, signal, sys
from contextlib import suppress
import freezegun, kvclient, time_machine

seeds, pid = sys.argv[1], int(sys.argv[2])
db = kvclient.Client(seeds, timeout=60)
logging.disable(logging.WARNING)

def fails(call, error=kvclient.KVError):
    with suppress(error):
        call()
        sys.exit("the call has succeeded")

async def put(key, timeout):
    async with kvclient.AsyncClient(seeds, timeout=timeout) as other:
        await other.put(key, b"async", ttl=1000)

for key, frozen in {
    "loop": freezegun.freeze_time("2001-01-01"),
    "real": freezegun.freeze_time("2050-01-01", real_asyncio=True),
    "machine": time_machine.travel(0, tick=False),
}.items():
    with frozen:
        db.put(key, b"v", ttl=1000)
        assert db.get(key) == b"v" and 800 < db.ttl(key) < 1100
        asyncio.run(put(key + "async", 60))
        assert 800 < db.ttl(key + "async") < 1100
        assert db.get_or_set(key + "cached", lambda: b"v", ttl=1000) == b"v"
        with db.lock(key + "lock", ttl=1000) as lease:
            before = lease.remaining
            fails(db.lock(key + "lock", ttl=1000, wait=0.05).acquire, kvclient.LockTimeout)
            assert lease.remaining < before
        os.kill(pid, signal.SIGSTOP)
        with suppress(kvclient.KVError):
            while db.ping(timeout=0.05):
                pass
        for call in (
            lambda: db.put(key, b"v", timeout=0.05),
            lambda: db.update(key, lambda _: b"v", merge=max, timeout=0.05),
        ):
            fails(call)
        assert db.get_or_set(key, lambda: b"computed", ttl=1000, timeout=0.05) == b"computed"
        if key != "loop":
            fails(lambda: asyncio.run(put(key, 0.05)))
        os.kill(pid, signal.SIGCONT)
"""


def test_calls_succeed_and_time_out_while_time_is_frozen(node):
    run(_FROZEN, node)


_GREENLETS = """
from gevent import monkey
monkey.patch_all()
import asyncio, os, signal, sys
import gevent, kvclient

seeds, pid = sys.argv[1].replace("127.0.0.1", "localhost"), int(sys.argv[2])
open_files = set()
for _ in range(2):
    with kvclient.Client(seeds, timeout=60, lazy=True) as db:
        for _ in ("while connecting", "while connected"):
            os.kill(pid, signal.SIGSTOP)
            calls = [gevent.spawn(db.put, f"g{number}", b"v") for number in range(20)]
            gevent.sleep(0.05)  # If a call blocked the process, the node would stay paused.
            os.kill(pid, signal.SIGCONT)
            gevent.joinall(calls, raise_error=True)
        assert asyncio._get_running_loop() is None
    open_files.add(len(os.listdir("/dev/fd")))
assert len(open_files) == 1
"""


def test_a_waiting_call_lets_other_greenlets_run(node):
    run(_GREENLETS, node)


@pytest.mark.parametrize("is_entered", [False, True])
def test_async_client_serves_event_loops_in_several_threads(node, is_entered):
    db, together = kvclient.AsyncClient(node.seeds, timeout=60), threading.Barrier(4)

    async def count(number):
        async with db if is_entered else nullcontext():
            await db.put(f"t{number}", b"v")
            await asyncio.to_thread(together.wait, 60)
            return await db.next_number(f"threads {is_entered}")

    with ThreadPoolExecutor(4) as pool:
        numbers = set(pool.map(lambda number: async_to_sync(count)(number), range(12)))
    asyncio.run(db.close())
    assert len(numbers) == 12


def test_clients_and_views_can_be_pickled():
    def copy(handle):
        return pickle.loads(pickle.dumps(handle))

    async def read(db):
        async with copy(db) as other:
            return await other.get("k")

    with Cluster(1, links=False, is_secured=True) as secured, secured.client(timeout=60) as db:
        view = db.as_json()
        view.put("k", [1])
        view.hash("h")["f"] = 2
        db.collection("c").put("k", b"3")
        other, *views = copy(
            [db, view, view.hash("h"), db.collection("c").as_text(), db.start_session()]
        )
        with other:
            assert other.session.export() == db.session.export()
            found = [each.get(key) for each, key in zip(views, "kfkk", strict=True)]
            assert found == [[1], 2, "3", b"[1]"]
        with pytest.raises(TypeError, match="lock"):
            copy(db.lock("lock", ttl=10))
        assert asyncio.run(read(secured.async_client(timeout=60))) == b"[1]"


def test_lazy_client_is_created_while_the_cluster_is_down(node):
    node.kill("n1")
    with kvclient.Client(node.seeds, timeout=60, lazy=True) as db:
        view = db.start_session().as_text()
        with pytest.raises(kvclient.Unavailable):
            view.get("lazy", timeout=0.05)
        node.start()
        view.put("lazy", "v")
        assert view.get("lazy") == "v"


def test_a_replaced_cluster_fails_calls_at_once_and_the_cache_follows_it(node):
    cache = KvnodeCache(f"kvnode://{node.seeds}?timeout=60", {})
    cache.set("k", "old")
    with node.client(timeout=3_000) as db:
        node.kill("n1")
        shutil.rmtree(node.node("n1").folder)
        (node.local.directory / "cluster.key").unlink()
        cluster_key.create(node.local.directory)
        node.start()
        for call in (
            lambda: db.get("k"),
            lambda: db.put("k", b"v"),
            db.count,
            db.hash("h").exists,
            db.lock("lock", ttl=10, wait=3_000).acquire,
        ):
            with pytest.raises(kvclient.ClusterReplaced, match="create a new client"):
                call()
    assert cache.add("k", "new")


def test_an_ignored_outage_is_a_miss_except_for_sessions(node):
    url, params = f"kvnode://{node.seeds}?timeout=", {"OPTIONS": {"ignore_outages": True}}
    KvnodeCache(f"{url}60", {}).set("kept", 1)
    cache = KvnodeCache(f"{url}0.3", params)
    until(lambda: cache.get("kept"))
    node.kill("n1")
    assert cache.get("kept", "miss") == "miss"
    with pytest.raises(kvclient.KVError):
        cache.get("django.contrib.sessions.cachecookie")
    with pytest.raises(kvclient.KVError):
        cache.delete("django.contrib.sessions.cached_dbcookie")
    until(lambda: cache.get("kept") is None and cache._breaker._is_confirmed)
    assert cache._breaker.run(lambda store: "waited", "skipped", is_read=False) == "skipped"
    assert (cache.get_many(["kept"]), cache.set_many({"k": 1})) == ({}, ["k"])
    assert not (cache.add("k", 1) or cache.touch("k") or cache.delete("k") or "kept" in cache)
    assert cache.get_or_set("k", 7) == 7
    assert cache.incr("kept", 5) == 5
    node.start()
    until(lambda: cache.get("kept"))


_MANUAL_LOOPS = """
import asyncio, gc, sys
import kvclient

db = kvclient.AsyncClient(sys.argv[1], timeout=60)
for _ in range(3):
    loop = asyncio.new_event_loop()
    loop.run_until_complete(db.put("manual", b"1"))
    loop.run_until_complete(db.hash("manual hash").put("a", b"1"))
    loop.close()
    gc.collect()
"""


def test_loops_that_are_closed_by_hand_leave_no_complaints(node):
    run(_MANUAL_LOOPS, node)


def test_a_failed_write_alone_does_not_turn_reads_into_misses(node, monkeypatch):
    def fail(_):
        raise kvclient.Overloaded("too many large values")

    cache = KvnodeCache(f"kvnode://{node.seeds}?timeout=60", {"OPTIONS": {"ignore_outages": True}})
    cache.set("hit", 1)
    probed = threading.Event()
    monkeypatch.setattr(cache._breaker, "_is_unreadable", lambda _: not probed.wait(60))
    cache._breaker.run(fail, None, is_read=False)
    found = cache.get("hit")
    probed.set()
    assert found == 1
