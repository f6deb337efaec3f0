"""SELECT, the flushes and the scans of the Redis protocol, on real processes."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.resp import RespClient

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
