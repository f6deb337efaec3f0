"""A command reads its own node's copy only while that copy is current."""

from __future__ import annotations

import re

import pytest

from kvclient.testing import Cluster
from tests.support.clients.resp import Error, RespClient
from tests.support.processes.cluster_state import wait_noticed
from tests.support.processes.nodes import until
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

SLOW_REPAIRS = "[limits]\nhint_rate = 1\nexchange_keys_per_s = 1\ntransfer_bytes_per_s = 1024\n"
CARTS = [f"cart {number}" for number in range(60)]


def counted(cluster, name, series):
    """Return the value of a node's metric, given with its labels."""
    page = cluster._nodes[name].page("/metrics")
    return float(re.search(rf"^kvnode_{re.escape(series)} (\S+)$", page, re.MULTILINE)[1])


def reading_commands(cluster, name, source):
    return counted(cluster, name, f'redis_reading_commands_total{{source="{source}"}}')


def reply_of(redis, *command):
    """Return a command's first reply that is not an error which asks for a retry."""
    replies = []

    def has_succeeded():
        replies.append(reply := redis(*command))
        return not (isinstance(reply, Error) and reply.code in ("NOREPLICAS", "TRYAGAIN"))

    until(has_succeeded, what=f"a reply to {command}")
    return replies[-1]


def connect(cluster, name):
    """Connect to a node as soon as it listens."""
    connections = []

    def is_connected():
        try:
            connections.append(RespClient(cluster.node(name).address))
            return connections[-1]("PING") == b"PONG"
        except OSError:
            return False

    until(is_connected, what=f"a connection to {name}")
    for each in connections[:-1]:
        each.close()
    return connections[-1]


@pytest.mark.parametrize("fault", long_except(["partition", "restart", "empty disk"], "partition"))
def test_node_that_has_just_missed_writes_never_answers_from_its_copy(fault):
    with Cluster(3, settings=SLOW_REPAIRS) as cluster, cluster.client() as db:
        for cart in CARTS:
            db.hash(cart).update({"figs": b"old", "removed": b"old"})
        db.wait_converged()
        if fault == "partition":
            cluster.partition((("n1", "n2"), ("n3",)))
            wait_noticed(cluster, dict.fromkeys(("n1", "n2"), frozenset(("n1", "n2"))))
        else:
            cluster.kill("n3")
        for cart in CARTS:
            db.hash(cart).put("figs", b"new")
            db.hash(cart).discard("removed")
        if fault == "partition":
            cluster.heal()
        else:
            if fault == "empty disk":
                cluster.node("n3").wipe()
            cluster.revive("n3")
        with connect(cluster, "n3") as redis:
            for cart in CARTS[::2]:
                assert reply_of(redis, "HGET", cart, "figs") == b"new"
            for cart in CARTS[1::2]:
                assert reply_of(redis, "HGETALL", cart) == [b"figs", b"new"]
        assert reading_commands(cluster, "n3", "quorum") > 0


def test_reads_of_the_own_copy_are_counted_as_such_and_as_a_caches_hits():
    hits = 'keyspace_hits_total{keyspace="cache"}'
    with Cluster(3) as cluster, cluster.client() as db:
        db.create_keyspace("cache", max_bytes=1 << 20, evict="lru")
        db.keyspace("cache").hash("cart").put("figs", b"1")
        db.wait_converged()
        with connect(cluster, "n3") as redis:
            until(lambda: redis("SELECT", "cache") == b"OK")

            def is_read_from_own_copy():
                before = reading_commands(cluster, "n3", "own_copy"), counted(cluster, "n3", hits)
                assert redis("HGET", "cart", "figs") == b"1"
                assert counted(cluster, "n3", hits) == before[1] + 1
                return reading_commands(cluster, "n3", "own_copy") == before[0] + 1

            until(is_read_from_own_copy)
