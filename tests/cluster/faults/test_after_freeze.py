"""A request that its caller has given up, as during a freeze, does not undo later changes."""

import asyncio
import socket
import time
from contextlib import ExitStack, contextmanager

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

import kvclient
from kvclient._transport.unary import UnaryCaller
from kvclient.testing import Cluster
from kvproto import kv_pb2 as pb
from kvproto.kv_pb2_grpc import ClusterStub, KVStub
from tests.support.clients.resp import RespClient, as_arguments, packed
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

FREEZE_S = 1.5
"""A node notices a freeze that is a little longer than `silence_ms`."""
OPTIONS = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]


@pytest.fixture(scope="module")
def started():
    with Cluster(3, links=False) as cluster:
        yield cluster


@pytest.fixture
def cluster(started):
    started.undo_faults()
    return started


@pytest.fixture
def db(cluster):
    with cluster.client(timeout=60) as client:
        yield client


@contextmanager
def frozen(cluster, *names):
    """Freeze nodes during a block, and afterwards wait until they have rejoined their peers."""
    cluster.pause(*names)
    ends_at = time.monotonic() + FREEZE_S
    try:
        yield
        time.sleep(max(0, ends_at - time.monotonic()))
    finally:
        cluster.resume(*names)
    cluster.wait_linked()


def connect(cluster):
    return RespClient(cluster.node("n1").address)


def until_disconnected(cluster):
    with connect(cluster) as redis:
        until(lambda: redis("CLIENT", "LIST").count(b"\n") == 1, what="the end of all connections")


def send_and_half_close(client, *commands):
    client.socket.sendall(b"".join(packed(*as_arguments(each)) for each in commands))
    client.socket.shutdown(socket.SHUT_WR)


def test_the_unread_commands_of_a_departed_redis_client_get_errors(cluster, db):
    with ExitStack() as stack:
        clients = {"old": stack.enter_context(connect(cluster))}
        assert clients["old"]("PING") == b"PONG"
        with frozen(cluster, "n1"):
            clients["new"] = stack.enter_context(connect(cluster))
            for key, client in clients.items():
                send_and_half_close(client, f"SET {key} late", "MULTI", f"DEL {key}", "EXEC")
            with connect(cluster) as closed:
                closed.socket.sendall(packed("SET closed late"))
            db.put_many(dict.fromkeys(["old", "new", "closed"], b"later"))
        for client in clients.values():
            assert {client.receive().code for _ in range(4)} <= {"TRYAGAIN", "NOTAPPLIED"}
    until_disconnected(cluster)
    assert db.get_many(["old", "new", "closed"], r=3) == [b"later"] * 3

    def is_half_closed_client_served():
        with connect(cluster) as client:
            send_and_half_close(client, "SET new again")
            return client.receive() == b"OK"

    until(is_half_closed_client_served, within_s=10, what="serving a half-closed connection")


def test_a_command_that_waited_for_its_latch_during_a_freeze_gets_an_error(cluster, db):
    hold = "redis.call('SET', KEYS[2], 'yes', 'NX') repeat until redis.call('GET', KEYS[1])"
    with RespClient(cluster.node("n2").address) as holder, connect(cluster) as waiter:
        holder.socket.sendall(packed("EVAL", hold, 2, "busy", "held"))
        until(lambda: db.get("held"), what="the script")
        assert waiter("PING") == b"PONG"  # The connection is not one from the previous freeze.
        send_and_half_close(waiter, "GETSET busy late")
        with connect(cluster) as observer:
            until(lambda: b"cmd=getset" in observer("CLIENT LIST"), what="the waiting command")
        with frozen(cluster, "n1"):
            db.put("busy", b"later")
            assert holder.receive() is None
        assert waiter.receive().code == "TRYAGAIN"
    assert db.get("busy", r=3) == b"later"


def test_a_running_command_of_a_departed_redis_client_writes_nothing_more(cluster, db):
    script = """
        redis.call('SET', KEYS[1], 'first', 'NX') -- This is stored at once.
        repeat until redis.call('GET', KEYS[1]) ~= 'first'
        redis.call('SET', KEYS[2], 'late')
    """
    with connect(cluster) as client:
        assert client("PING") == b"PONG"  # The connection is not one from the previous freeze.
        send_and_half_close(client, ("EVAL", script, 2, "begun", "next"))
        until(lambda: db.get("begun"), what="the script")
        with frozen(cluster, "n1"):
            db.put_many({"begun": b"later", "next": b"later"})
        assert client.receive().code == "UNCERTAIN"
    assert db.get("next", r=3) == b"later"


def give_up_puts(stub, keys):
    calls = [stub.Put.future(pb.PutRequest(key=key, value=bytes(1_000)), 0.5) for key in keys]
    assert {call.code() for call in calls} == {grpc.StatusCode.DEADLINE_EXCEEDED}


def put_until_done(stub, key):
    def is_done():
        return stub.Put.future(pb.PutRequest(key=key), 10).exception() is None

    until(is_done, what="a put")


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_a_frozen_node_drops_the_unary_calls_that_have_timed_out(cluster, db, is_forwarded):
    keys = [b"unary:%d" % number for number in range(500)]
    with grpc.insecure_channel(cluster.node("n1").address, OPTIONS) as channel:
        stub, check = KVStub(channel), health_pb2_grpc.HealthStub(channel).Check
        if is_forwarded:
            cluster.skew("n1", 120_000)
            refusing = health_pb2.HealthCheckResponse(status="NOT_SERVING")
            until(lambda: check(health_pb2.HealthCheckRequest(), 60) == refusing, what="sickness")
        put_until_done(stub, b"before")
        with frozen(cluster, *(("n2", "n3") if is_forwarded else ("n1",))):
            give_up_puts(stub, keys)
        put_until_done(stub, b"after")
    cluster.undo_faults()
    assert db.get_many(keys, r=3) == [None] * len(keys)


def test_a_delayed_change_expires_with_its_call(cluster, db, monkeypatch):
    send, held = UnaryCaller.call, []

    async def hold_changes(caller, address, method, request, *arguments):
        if method != "ChangeTopology":
            return await send(caller, address, method, request, *arguments)
        held.append((address, request))
        return await asyncio.Event().wait()

    with monkeypatch.context() as patched:
        patched.setattr(UnaryCaller, "call", hold_changes)
        with pytest.raises(kvclient.Uncertain):
            db.create_keyspace("delayed", timeout=1)
    db.create_keyspace("delayed", exist_ok=True)
    db.drop_keyspace("delayed")
    address, request = held[0]
    with grpc.insecure_channel(address, OPTIONS) as channel:
        late = ClusterStub(channel).ChangeTopology.future(request, 60)
        assert late.code() is grpc.StatusCode.UNAVAILABLE
    db.create_keyspace("later")
    assert "delayed" not in db.topology.keyspaces
