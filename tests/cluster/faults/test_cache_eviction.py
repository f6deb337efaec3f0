"""A cache on real nodes stays near its limit and keeps its hot keys, although a node dies."""

from __future__ import annotations

import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvclient.testing import Cluster
from tests.support.clients.callers import large_value
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import until, wait_for_topology
from tests.support.scale import is_soak, scaled, soak_bound
from tests.support.workloads.feed_consumer import Consumer

pytestmark = pytest.mark.slow

KEYS, VALUE_BYTES = scaled(280, soak=20_000), 1_000
LIMIT = KEYS * VALUE_BYTES
WRITERS, BATCH = 3, scaled(20, soak=100)
HOT = [f"hot:{number}" for number in range(10)]
WITHIN_S = scaled(60, soak=600)


@pytest.fixture(scope="module")
def nodes():
    with Cluster(3, links=False) as started:
        yield started


@pytest.fixture
def db(nodes):
    with nodes.client(timeout=60) as client:
        yield client


def usage(nodes, keyspace, field):
    """Return one of a keyspace's metrics from each running node."""
    series = f'kvnode_keyspace_{field}{{keyspace="{keyspace}"}} '
    path = f"/metrics?name[]=kvnode_keyspace_{field}"
    pages = [nodes._node(name).page(path) for name in nodes.running]
    return [float(page.partition(series)[2].split()[0]) for page in pages]


def wait_for_size(nodes, limit):
    until(
        lambda: all(0.8 * limit <= size <= 1.2 * limit for size in usage(nodes, "pages", "bytes")),
        within_s=WITHIN_S,
        what=f"a size within 20 % of {limit:,} bytes",
    )


def write(nodes, writer, step, latest, has_begun):
    """Write this writer's share of twice the limit, and check reads against `latest`."""
    rng = random.Random(f"{writer} {step}")
    with nodes.client(timeout=60) as client:
        pages = client.keyspace("pages")
        for _ in range(2 * KEYS // (WRITERS * BATCH) + 1):
            keys = [f"{writer}:{each}" for each in rng.sample(range(3 * KEYS), BATCH)]
            for key in keys[:3]:
                assert pages.get(key) in (None, latest.get(key))
            values = {key: rng.randbytes(VALUE_BYTES) for key in keys}
            pages.put_many(values)
            latest.update(values)
            assert pages.get_many(HOT) == [b"hot"] * len(HOT)
            has_begun.set()


@pytest.mark.long
@pytest.mark.timeout(5 * WITHIN_S)
def test_clients_write_ten_times_the_limit_while_a_node_is_killed_and_restarted(nodes, db):
    db.create_keyspace("pages", max_bytes=LIMIT, evict="lru")
    wait_for_topology(db)
    pages, latest, peak, began = db.keyspace("pages"), {}, 0, time.monotonic()
    pages.put_many(dict.fromkeys(HOT, b"hot"))
    actions = {
        2: lambda: nodes.kill("n1"),
        3: lambda: nodes.start("n1"),
        5: lambda: db.alter_keyspace("pages", max_bytes=LIMIT // 2),
    }
    with ThreadPoolExecutor(WRITERS) as pool:
        for step in range(6):
            has_begun = threading.Event()
            writers = [
                pool.submit(write, nodes, n, step, latest, has_begun) for n in range(WRITERS)
            ]
            assert has_begun.wait(WITHIN_S)
            if step in actions:
                actions[step]()
            for each in writers:
                each.result()
            if step < 3:
                peak = max(peak, *usage(nodes, "pages", "bytes"))
            if step == 2:
                wait_for_size(nodes, LIMIT)
                assert min(usage(nodes, "pages", "waiting_tombstones")) >= KEYS
            if step == 4:
                wait_for_size(nodes, LIMIT)
    seconds = time.monotonic() - began
    db.wait_converged(timeout=WITHIN_S)
    wait_for_size(nodes, LIMIT // 2)
    latest |= dict.fromkeys(HOT, b"hot")
    assert all(value == latest[key.decode()] for key, value in pages.items())
    report_measurements("eviction", writes_per_s=round(12 * KEYS / seconds), peak_bytes=int(peak))
    soak_bound("size under load, as a multiple of the limit", peak / LIMIT, at_most=1.2)
    if is_soak():  # Reaping takes more than a minute.
        until(lambda: not any(usage(nodes, "pages", "waiting_tombstones")), within_s=WITHIN_S)


def test_every_kind_of_value_is_evicted_except_a_held_lock_and_a_sequence(nodes, db):
    db.create_keyspace("kinds", max_bytes=LIMIT, evict="lru", feed=600)
    wait_for_topology(db)
    kinds = db.keyspace("kinds")
    with kinds.lock("lock", ttl=600):
        assert kinds.next_number("sequence") == 1
        protected = {key: kinds.get(key) for key in (b"lock", b"sequence")}
        kinds.put("plain", b"v")
        kinds.incr("counter", 5)
        kinds.put_if("conditional", b"1", absent=True)
        kinds.collection("room").put("entry", b"v")
        kinds.hash("hash").put("field", b"v")
        kinds.set("set").add(b"member")
        kinds.sorted_set("sorted")[b"member"] = 1
        kinds.list("list").append(b"item")
        for key, value in large_value(b"large", [bytes(10_000)] * 3)[1].items():
            kinds.put(key, value)
        consumer = Consumer(kinds, snapshot=True)
        consumer.catch_up()
        db.alter_keyspace("kinds", max_bytes=1)
        size = sum(len(key) + len(value) for key, value in protected.items())
        until(lambda: usage(nodes, "kinds", "bytes") == [size] * 3, within_s=30, what="eviction")
        consumer.catch_up()
        assert consumer.view == protected
    assert kinds.next_number("sequence") == 2
    assert kinds.incr("counter") == 1


def test_an_orderly_restart_of_all_nodes_keeps_the_order_of_use(nodes):
    nodes.start(*{*nodes.ids} - {*nodes.running})
    keys = [f"{number:03}" for number in range(200)]
    with nodes.client(timeout=60) as db:
        db.create_keyspace("ordered", max_bytes="1MB", evict="lru")
        cache = db.keyspace("ordered")
        for some in (keys[:50], keys[50:]):
            cache.put_many(dict.fromkeys(some, bytes(VALUE_BYTES)))
        db.wait_converged(WITHIN_S)
        for _ in range(2):  # The first reads can fall into the millisecond of the last write.
            cache.get_many(keys[:50])
    nodes.kill(*nodes.ids, signal=signal.SIGTERM)
    nodes.start(*nodes.ids)
    with nodes.client(timeout=60) as db:
        db.alter_keyspace("ordered", max_bytes=100 * VALUE_BYTES)
        cache = db.keyspace("ordered")
        until(lambda: cache.count() <= 100, within_s=WITHIN_S, what="the evictions")
        assert {*keys[:50]} <= {*cache.as_text().keys()}
