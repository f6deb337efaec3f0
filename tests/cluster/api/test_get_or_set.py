"""`get_or_set` from several processes on real nodes."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import redis

from kvclient import AsyncClient, ExpiresAt
from kvclient._api.cache_miss import CacheMiss
from kvclient.testing import Cluster
from tests.support.processes.nodes import environment, until, wait_for_topology

pytestmark = pytest.mark.slow

CALLER = """
import os, sys, kvclient

def compute():
    if sys.argv[2] == "hang":
        print("computing", flush=True)
        sys.stdin.read()
    db.incr("page:computed")
    return str(os.getpid())

with kvclient.Client(sys.argv[1], timeout=60) as db:
    print("connected", flush=True)
    print(db.as_text().get_or_set("page:home", compute, ttl=600, wait=120))
"""


@pytest.mark.long
def test_one_waiting_process_computes_after_the_computing_one_is_killed(trio):
    def start(mode):
        command, pipe = [sys.executable, "-c", CALLER, trio.seeds, mode], subprocess.PIPE
        process = subprocess.Popen(command, env=environment(), stdin=pipe, stdout=pipe)
        stack.enter_context(process)
        stack.callback(process.kill)
        assert process.stdout.readline() == b"connected\n"
        return process

    with ExitStack() as stack, trio.client(timeout=60) as db:
        first = start("hang")
        assert first.stdout.readline() == b"computing\n"
        waiters = [start("return") for _ in range(3)]
        assert db.get("page:computed") is None
        first.kill()
        results = {each.communicate(timeout=120)[0].strip() for each in waiters}
        assert results == {db.get("page:home")}
        assert db.get_count("page:computed") == 1


INVALIDATIONS = {
    "delete": (lambda other, _, key: other.delete(key), None),
    "put": (lambda other, _, key: other.put(key, b"new"), b"new"),
    "put_if": (lambda other, _, key: other.put_if(key, b"new", absent=True), b"new"),
    "expired put": (lambda _, resp, key: resp.set(key, b"new", pxat=1), None),
    "DEL": (lambda _, resp, key: resp.delete(key), None),
    "UNLINK": (lambda _, resp, key: resp.unlink(key), None),
    "GETDEL": (lambda _, resp, key: resp.getdel(key), None),
    "script": (lambda _, resp, key: resp.eval("redis.call('DEL', KEYS[1])", 1, key), None),
    "EXPIRE": (lambda _, resp, key: resp.expire(key, 0), None),
    "PEXPIREAT LT": (lambda _, resp, key: resp.pexpireat(key, 1, lt=True), None),
    "GETEX": (lambda _, resp, key: resp.getex(key, pxat=1), None),
    "SET GET": (lambda _, resp, key: resp.set(key, b"new", pxat=1, get=True), None),
    "touch": (lambda other, _, key: other.touch(key, ttl=ExpiresAt(1)), None),
    "INCR": (lambda _, resp, key: resp.incr(key), b"1"),
    "FLUSHDB": (lambda _, resp, _key: resp.flushdb(), None),
}


@pytest.mark.parametrize("name", INVALIDATIONS)
def test_a_write_during_the_computation_stands(trio, name, caplog):
    invalidate, expected = INVALIDATIONS[name]
    url = f"redis://{trio.seeds.split(',')[0]}"
    with trio.client(timeout=60) as db, trio.client(timeout=60) as other:
        with redis.from_url(url, socket_timeout=60) as resp:
            # The key is new at first. Then it has the tombstone of the same write, or of a delete.
            for _ in range(2):
                result = db.get_or_set(name, lambda: [invalidate(other, resp, name), b"stale"][1])
                assert result == (expected or b"stale")
                wait_for_topology(db)
                assert other.get(name) == expected
                if expected:
                    other.delete(name)
        assert db.get_or_set(name, lambda: b"fresh") == other.get(name) == b"fresh"
        other.put(name, b"later")
        assert db.get(name) == b"later"
    assert "was lost" not in caplog.text


def test_a_value_in_another_format_is_replaced_unless_it_is_invalidated(trio):
    with trio.client(timeout=60) as db:
        view = db.as_json()
        db.put("pickled", b"\x80")
        assert view.get_or_set("pickled", lambda: db.delete("pickled").acked_by and 1) == 1
        assert db.get("pickled") is None
        db.put("pickled", b"\x80")
        assert view.get_or_set("pickled", lambda: 2) == view.get("pickled") == 2


def test_a_computation_requests_its_own_key_through_other_clients(trio):
    async def main():
        async with (
            AsyncClient(trio.seeds, timeout=60) as db,
            AsyncClient(trio.seeds, timeout=60) as other,
        ):

            def innermost():
                return blocking.get_or_set("nested", lambda: b"in", wait=3_600)

            async def compute():
                return await other.get_or_set("nested", innermost, wait=3_600) + b"-out"

            assert await db.get_or_set("nested", compute, lease=3_600) == b"in-out"

    with trio.client(timeout=60) as blocking:
        asyncio.run(main())
        assert blocking.get("nested") == b"in-out"


def test_siblings_and_collections_keep_only_the_invalidation(trio):
    with trio.client(timeout=60) as db, trio.client(timeout=60) as other:
        db.create_keyspace("siblings", resolve="siblings", ttl=600)
        wait_for_topology(db)
        mine, theirs = (each.keyspace("siblings").collection("c") for each in (db, other))
        assert mine.get_or_set("k", lambda: theirs.delete("k").acked_by and b"stale") == b"stale"
        assert mine.get_or_set("k", lambda: theirs.put("k", b"new") and b"stale") == b"new"
        theirs.delete("k")
        assert mine.get_or_set("k", lambda: b"fresh") == theirs.get("k") == b"fresh"
        assert 500 < theirs.ttl("k") <= 601


def test_a_range_delete_during_the_computation_stands(trio):
    with trio.client(timeout=60) as db, trio.client(timeout=60) as other:
        mine, theirs = db.collection("ranged"), other.collection("ranged")
        for _ in range(2):  # The second miss begins with the tombstone of the first range delete.
            assert mine.get_or_set("k", lambda: b"%d" % theirs.delete_range(prefix="k")) == b"0"
            assert theirs.get("k") is None
        mine.get_or_set("k", lambda: b"%d" % other.collection("unrelated").delete_range())
        assert theirs.get("k") == b"0"


@pytest.mark.parametrize("later_put", [None, b"new"])
def test_a_result_that_a_range_delete_has_just_missed_is_removed(trio, later_put, monkeypatch):
    real_fill = CacheMiss._fill

    def fill(miss, value, *rest):
        if value == b"stale":
            theirs.delete_range()
        elif later_put:
            theirs.put("k", later_put)
        return real_fill(miss, value, *rest)

    with trio.client(timeout=60) as db, trio.client(timeout=60) as other:
        mine, theirs = (each.collection(f"raced {later_put!r}") for each in (db, other))
        with monkeypatch.context() as patch:
            patch.setattr(CacheMiss, "_fill", fill)
            assert mine.get_or_set("k", lambda: b"stale") == b"stale"
        assert theirs.get("k") == later_put
        assert mine.get_or_set("k", lambda: b"fresh") == theirs.get("k") == (later_put or b"fresh")


def test_a_value_that_cannot_be_stored_is_still_returned(trio):
    with trio.client(timeout=60) as db:
        assert db.get_or_set("too large", lambda: bytes(2 << 20)) == bytes(2 << 20)


def test_waiters_compute_at_once_after_two_computations_have_failed(trio):
    callers = 6
    waiting, failed = threading.Barrier(callers), []
    together = threading.Barrier(callers - 2, timeout=60)

    def compute():
        if len(failed) < 2:
            # Every waiter must have seen this holder, and polls with several requests.
            start, waiters = sent(), callers - 1 - len(failed)
            until(lambda: sum(b > a + 5 for a, b in zip(start, sent(), strict=True)) >= waiters)
            failed.append(None)
        else:
            together.wait()
        raise ZeroDivisionError

    def sent():
        return [each.metrics.operations for each in clients]

    def call(db):
        waiting.wait()
        with pytest.raises(ZeroDivisionError):
            db.get_or_set("failing", compute, wait=600, lease=600)

    with ExitStack() as stack, ThreadPoolExecutor(callers) as pool:
        clients = [stack.enter_context(trio.client(timeout=60)) for _ in range(callers)]
        list(pool.map(call, clients))


def test_a_miss_does_not_wait_for_a_lock_that_has_no_majority():
    settings = "[keyspace.pair]\nn = 2\nr = 1\nw = 1\n"
    with Cluster(2, links=False, settings=settings) as nodes, nodes.client(timeout=3_600) as db:
        cache = db.keyspace("pair")
        cache.get_or_set("first", lambda: b"v")
        nodes.kill("n2")
        until(lambda: nodes.metric("n1", "peers_up") == 0)
        for key in "abcd":
            assert (
                cache.get_or_set(key, lambda key=key: cache.delete(key).acked_by and b"stale")
                == b"stale"
            )
            assert cache.get_or_set(key, lambda: b"v") == cache.get(key) == b"v"
