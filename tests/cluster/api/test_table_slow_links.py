"""Queries and scans beside a writer that keeps replacing entries, while one node's links are slow.

The slow replica then always has other entries than the rest, and all of them are gone one round
trip later.
"""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from kvclient import Client, Index
from kvclient.testing import Cluster
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

NODES = ["n1", "n2", "n3"]
INDEXES = {"state": Index("state", order="rank")}


@pytest.fixture(scope="module")
def kit():
    with Cluster(3) as cluster:
        yield cluster


@pytest.fixture
def clients(kit, node):
    """Provide a client that reaches only the slow node, and one that reaches only the others."""
    near, far = kit.route(f"only-{node}"), kit.route(f"not-{node}")
    near.reach(node)
    far.reach(*(each for each in NODES if each != node))
    with Client(near.url, timeout=30) as slow, Client(far.url, timeout=30) as fast:
        yield slow, fast


@contextmanager
def slow_with_writer(kit, node, delay_ms, write):
    """Delay a node's links, and call `write` with 1, 2, 3 and so on until the block ends."""
    stop, give_up_at = threading.Event(), time.monotonic() + 20

    def repeat():
        for number in itertools.count(2):
            assert time.monotonic() < give_up_at, "a reader has followed the writer for 20 s"
            write(number)
            if stop.wait(0.01):
                return

    kit.slow(node, delay_ms)
    with ThreadPoolExecutor() as threads:
        try:
            write(1)
            writer = threads.submit(repeat)
            yield
        finally:
            stop.set()
            kit.slow(node, 0)
    writer.result()


def at_once(calls):
    """Run each call in a thread of its own, and return the results under the same names."""
    with ThreadPoolExecutor(len(calls)) as threads:
        started = {name: threads.submit(call) for name, call in calls.items()}
    return {name: each.result() for name, each in started.items()}


def led_by_another(kit, node, prefix):
    """Return a name whose key has a fast first replica, so that its writes are fast too."""
    return next(x for x in map(str, itertools.count()) if kit.replicas_of(prefix + x)[0] != node)


def renew(table, job, number):
    table.touch(job, ttl=3_600 + 100 * number)


def move_up(table, job, number):
    table.put(job, {"state": "open", "rank": number})


def move_down(table, job, number):
    move_up(table, job, -number)


def by_loop(query):
    return [record_id for record_id, _ in query]


def by_pages(query):
    page = query.page(1)
    ids = by_loop(page.items)
    while page.next:
        page = query.page(1, after=page.next)
        ids += by_loop(page.items)
    return ids


@pytest.mark.parametrize("node", long_except(NODES, "n1"))
@pytest.mark.parametrize("write", long_except([renew, move_up, move_down], renew, move_down))
def test_queries_find_a_record_whose_entry_keeps_being_replaced(kit, clients, node, write):
    name = f"{write.__name__}_{node}"
    slow, fast = (db.table(name, indexes=INDEXES) for db in clients)
    job = led_by_another(kit, node, f"{name}:")
    fast.put(job, {"state": "open", "rank": 0}, ttl=3_000)
    tables = {"slow": slow, "fast": fast}
    directions = {renew: [False, True], move_up: [False], move_down: [True]}[write]

    def ids(via, reverse, read):
        return read(tables[via].find(state="open", reverse=reverse))

    cases = [*itertools.product(tables, directions, [by_loop, by_pages])]
    with slow_with_writer(kit, node, 100, partial(write, fast, job)):
        found = at_once({case: partial(ids, *case) for case in cases})
    assert found == {case: [job] for case in cases}


@pytest.mark.parametrize("node", long_except(NODES, "n1"))
def test_scans_end_although_the_only_entry_keeps_being_replaced(kit, clients, node):
    name = f"{node}:" + led_by_another(kit, node, f"{node}:")
    slow, fast = (db.collection(name) for db in clients)
    scans = {
        "ten keys": lambda: list(slow.keys(limit=10, timeout=5)),
        "one key": lambda: list(slow.keys(limit=1, timeout=5)),
        "reverse": lambda: list(slow.keys(reverse=True, timeout=5)),
        "items": lambda: list(slow.items()),
        "count": lambda: slow.count(timeout=5),
        "page": lambda: slow.keys(timeout=5).page(1),
    }

    def replace(number):
        fast.put(f"{number:06}", b"v")
        fast.delete(f"{number - 1:06}")

    with slow_with_writer(kit, node, 200, replace):
        at_once(scans)
