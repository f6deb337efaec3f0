"""A stock gRPC channel with the default policy keeps working on a node that refuses requests."""

import queue
from functools import partial

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvclient import Right
from kvclient.testing import Cluster
from kvnode.runtime.access.principals import FORWARDED_HEADER
from kvproto import kv_pb2 as pb
from kvproto.kv_pb2_grpc import KVStub
from kvproto.transport.tls import basic
from tests.support.processes.nodes import until, wait_for_topology

pytestmark = pytest.mark.slow

TIMEOUT_S = 60
OPTIONS = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
LIMITS = f"[limits]\ntimeout_ms = {1_000 * TIMEOUT_S}\n"
"""A node's own timeout is so long that a slow machine fails no call."""


def is_refusing(channel):
    response = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), TIMEOUT_S)
    return response.status == health_pb2.HealthCheckResponse.NOT_SERVING


def error_of(call, request, **options):
    """Return the error of a call, or None if it succeeds."""
    try:
        call(request, timeout=TIMEOUT_S, **options)
    except grpc.RpcError as error:
        return error
    return None


def scan(stub, **options):
    """Return the keys that begin with `k`, from a stream."""
    (page,) = stub.Lists(iter([pb.ListRequest(id=1, prefix=b"k")]), TIMEOUT_S, **options)
    assert not page.HasField("failure"), page
    return [entry.key for entry in page.entries]


def use_every_kind_of_call(stub, value):
    stub.Put(pb.PutRequest(key=b"k", value=value), TIMEOUT_S)
    assert stub.Get(pb.GetRequest(key=b"k"), TIMEOUT_S).value == value
    increment = partial(stub.Increment, pb.IncrementRequest(key=b"count"), TIMEOUT_S)
    assert increment().value + 1 == increment().value
    assert scan(stub) == [b"k"]
    error = error_of(stub.Get, pb.GetRequest(key=b"k", keyspace="absent"))
    assert error.code() is grpc.StatusCode.NOT_FOUND
    assert "kvnode-failure-bin" in dict(error.trailing_metadata())


def test_calls_succeed_on_a_node_with_a_wrong_clock_or_a_stalled_disk():
    with (
        Cluster(3, links=False, settings=LIMITS) as cluster,
        grpc.insecure_channel(cluster.node("n1").address, OPTIONS) as channel,
    ):
        stub, requests = KVStub(channel), queue.SimpleQueue()
        cluster.wait_linked()
        old_stream = stub.Lists(iter(requests.get, None), TIMEOUT_S)
        requests.put(pb.ListRequest(id=1))
        next(old_stream)

        cluster.skew("n1", 120_000)
        until(partial(is_refusing, channel), what="noticing the clock")
        use_every_kind_of_call(stub, b"v" * 900_000)
        # As with a killed node, a stream that was open ends, so that its client opens another.
        assert old_stream.code() is grpc.StatusCode.UNAVAILABLE
        requests.put(None)
        forwarded = [(FORWARDED_HEADER, b"0  anybody")]
        assert "clock" in error_of(stub.Get, pb.GetRequest(key=b"k"), metadata=forwarded).details()

        cluster.skew("n1", 0)
        until(lambda: not is_refusing(channel), what="recovery")
        cluster.stall_disk("n1")

        def has_stepped_aside():
            error_of(stub.Put, pb.PutRequest(key=b"other"))  # Only a write waits for the disk.
            return is_refusing(channel)

        until(has_stepped_aside, what="noticing the stall")
        use_every_kind_of_call(stub, b"w")

        # Without a healthy peer, the caller learns why.
        cluster.slow_disk("n1", 0)
        until(lambda: not is_refusing(channel), what="recovery")
        cluster.skew("n1", 120_000)
        cluster.skew("n2", 240_000)
        cluster.skew("n3", 360_000)

        def is_refused_for_the_clock():
            error = error_of(stub.Get, pb.GetRequest(key=b"k"))
            return error is not None and "clock" in error.details()

        until(is_refused_for_the_clock, what="a refusal with its reason")


def test_a_forwarded_call_has_the_permissions_of_its_caller():
    with Cluster(3, links=False, settings=LIMITS, is_secured=True) as cluster:
        with cluster.client(timeout=TIMEOUT_S) as db:
            db.put_many({"k": b"v", "secret": b"s"})
            db.create_user("shop", password="s", rights=[Right("read", "default", "k")])
            wait_for_topology(db)
        cluster.wait_linked()
        login = [("authorization", basic("shop", "s"))]
        tls = grpc.ssl_channel_credentials((cluster.directory / "certs" / "ca.crt").read_bytes())
        with (
            grpc.secure_channel(cluster.node("n1").address, tls, OPTIONS) as sick,
            grpc.secure_channel(cluster.node("n2").address, tls, OPTIONS) as healthy,
        ):
            cluster.skew("n1", 120_000)
            until(partial(is_refusing, sick), what="noticing the clock")
            stub, secret = KVStub(sick), pb.GetRequest(key=b"secret")
            assert stub.Get(pb.GetRequest(key=b"k"), TIMEOUT_S, login).value == b"v"
            assert scan(stub, metadata=login) == [b"k"]
            # Only the peer sees the requests of a stream.
            (page,) = stub.Lists(iter([pb.ListRequest(id=1, prefix=b"s")]), TIMEOUT_S, login)
            assert "shop may not" in page.failure.message

            as_admin = [(FORWARDED_HEADER, b"0  admin")]
            for get in (stub.Get, KVStub(healthy).Get):
                for metadata, code in (
                    (login, grpc.StatusCode.PERMISSION_DENIED),
                    (login + as_admin, grpc.StatusCode.PERMISSION_DENIED),
                    (as_admin, grpc.StatusCode.UNAUTHENTICATED),
                ):
                    assert error_of(get, secret, metadata=metadata).code() is code
