"""Unmodified Redis client libraries move to another node when theirs dies or is cut off.

`python -m bench redis-clients` runs the longer scenario, with node-redis and go-redis too.
"""

from __future__ import annotations

import pytest
import redis

from bench.redis_clients import scenario, stores
from kvclient.testing import Cluster
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

OVERLOAD = (
    "TryAgainError",
    "ResponseError: TRYAGAIN",
    "ResponseError: NOTAPPLIED",
    "ResponseError: UNCERTAIN",
)
"""The errors of a request that timed out in a node, which a busy machine can cause at any time."""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_python_libraries_lose_no_write_while_each_node_is_killed_in_turn(tmp_path):
    plan = scenario.Plan(down_s=0, callers=1, pause_ms=20, writes=5, timeout_s=60)
    commands = scenario.build(scenario.PYTHON_CLIENTS, tmp_path)
    with Cluster(3, directory=tmp_path / "cluster", links=False) as cluster:
        results = scenario.run(stores.Kvnode(cluster), commands, plan, tmp_path)
        # A node that was stalled closes its connections too.
        stalls = sum(cluster.log(name).count("was_away") for name in cluster.ids)
    for name, counts in results.items():
        assert counts.events["kept"] == counts.events["acknowledged"] >= 35, (name, counts)
        assert not counts.events["stale"], (name, counts)
        failed = sum(n for error, n in counts.errors.items() if not error.startswith(OVERLOAD))
        assert failed <= plan.failures + stalls, (name, counts)


def test_a_sentinel_client_leaves_a_node_that_is_cut_off_from_the_others(tmp_path):
    def succeeds(call):
        try:
            return call()
        except redis.RedisError:
            return False

    with Cluster(3, directory=tmp_path / "cluster") as cluster:
        names = {cluster.node(name).port: name for name in cluster.ids}
        sentinel = redis.Sentinel([(stores.HOST, port) for port in names], socket_timeout=60)
        with sentinel, sentinel.master_for("kit") as db:
            until(lambda: succeeds(lambda: db.set("before", "1")))
            first = db.connection_pool.master_address[1]
            cluster.isolate(names[first])
            until(lambda: succeeds(lambda: db.set("after", "2")))
            assert db.connection_pool.master_address[1] != first
            assert until(lambda: succeeds(lambda: db.mget("before", "after"))) == [b"1", b"2"]
