"""Publish and subscribe across real nodes, and the monitoring of Redis traffic."""

from __future__ import annotations

import json
import ssl
from contextlib import ExitStack

import pytest
from redis import RedisCluster

from kvclient import Right
from kvclient.testing import Cluster
from kvnode.redis.cluster.broker import MESSAGE_BYTES_MAX, SUBSCRIBER_BACKLOG_BYTES
from kvnode.runtime.peers.publications import QUEUE_BYTES_MAX
from tests.support.clients.callers import PASSWORD
from tests.support.clients.resp import RespClient
from tests.support.processes.nodes import Nodes, until, wait_for_topology

pytestmark = pytest.mark.slow


def connect(nodes: Nodes, name: str) -> RespClient:
    return RespClient(nodes.node(name).address)


def test_messages_reach_every_node_in_order_and_only_local_subscribers_are_counted(trio):
    with (
        connect(trio, "n1") as publisher,
        connect(trio, "n1") as near,
        connect(trio, "n2") as far,
        connect(trio, "n3") as by_pattern,
    ):
        near("SUBSCRIBE ordered")
        far("SUBSCRIBE ordered")
        far("SSUBSCRIBE ordered")
        by_pattern("PSUBSCRIBE order*")
        messages = [
            b"%d" % number + bytes(100_000 * (number % 500 == 0)) for number in range(3_000)
        ]
        assert set(publisher.pipeline([("PUBLISH", "ordered", each) for each in messages])) == {1}
        for subscriber in (near, far, by_pattern):
            assert [subscriber.receive()[-1] for _ in messages] == messages
        assert publisher("SPUBLISH ordered last") == 0
        assert far.receive() == [b"smessage", b"ordered", b"last"]


def test_subscriber_on_another_node_reads_the_write_that_a_message_announces(trio):
    with (
        connect(trio, "n1") as publisher,
        connect(trio, "n2") as subscriber,
        connect(trio, "n3") as reader,
    ):
        subscriber("SUBSCRIBE results")
        for number in range(20):
            replies = publisher.pipeline([("SET", number, "done"), ("PUBLISH", "results", number)])
            assert replies == [b"OK", 0]
            assert reader("GET", subscriber.receive()[2]) == b"done"


def test_subscriber_that_does_not_read_is_disconnected(trio):
    with connect(trio, "n1") as publisher, connect(trio, "n1") as subscriber:
        subscriber("SUBSCRIBE flood")
        sent = 0
        while publisher("PUBLISH", "flood", bytes(MESSAGE_BYTES_MAX)):
            sent += MESSAGE_BYTES_MAX
            assert sent < 4 * SUBSCRIBER_BACKLOG_BYTES
        assert sent > SUBSCRIBER_BACKLOG_BYTES > QUEUE_BYTES_MAX
        assert "slow_subscriber_disconnected" in trio.log("n1")
        assert publisher("SET after flood") == b"OK"


def test_messages_flow_while_a_node_is_dead_and_reach_it_again_after_its_restart(cluster):
    nodes = cluster(3)
    with connect(nodes, "n1") as publisher, connect(nodes, "n2") as subscriber:
        subscriber("SUBSCRIBE news")
        nodes.kill("n3")
        publisher("PUBLISH news missed")
        assert subscriber.receive()[2] == b"missed"
        nodes.start("n3")
        nodes.wait_linked()
        with connect(nodes, "n3") as returned:
            returned("SUBSCRIBE news")
            publisher("PUBLISH news back")
            assert returned.receive()[2] == subscriber.receive()[2] == b"back"


def test_redis_traffic_appears_in_the_metrics_and_the_web_ui(trio):
    def has_redis_writes():
        operations = json.loads(trio.page("n2", "/cluster.json")[1])["work"]["operations"]
        return any(each["operation"] == "redis_write" for each in operations)

    with connect(trio, "n1") as client:
        until(lambda: client("SET counted v") == b"OK" and has_redis_writes())
        assert trio.metric("n1", "redis_connections") >= 1
    assert 'redis_commands_total{command="set",outcome="ok"}' in trio.page("n1", "/metrics")[1]


def test_rights_are_checked_on_the_subscribers_node_and_can_be_revoked():
    def log_in(name, user):
        tls = ssl.create_default_context(cafile=secured.directory / "certs" / "ca.crt")
        client = RespClient(secured.node(name).address, tls=tls)
        assert client("AUTH", user, PASSWORD) == b"OK"
        return client

    with (
        Cluster(2, links=False, is_secured=True) as secured,
        secured.client(timeout=60) as db,
    ):
        db.create_user("writer", password=PASSWORD, rights=[Right("write", "default")])
        db.create_user("reader", password=PASSWORD, rights=[Right("read", "default", "a")])
        wait_for_topology(db)
        secured.wait_linked()
        with log_in("n1", "writer") as publisher, log_in("n2", "reader") as subscriber:
            subscriber("PSUBSCRIBE *")
            publisher.pipeline(["PUBLISH b 1", "PUBLISH a 2"])
            assert subscriber.receive() == [b"pmessage", b"*", b"a", b"2"]
            db.alter_user("reader", rights=[Right("read", "default", "b")])
            wait_for_topology(db)
            publisher.pipeline(["PUBLISH a 3", "PUBLISH b 4"])
            assert subscriber.receive() == [b"pmessage", b"*", b"b", b"4"]


def test_plain_and_cluster_clients_count_the_subscribers_of_all_nodes(trio):
    host, _, port = trio.node("n1").address.rpartition(":")
    with ExitStack() as stack:
        for name in trio.ids:
            stack.enter_context(connect(trio, name))("SUBSCRIBE counted")
        cluster = stack.enter_context(RedisCluster(host, int(port)))
        assert cluster.pubsub_numsub("counted", target_nodes=cluster.ALL_NODES) == [(b"counted", 3)]
        plain = stack.enter_context(connect(trio, "n2"))
        plain("CLIENT SETINFO LIB-NAME plain")
        assert plain("PUBSUB NUMSUB counted") == [b"counted", 3]
