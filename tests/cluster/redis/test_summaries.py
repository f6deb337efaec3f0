"""Sizes and ranks on three real nodes, of which one is killed while clients write and read."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Barrier

import pytest

from kvnode.core.jobs.summaries.cache import SUMMARY_SLICE
from tests.support.clients.resp import Error, RespClient
from tests.support.processes.nodes import Nodes, until
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

MEMBERS = SUMMARY_SLICE + 100
MIDDLE = MEMBERS // 2
HITS = "redis_summary_hits_total"


def answered(redis, *command):
    """Return the reply of a command that is safe to repeat."""
    for _ in range(100):
        if not isinstance(reply := redis(*command), Error):
            return reply
    raise AssertionError(reply.text)


def test_sizes_and_ranks_stay_exact_when_a_node_is_killed_and_restarted(tmp_path) -> None:
    rounds, halfway = scaled(20, soak=1_000), Barrier(3, timeout=120)

    def work(name, sign, rank, distance):
        """Add members at one end. The other client does not affect the ranks from that end."""
        with RespClient(nodes.node(name).address) as redis:
            for added in range(1, rounds + 1):
                if added == rounds // 2:
                    halfway.wait()
                answered(redis, "ZADD", "board", sign * (MEMBERS + added), f"{name}:{added}")
                assert answered(redis, rank, "board", MIDDLE) == distance + added

    def is_summarized(name):
        before, middle = nodes.metric(name, HITS), MIDDLE + rounds
        with RespClient(nodes.node(name).address) as redis:
            assert answered(redis, "ZCARD", "board") == MEMBERS + 2 * rounds
            assert answered(redis, "ZRANGE", "board", middle, middle) == [b"%d" % MIDDLE]
        return nodes.metric(name, HITS) == before + 2

    with closing(Nodes(tmp_path / "cluster", 3)) as nodes:
        nodes.start()
        nodes.wait_linked()
        with RespClient(nodes.node("n3").address) as redis:
            answered(redis, "ZADD", "board", *(word for n in range(MEMBERS) for word in (n, n)))
        with ThreadPoolExecutor(2) as threads:
            low = threads.submit(work, "n1", -1, "ZRANK", MIDDLE)
            high = threads.submit(work, "n2", 1, "ZREVRANK", MEMBERS - 1 - MIDDLE)
            halfway.wait()
            nodes.kill("n3")
            low.result()
            high.result()
        until(lambda: is_summarized("n1"), what="summaries to answer without n3")
        nodes.start("n3")
        nodes.wait_linked()
        until(lambda: is_summarized("n3"), what="summaries to answer on n3")
        assert "Traceback" not in nodes.logs()
