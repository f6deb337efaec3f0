"""SELECT, the flushes and the scans of the Redis protocol, on real processes."""

from concurrent.futures import ThreadPoolExecutor
from itertools import cycle

import pytest

from tests.support.clients.resp import RespClient
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow


def call(nodes, name, *commands):
    with RespClient(nodes.node(name).address) as db:
        return db.pipeline(list(commands))


def test_new_database_can_be_selected_on_all_nodes_at_once(trio):
    def use(number):
        return call(trio, trio.ids[number % 3], "SELECT 7", f"SET k{number} v", f"GET k{number}")

    with ThreadPoolExecutor(12) as threads:
        assert list(threads.map(use, range(12))) == [[b"OK", b"OK", b"v"]] * 12


def test_every_node_is_empty_and_usable_as_soon_as_a_flush_has_returned(trio):
    for first, second, third in zip(trio.ids, trio.ids[1:] * 2, trio.ids[::-1], strict=False):
        assert call(trio, second, "SET a old") == [b"OK"]
        assert call(trio, first, "FLUSHDB") == [b"OK"]
        assert call(trio, second, "GET a", "SET a new") == [None, b"OK"]
        assert call(trio, third, "GET a") == [b"new"]


def test_concurrent_flushes_all_succeed(trio):
    with ThreadPoolExecutor(6) as threads:
        replies = threads.map(lambda name: call(trio, name, "FLUSHALL", "FLUSHDB"), trio.ids * 2)
        assert list(replies) == [[b"OK", b"OK"]] * 6


def test_counters_conditional_writes_and_open_sessions_start_afresh_after_flushes(trio):
    call(trio, "n1", "SELECT 3")
    with trio.client(timeout=60) as client:
        db = client.keyspace("db3")
        for flushes in (1, 3, 0):
            assert (db.get("a"), list(db.collection("room").keys())) == (None, [])
            db.put("a", b"1")
            db.collection("room").put("entry", b"1")
            assert (db.incr("n", 5), db.next_number("id")) == (5, 1)
            replies = call(trio, "n2", "SELECT 3", "INCR n", "SET lock 1 NX", "DBSIZE")
            assert replies == [b"OK", 6, b"OK", 4]
            assert {*call(trio, "n3", "SELECT 3", *["FLUSHDB"] * flushes)} == {b"OK"}


def test_each_node_continues_the_scans_of_the_others(trio):
    keys = sorted(b"key:%d" % number for number in range(300))
    call(trio, "n1", "SELECT 4", ["MSET", *(word for key in keys for word in (key, "v"))])
    found, cursor = [], b"0"
    for name in cycle(trio.ids):
        _, (cursor, page) = call(trio, name, "SELECT 4", ["SCAN", cursor, "COUNT", 40])
        found += page
        if cursor == b"0":
            break
    assert sorted(found) == keys


def test_node_that_missed_flushes_removes_the_flushed_records(cluster):
    nodes = cluster()
    call(nodes, "n1", *(f"SET old{number} v" for number in range(50)))
    until(lambda: nodes.metric("n3", "records") == 50, what="replication to n3")
    nodes.kill("n3")
    until(lambda: nodes.peers_up("n1") == {"n2"}, what="the detection of n3's death")
    assert call(nodes, "n1", *["FLUSHDB", "SET new v"] * 5) == [b"OK"] * 10
    nodes.start("n3")
    nodes.wait_linked()
    assert call(nodes, "n3", "KEYS *") == [[b"new"]]
    until(lambda: all(nodes.metric(name, "records") == 1 for name in nodes.ids), what="cleanup")
