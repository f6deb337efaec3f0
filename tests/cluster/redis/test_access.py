"""TLS, users, limits and stopping for Redis clients, on a real node."""

from __future__ import annotations

import socket
import ssl
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from signal import SIGTERM

import pytest
import redis

from kvclient import Right
from kvclient.testing import Cluster
from kvclient.testing.process import figure
from tests.support.clients.callers import PASSWORD, Caller
from tests.support.clients.resp import Error, RespClient, packed
from tests.support.processes.growth import MEMORY_BOUND, growth_of
from tests.support.processes.nodes import until
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

MIB = 1 << 20
needs_proc = pytest.mark.skipif(sys.platform != "linux", reason="reads memory from /proc")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, links=False, is_secured=True) as started:
        with started.client(timeout=60) as db:
            db.create_user("default", password=PASSWORD, rights=["read"])
            db.create_user("shop", password=PASSWORD, rights=[Right("write", "default", "cart:")])
        yield started
        assert "Traceback" not in started.log("n1")


def connect(cluster: Cluster, holder: str | None = "admin") -> RespClient:
    """Connect with TLS, and with the certificate of a user or a node unless `holder` is None."""
    certs = cluster.directory / "certs"
    context = ssl.create_default_context(cafile=certs / "ca.crt")
    if holder is not None:
        context.load_cert_chain(certs / f"{holder}.crt", certs / f"{holder}.key")
    return RespClient(cluster.node("n1").address, tls=context, timeout=120)


def metric(cluster: Cluster, name: str) -> float:
    """Return a metric, with a timeout that allows for a busy machine."""
    with Caller(cluster, "default") as caller:
        return figure(caller.page("/metrics")[1].decode(), name)


def library(cluster: Cluster, credentials: str, protocol: int) -> redis.Redis:
    url = f"rediss://{credentials}@{cluster.node('n1').address}"
    authority = str(cluster.directory / "certs" / "ca.crt")
    return redis.Redis.from_url(url, ssl_ca_certs=authority, protocol=protocol, socket_timeout=120)


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_logs_in_and_understands_the_replies(cluster, protocol):
    denied = metric(cluster, "calls_denied")
    with library(cluster, f"shop:{PASSWORD}", protocol) as shop:
        assert shop.set("cart:1", "pears")
        with pytest.raises(redis.exceptions.NoPermissionError, match="shop may not read"):
            shop.get("cart:1")
    with library(cluster, f":{PASSWORD}", protocol) as reader:
        assert reader.get("cart:1") == b"pears"
        assert reader.client_info()["user"] == "default"
        assert reader.info()["redis_version"] == "7.2.0"
        assert reader.command()["mset"]["step_count"] == 2
    assert metric(cluster, "calls_denied") == denied + 1


def test_certificate_of_a_user_needs_no_auth_and_that_of_a_node_grants_nothing(cluster):
    with connect(cluster) as admin, connect(cluster, "n1") as node, connect(cluster, None) as other:
        assert admin("ACL WHOAMI") == b"admin"
        assert node("GET a").code == other("GET a").code == "NOAUTH"
        assert other("AUTH shop wrong").code == "WRONGPASS"
    assert "unknown_caller from=127.0.0.1 why=Redis command AUTH" in cluster.log("n1")


def test_plaintext_clients_learn_what_to_do_in_their_own_protocol(cluster):
    node = cluster.node("n1")
    with RespClient(node.address) as plain:
        assert plain("AUTH shop secret").text.startswith("ERR this node requires TLS")
    with socket.create_connection(("127.0.0.1", node.port), timeout=60) as browser:
        browser.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        with browser.makefile("rb") as response:
            assert b"on port %d" % (node.port + 1_000) in response.read()


def test_rights_apply_to_an_open_connection_and_removing_the_user_closes_it(cluster):
    with cluster.client(timeout=60) as db, connect(cluster, None) as ada:
        db.create_user("ada", password=PASSWORD)
        assert ada("AUTH", "ada", PASSWORD) == b"OK"
        assert ada("GET absent").code == "NOPERM"
        db.alter_user("ada", rights=["read"])
        assert ada("GET absent") is None
        db.remove_user("ada")
        with pytest.raises(ConnectionError):
            ada.receive()


def test_pipeline_that_is_written_before_any_reply_is_read_does_not_deadlock(cluster):
    """Both directions carry more than the socket buffers and the node's read-ahead hold."""
    count = scaled(10_000, soak=100_000)
    value = bytes(30 * MIB // count)
    with connect(cluster) as admin:
        assert admin.pipeline([("ECHO", value)] * count) == [value] * count


def test_replies_before_a_protocol_error_arrive_although_the_client_goes_on_writing(cluster):
    with connect(cluster) as admin:
        admin.socket.sendall(packed("ECHO", bytes(MIB)) + b"*x\r\n" + bytes(16 * MIB))
        assert admin.receive() == bytes(MIB)
        assert admin.receive() == Error("ERR Protocol error: invalid multibulk length")


@needs_proc
def test_thousands_of_large_replies_that_nobody_reads_take_bounded_memory(cluster):
    with connect(cluster) as admin, connect(cluster) as deaf, growth_of(cluster) as growth:
        assert admin("SET", "large", bytes(MIB)) == b"OK"
        deaf.socket.sendall(packed("GET large") * 3_000)
        assert deaf.receive() == bytes(MIB)
        assert admin("MGET", *["large"] * 3_000).code in ("ERR", "TRYAGAIN")
    assert growth.memory < 1_024 * MIB


@needs_proc
def test_unauthenticated_connections_stay_within_the_documented_memory(cluster):
    evictions = metric(cluster, "unauthenticated_evictions")
    unfinished = b"*2\r\n$4\r\nAUTH\r\n$1000000\r\n" + bytes(999_999)
    with ExitStack() as stack, growth_of(cluster) as growth:
        for _ in range(scaled(60, soak=600)):
            with suppress(OSError):
                stack.enter_context(connect(cluster, None)).socket.sendall(unfinished)
        with connect(cluster) as admin:
            assert admin("PING") == b"PONG"
        assert metric(cluster, "unauthenticated_bytes") <= 32 * MIB
        until(lambda: metric(cluster, "unauthenticated_evictions") > evictions)
    assert growth.memory < MEMORY_BOUND


def test_every_write_that_a_stopping_node_has_applied_is_answered(cluster):
    keys = [f"stop:{number}" for number in range(20_000)]
    with connect(cluster) as admin, ThreadPoolExecutor(1) as threads:
        admin.socket.sendall(b"".join(packed("SET", key, "") for key in keys))
        replies = [admin.receive()]
        stopping = threads.submit(cluster.kill, "n1", signal=SIGTERM)
        with suppress(ConnectionError):
            while True:
                replies.append(admin.receive())
        admin.close()
        stopping.result()
    cluster.start("n1")
    with connect(cluster) as admin:
        stored = set(admin("KEYS stop:*"))
    answered = {key.encode(): reply for key, reply in zip(keys, replies, strict=False)}
    assert {key for key, reply in answered.items() if reply == b"OK"} <= stored <= answered.keys()
