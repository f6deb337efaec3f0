"""A cache with every kind of value outlasts a long outage of one node, in memory and on disk.

The node is away for the middle two thirds of the run. The node in memory is only frozen, so that it
returns with outdated values. The nodes on disk have tiny stores, because a memtable of the usual
size would still be filling when their memory is measured.
"""

import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvclient
from bench.cache_trace import MEAN_BYTES, TINY, KvnodeCache, requests
from bench.usage import resident_mib
from kvclient.testing import Cluster
from tests.support.clients.listings import plain_rows
from tests.support.measurements import report_measurements
from tests.support.processes import tiny_store
from tests.support.processes.nodes import until, wait_for_topology
from tests.support.scale import is_soak, lasting, scaled, soak_bound
from tests.support.workloads.feed_consumer import Consumer

pytestmark = pytest.mark.slow

SECONDS = lasting(9, soak_s=900)
STAGES = scaled(6, soak=30)
KEYS, CLIENTS = scaled(2_000, soak=50_000), 3
LIMIT = scaled(60, soak=2_000) * MEAN_BYTES
MEMORY = 16 << 20
REQUESTS_PER_S = 40
"""The pace of each client, so that a stage with two nodes does as much as one with three."""
WITHIN_S = 120


class Application:
    """The source of truth, and the clients that use the cache as its readers and writers do."""

    def __init__(self):
        self._versions, self._floors = Counter(), Counter()
        """Each key's version, and the oldest version that the cache may still return."""
        self._locks = defaultdict(threading.Lock)
        self._traces = [requests(KEYS, seed) for seed in range(CLIENTS)]
        self.served = Counter()

    def run(self, seeds, seconds):
        with ThreadPoolExecutor(CLIENTS) as pool:
            for each in [pool.submit(self._serve, seeds, trace, seconds) for trace in self._traces]:
                each.result()

    def _serve(self, seeds, trace, seconds):
        with kvclient.Client(seeds, timeout=60) as db:
            cache, began = KvnodeCache(db.keyspace("cache")), time.monotonic()
            for number in range(round(seconds * REQUESTS_PER_S)):
                time.sleep(max(0, began + number / REQUESTS_PER_S - time.monotonic()))
                if is_soak() and time.monotonic() > began + seconds:
                    return  # A slow machine serves fewer requests, and the outage keeps its length.
                request = next(trace)
                (self._read if request.action == "read" else self._change)(cache, request)
                self.served[request.kind.name] += 1

    def _read(self, cache, request):
        key, floor = request.key, self._floors[request.key]
        if pieces := cache.read(request, lambda: self._versions[key]):
            self.check(request, pieces, floor)
        else:
            assert request.kind is not TINY
            with self._locks[key]:
                cache.write(request, self._versions[key])

    def _change(self, cache, request):
        key = request.key
        with self._locks[key]:
            version = self._versions[key] = self._versions[key] + 1
            cache.write(request, version) if request.action == "refresh" else cache.delete(request)
            self._floors[key] = version

    def check(self, request, pieces, floor):
        version = int(pieces[0])
        assert version >= floor, f"{request} found the stale version {version}"
        assert pieces == request.kind.value(version), f"{request} found a partial value"

    def check_all(self, values):
        for key, value in values.items():
            assert int(value.split()[0]) >= self._floors[key], key


@pytest.mark.long
@pytest.mark.timeout(3 * SECONDS + 5 * WITHIN_S)
@pytest.mark.parametrize("store", ["memory", "disk"][: scaled(1, soak=2)])
def test_a_cache_outlasts_an_outage(store):
    settings = f"[limits]\nmemory_store_bytes = {MEMORY}\n" if store == "memory" else ""
    with Cluster(3, links=False, settings=settings, command=tiny_store.COMMAND) as nodes:
        seeds = [nodes.node(name).address for name in ("n1", "n2")]
        with kvclient.Client(seeds, timeout=60) as db:
            db.create_keyspace("cache", max_bytes=LIMIT, evict="lru", feed=600)
            wait_for_topology(db)
            space, application, sizes = db.keyspace("cache"), Application(), []
            consumer = Consumer(space)
            for stage in range(STAGES):
                if stage == STAGES // 6:
                    nodes.pause("n3") if store == "memory" else nodes.kill("n3")
                    until(
                        lambda: (
                            nodes.metric("n1", "peers_up") == nodes.metric("n2", "peers_up") == 1
                        )
                    )
                if stage == STAGES - STAGES // 6:
                    nodes.resume("n3") if store == "memory" else nodes.start("n3")
                with ThreadPoolExecutor(1) as pool:
                    load = pool.submit(application.run, seeds, SECONDS / STAGES)
                    while not load.done():
                        consumer.read(wait=0.2)
                    load.result()
                sizes.append(resident_mib(nodes.pid("n1")))
            db.wait_converged(timeout=WITHIN_S)

            def is_consumer_equal():
                consumer.catch_up()
                values = {
                    key: value for key, value in consumer.view.items() if type(value) is bytes
                }
                stored = dict(plain_rows(space.items()))
                return {*consumer.view} == {*space.keys()} and values == stored

            until(is_consumer_equal, within_s=WITHIN_S, what="a consumer that equals the store")
            application.check_all(dict(plain_rows(space.items())))
            evictions = sum(
                each.keyspaces["cache"]["evictions"] for each in db.status(timeout=60).values()
            )
            assert evictions and len(application.served) == 4
    report_measurements(store, **application.served, mib=[*map(round, sizes)])
    if is_soak():  # Tombstones accumulate for the first minutes, even in a healthy cluster.
        early, late = max(sizes[STAGES // 3 : STAGES // 2]), max(sizes[STAGES // 2 :])
        soak_bound("memory in the second half against before", late / early, at_most=1.1)
