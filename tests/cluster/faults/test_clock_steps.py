"""A TTL counts from the nodes' time, also for a client that has missed a step of their clocks."""

from contextlib import ExitStack, suppress

import pytest
import redis

from kvclient.testing import Cluster, KitError
from tests.support.processes.nodes import until
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

TTL_S = 20
WRITES = {
    "touch": lambda db, key: db.touch(key, ttl=TTL_S),
    "put": lambda db, key: db.put(key, b"1", ttl=TTL_S),
    "put_many": lambda db, key: db.put_many({key: b"1"}, ttl=TTL_S),
    "incr": lambda db, key: db.incr(key, ttl=TTL_S),
    "put_if": lambda db, key: db.put_if(key, b"1", absent=True, ttl=TTL_S),
    "get_or_set": lambda db, key: db.get_or_set(key, lambda: b"1", ttl=TTL_S),
    "default put": lambda db, key: db.keyspace("brief").put(key, b"1"),
    "default incr": lambda db, key: db.keyspace("brief").incr(key),
}


def has_stepped(cluster):
    with suppress(KitError):  # A node refuses requests while only its own clock has stepped.
        return not any(cluster.via(node).get("probe") for node in cluster.ids)
    return False


@pytest.mark.parametrize("step_s", long_except([40, 3_600], 3_600))
def test_a_ttl_counts_from_the_nodes_time_after_their_clocks_step_forward(step_s):
    with Cluster(3, links=False) as cluster, ExitStack() as stack:
        admin = stack.enter_context(cluster.client())
        admin.create_keyspace("brief", ttl=TTL_S)
        admin.put("touch", b"1")
        clients = {name: stack.enter_context(cluster.client()) for name in WRITES}
        for db in clients.values():
            db.get_many(map(str, range(30)))  # Each client learns the time of every node.
        admin.put("probe", b"1", ttl=step_s - 1)
        for node in cluster.ids:
            cluster.skew(node, 1_000 * step_s)
        until(lambda: has_stepped(cluster), what="the step on all nodes")
        with cluster.client() as fresh:
            for name, write in WRITES.items():
                write(clients[name], name)
                for db in (fresh, clients[name]):
                    keyspace = db.keyspace("brief" if "default" in name else "default")
                    assert keyspace.get(name) == b"1", name
                    assert TTL_S / 2 < (keyspace.ttl(name) or 0) <= TTL_S + 1, name


@pytest.mark.long
def test_a_ttl_is_right_at_the_moment_when_one_clock_jumps():
    with Cluster(3, links=False) as cluster, cluster.client(timeout=30) as db:
        for offset_s in (30, 0, -30, 0):
            cluster.skew("n1", 1_000 * offset_s)
            for number in range(60):
                db.put(key := f"{offset_s}:{number}", b"1", ttl=TTL_S)
                assert 0 < (db.ttl(key) or 0) <= TTL_S + 2


def test_a_node_that_starts_with_a_wrong_clock_sets_right_ttls_once_it_is_linked():
    with Cluster(3, links=False) as cluster, cluster.client(timeout=30) as db:
        cluster.skew("n1", 30_000)
        for key in "abc":
            cluster.kill("n1")
            cluster.start("n1")
            cluster.wait_linked()
            with redis.Redis("127.0.0.1", cluster.node("n1").port) as restarted:
                restarted.set(key, b"1", ex=TTL_S)
            assert 0 < (db.ttl(key) or 0) <= TTL_S + 2


def test_a_connected_client_reads_the_right_ttl_after_all_clocks_step_back():
    with Cluster(3, links=False) as cluster, cluster.client(timeout=30) as db:
        db.put("k", b"1", ttl=100)
        db.get_many(map(str, range(30)))
        for node in cluster.ids:
            cluster.skew(node, -50_000)
        for node in cluster.ids:
            with redis.Redis("127.0.0.1", cluster.node(node).port) as other:
                until(lambda: other.ttl("k") > 110)
        assert db.ttl("k") > 105
