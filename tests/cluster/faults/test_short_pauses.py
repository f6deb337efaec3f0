"""After a pause, a node completes the calls whose callers still wait."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import grpc
import pytest

from kvclient.testing import Cluster
from kvproto import kv_pb2 as pb
from kvproto.kv_pb2_grpc import KVStub
from tests.support.clients.resp import RespClient
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

OPTIONS = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, links=False) as started:
        yield started


@pytest.fixture
def db(cluster):
    cluster.wait_linked()
    with cluster.client(timeout=60) as client:
        yield client


@contextmanager
def paused(cluster, name, seconds=1.5):
    cluster.pause(name)
    ends_at = time.monotonic() + seconds
    try:
        yield
        time.sleep(max(0, ends_at - time.monotonic()))
    finally:
        cluster.resume(name)


def test_waiting_redis_clients_get_their_replies(cluster, db):
    large, address = bytes(900_000), cluster.node("n1").address
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        old, blocked, bulky = (stack.enter_context(RespClient(address)) for _ in range(3))
        popping = pool.submit(blocked, "BLPOP", "awaited", 60)
        until(lambda: b"cmd=blpop" in old("CLIENT LIST"), what="the blocked command")
        with paused(cluster, "n1"):
            new = stack.enter_context(RespClient(address))
            calls = [pool.submit(each, "RPUSH", "waited", "a") for each in (old, new)]
            setting = pool.submit(bulky, "SET", "large", large)
        assert (sorted(each.result() for each in calls), setting.result()) == ([1, 2], b"OK")
        db.list("awaited").append(b"job")
        assert popping.result() == [b"awaited", b"job"]
    assert db.get("large") == large


def test_only_the_unary_calls_that_have_timed_out_are_dropped(cluster, db):
    def put(key, timeout_s):
        return stub.Put.future(pb.PutRequest(key=key, value=b"v"), timeout_s)

    waiting, expired = ([b"%s:%d" % (name, n) for n in range(40)] for name in (b"waits", b"gone"))
    with grpc.insecure_channel(cluster.node("n2").address, OPTIONS) as channel:
        stub = KVStub(channel)
        put(b"before", 30).result()
        with paused(cluster, "n2"):
            calls = [put(key, 30) for key in waiting]
            given_up = [put(key, 0.5) for key in expired]
            assert {each.code() for each in given_up} == {grpc.StatusCode.DEADLINE_EXCEEDED}
        assert {each.code() for each in calls} == {grpc.StatusCode.OK}
    assert db.get_many(waiting + expired, r=3) == [b"v"] * 40 + [None] * 40


@pytest.mark.parametrize(("name", "seconds"), [("n1", 0.5), ("n2", 1.5), ("n3", 4)])
def test_pushes_wait_for_their_node_and_are_stored_once(cluster, db, name, seconds):
    lists, stop = [db.list(f"jobs:{name}:{n}") for n in range(8)], threading.Event()

    def push(jobs):
        pushed = []
        while not stop.is_set():
            pushed.append(b"%d" % len(pushed))
            jobs.append(pushed[-1])
        return pushed

    with ThreadPoolExecutor(len(lists)) as pool:
        pushing = [pool.submit(push, each) for each in lists]
        try:
            until(lambda: all(map(len, lists)), what="the first pushes")
            with paused(cluster, name, seconds):
                pass
        finally:
            stop.set()
        assert [each.result() for each in pushing] == [list(each) for each in lists]
