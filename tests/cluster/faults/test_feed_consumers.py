"""Consumers of the change feed end up equal to the store, although nodes die, join and leave."""

from __future__ import annotations

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import kvclient
from kvclient.testing import Cluster
from kvproto import kv_pb2 as pb
from kvproto.formats.parts import PART_BYTES
from kvproto.kv_pb2_grpc import KVStub
from tests.support.clients.callers import large_value
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import until, wait_for_topology
from tests.support.scale import scaled
from tests.support.workloads.feed_consumer import Consumer

pytestmark = pytest.mark.slow

WRITES, BATCH = scaled(1_200, soak=200_000), scaled(8, soak=100)
PIECE_BYTES = scaled(10_000, soak=PART_BYTES)
WRITERS, SHARDS = 3, 4
WITHIN_S = scaled(100, soak=1_200)


def write(db, seed, count):
    """Make at least `count` writes, one of them a large value, and return their number."""
    rng = random.Random(seed)

    def keys(kind, number):
        return [f"{kind}:{each}" for each in rng.sample(range(WRITES // 10), number)]

    pieces = [rng.randbytes(PIECE_BYTES) for _ in range(3)]
    for key, value in large_value(b"large:%d" % rng.randrange(4), pieces)[1].items():
        db.put(key, value)
    written = 1
    while written < count:
        room = db.collection(f"room:{rng.randrange(10)}")
        written += len(db.put_many({key: rng.randbytes(50) for key in keys("key", BATCH)}))
        written += len(db.put_many(dict.fromkeys(keys("key", BATCH // 4), b"brief"), ttl=1))
        written += len(db.delete_many(keys("key", BATCH // 4)))
        written += len(room.put_many({key: rng.randbytes(8) for key in keys("entry", 2)}))
        with suppress(kvclient.Uncertain):
            db.incr(f"counter:{rng.randrange(20)}")
            written += 1
    return written


def follow(consumer, is_done):
    events = 0
    while not is_done.is_set():
        events += len(consumer.read(wait=0.5).changes)
    return events


def stored(db):
    return dict(db.items()) | {(name, row.key): row.value for name, row in db.collection_rows()}


@pytest.mark.long
@pytest.mark.timeout(3 * WITHIN_S)
def test_sharded_consumers_equal_the_store_after_kills_a_join_and_a_leave():
    with (
        Cluster(3, links=False, newcomers=1) as nodes,
        nodes.client(timeout=60) as db,
        ThreadPoolExecutor(SHARDS + WRITERS) as pool,
    ):
        db.alter_keyspace("default", feed=3_600)
        consumers = [Consumer(db, shard=(index, SHARDS), snapshot=True) for index in range(SHARDS)]
        is_done, began, written = threading.Event(), time.monotonic(), 0
        following = [pool.submit(follow, each, is_done) for each in consumers]
        steps = "kill n1", "kill n2", "add n4", "kill n3", "kill n4", "remove n1"

        def writer(seed, has_begun):
            share = WRITES // (WRITERS * len(steps)) + 1
            with nodes.client(timeout=60) as client:
                first = write(client, seed, share // 4)
                has_begun.set()
                return first + write(client, f"{seed} again", share - first)

        try:
            for step in steps:
                has_begun = threading.Event()
                writers = [pool.submit(writer, f"{step} {n}", has_begun) for n in range(WRITERS)]
                assert has_begun.wait(WITHIN_S), [each.result(0) for each in writers]
                action, name = step.split()
                if action == "kill":
                    nodes.kill(name)
                    nodes.start(name)
                else:
                    nodes.change(step, WITHIN_S)
                written += sum(each.result() for each in writers)
            db.wait_converged(timeout=WITHIN_S)
        finally:
            is_done.set()
        events = sum(each.result() for each in following)

        def have_all_expired():
            for each in consumers:
                each.catch_up()
            return not any(b"brief" in each.view.values() for each in consumers)

        until(have_all_expired, what="the last expiry reaching its consumer")
        store = stored(db)
        views = {key: value for each in consumers for key, value in each.view.items()}
        assert [key for key in store | views if store.get(key) != views.get(key)] == []
        assert sum(len(each.view) for each in consumers) == len(store)
        assert written >= WRITES and len(store[b"large:0"]) == 3 * PIECE_BYTES
        nodes.refuse_crashed("n2", "n3", "n4")
    seconds = round(time.monotonic() - began)
    report_measurements("feed", writes=written, events=events, keys=len(store), seconds=seconds)


def test_waiting_calls_hold_no_admission_slot_and_end_when_their_node_stops(cluster):
    nodes = cluster(settings="\n[limits]\noperations_running = 4\n")
    with nodes.client() as db, nodes.channel("n1") as channel:
        db.alter_keyspace("default", feed=600)
        wait_for_topology(db)
        stub, request = KVStub(channel), pb.ChangesRequest(prefix=b"idle", wait_ms=60_000)
        request.cursor = stub.Changes(request, timeout=30).cursor
        waiting = [stub.Changes.future(request) for _ in range(20)]
        until(lambda: nodes.metric("n1", "feed_calls") == len(waiting))
        stub.Put(pb.PutRequest(key=b"k", value=b"v"), timeout=20)
        nodes.stop("n1")
        assert all(each.result().cursor and not each.result().changes for each in waiting)
