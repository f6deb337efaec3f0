"""After a pause, a node completes the calls whose callers still wait."""

import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from queue import SimpleQueue
from signal import SIGTERM

import grpc
import pytest

from kvclient.testing import Cluster
from kvproto import kv_pb2 as pb
from kvproto.kv_pb2_grpc import KVStub
from tests.support.clients.resp import RespClient, packed
from tests.support.processes.nodes import until
from tests.support.tiers import long_except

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


def test_a_write_that_a_redis_client_gives_up_during_a_short_pause_is_dropped(cluster, db):
    address = cluster.node("n1").address
    with RespClient(address) as leaving, RespClient(address) as staying:
        assert leaving("PING") == staying("PING") == b"PONG"
        with paused(cluster, "n1", 0.5):
            leaving.socket.sendall(packed("SET", "given up", "old"))
            leaving.socket.shutdown(socket.SHUT_WR)
            staying.socket.sendall(packed("SET", "awaited set", "v"))
        assert (leaving.receive().code, staying.receive()) == ("TRYAGAIN", b"OK")
    assert db.get_many(["given up", "awaited set"]) == [None, b"v"]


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


def test_the_first_request_of_a_stream_runs_unless_it_was_cancelled(cluster, db):
    def open_stream():
        requests = SimpleQueue()
        return requests, stub.Commands(iter(requests.get, None), 30)

    def push(requests, item):
        command = pb.Command(arguments=[b"RPUSH", b"streamed", item])
        requests.put(pb.CommandsRequest(id=1, commands=[command]))
        requests.put(None)

    with grpc.insecure_channel(cluster.node("n1").address, OPTIONS) as channel:
        stub = KVStub(channel)
        (waiting, responses), (given_up, cancelled) = open_stream(), open_stream()
        stub.Put(pb.PutRequest(key=b"after the streams", value=b"v"), 30)
        with paused(cluster, "n1"):
            push(given_up, b"gone")
            push(waiting, b"waits")
            time.sleep(0.5)  # gRPC does not say when it has sent a message.
            cancelled.cancel()
        assert [reply.integer for each in responses for reply in each.replies] == [1]
    assert [*db.list("streamed")] == [b"waits"]


def push_through(db, name, fault, redis_addresses=()):
    """Push to several lists during a fault, and check that each push is stored once."""
    keys, stop = [f"jobs:{name}:{n}" for n in range(8)], threading.Event()

    def push(append):
        pushed = []
        while not stop.is_set():
            pushed.append(b"%d" % next(numbers))
            append(pushed[-1])
        return pushed

    with ExitStack() as stack, ThreadPoolExecutor(32) as pool:
        numbers, appends = count(), [db.list(key).append for key in keys]
        for address in redis_addresses:
            clients = [stack.enter_context(RespClient(address)) for _ in keys]
            appends += [partial(rpush, *pair) for pair in zip(clients, keys, strict=True)]
        pushing = [pool.submit(push, each) for each in appends]
        try:
            until(lambda: all(map(db.list, keys)), what="the first pushes")
            fault()
        finally:
            stop.set()
        pushed = sorted(item for each in pushing for item in each.result())
    until(
        lambda: sorted(item for key in keys for item in db.list(key)) == pushed,
        what="each pushed item",
    )


def rpush(client, key, item):
    reply = client("RPUSH", key, item)
    assert isinstance(reply, int), reply


def pause(cluster, name, seconds):
    with paused(cluster, name, seconds):
        pass


@pytest.mark.parametrize(("name", "seconds"), long_except([("n1", 0.5), ("n2", 4)], ("n2", 4)))
def test_pushes_wait_for_their_paused_node(cluster, db, name, seconds):
    push_through(db, name, lambda: pause(cluster, name, seconds))


@pytest.mark.long
def test_pushes_through_other_nodes_wait_for_a_lists_paused_home(cluster, db):
    addresses = [cluster.node(name).address for name in ("n1", "n2")]
    push_through(db, "home", lambda: pause(cluster, "n3", 1.5), addresses)


def test_an_orderly_restart_fails_no_push(cluster, db):
    push_through(db, "stop", lambda: (cluster.kill("n1", signal=SIGTERM), cluster.start("n1")))
