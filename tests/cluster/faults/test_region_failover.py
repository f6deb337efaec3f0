"""A client moves to another region when its own dies under load, and returns after the restart."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from kvclient import Bounds
from kvclient.testing import Cluster
from tests.support.processes.nodes import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PATIENCE_S = 120
BOUNDS = Bounds(failover_ms=500, failover_check_ms=100, failback_ms=500)


def test_every_write_in_flight_during_a_failover_and_a_return_is_applied_once():
    rounds, is_over = dict.fromkeys("abc", 0), Event()
    with (
        Cluster(regions={"eu": 1, "us": 1}, delay_ms=40) as cluster,
        cluster.client(region="eu", failover=["us"], bounds=BOUNDS, timeout=PATIENCE_S) as db,
        ThreadPoolExecutor(len(rounds)) as pool,
    ):

        def work(name):
            while not is_over.wait(0.005):
                db.put(f"key:{name}:{rounds[name]}", b"v", ttl=86_400)
                db.incr("visits")
                rounds[name] += 1

        def serve_in(region):
            until(lambda: db.region == region, within_s=PATIENCE_S, what=f"the move to {region}")
            goal = {name: done + 5 for name, done in rounds.items()}
            until(lambda: all(rounds[name] >= goal[name] for name in goal), what="more writes")

        jobs = [pool.submit(work, name) for name in rounds]
        try:
            serve_in("eu")
            cluster.kill("n1")
            serve_in("us")
            cluster.start("n1")
            serve_in("eu")
        finally:
            is_over.set()
            for job in jobs:
                job.result()

        db.wait_converged(PATIENCE_S)
        keys = {f"key:{name}:{at}".encode() for name, done in rounds.items() for at in range(done)}
        for region in cluster.regions:
            with cluster.client(region=region, timeout=PATIENCE_S) as reader:
                assert set(reader.keys(prefix="key:")) == keys
                assert reader.get("visits") == b"%d" % len(keys)
