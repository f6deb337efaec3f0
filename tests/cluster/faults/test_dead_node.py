"""When a node dies, the requests in flight are delayed by milliseconds, and none fails."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

import pytest

import kvclient
from tests.support.processes.nodes import Nodes
from tests.support.scale import soak_bound
from tests.support.tiers import long_except

_WORKERS = 200
_OPERATIONS = 4_000
_WORST_S = 2.0
"""For the soak. An idle machine needs less than a tenth of this."""


class Run:
    """A workload, and the results of its operations so far."""

    def __init__(self, client: kvclient.AsyncClient) -> None:
        self.client = client
        self.done = 0
        self.worst_s = 0.0
        self.failed: list[kvclient.KVError] = []
        self.wrong: list[str] = []
        self.is_over = False
        self._goal = 0
        self._is_reached = asyncio.Event()

    async def work(self, number: int) -> None:
        """Alternately put and get one key until the run ends."""
        key, count = f"key{number}", 0
        while not self.is_over:
            count += 1
            await self.timed(self.client.put(key, b"%d" % count))
            found = await self.timed(self.client.get(key))
            if found != b"%d" % count:
                self.wrong.append(f"{key}: {found!r} after putting {count}")

    async def timed(self, call: object) -> object:
        began = time.monotonic()
        try:
            return await call  # type: ignore[misc]
        except kvclient.KVError as error:
            self.failed.append(error)
            return None
        finally:
            self.done += 1
            if self.done >= self._goal:
                self._is_reached.set()
            self.worst_s = max(self.worst_s, time.monotonic() - began)

    async def reach(self, count: int) -> None:
        """Wait until `count` operations have finished."""
        self._goal, self._is_reached = count, asyncio.Event()
        async with asyncio.timeout(60):
            await self._is_reached.wait()


def test_killing_a_node_fails_none_of_two_hundred_concurrent_requests(
    survivors: Nodes, record_testsuite_property: Callable[[str, object], None]
) -> None:
    nodes = survivors
    run = asyncio.run(killing(nodes))
    print(f"worst of {run.done} operations around a death: {1_000 * run.worst_s:.0f} ms")
    record_testsuite_property("worst_ms_around_a_death", round(1_000 * run.worst_s))
    assert run.failed == []
    assert run.wrong == []
    soak_bound("slowest operation, in seconds", run.worst_s, at_most=_WORST_S)


async def killing(nodes: Nodes) -> Run:
    async with kvclient.AsyncClient(nodes.seeds, timeout=10.0) as client:
        run = Run(client)
        async with asyncio.TaskGroup() as tasks:
            for number in range(_WORKERS):
                tasks.create_task(run.work(number))
            await run.reach(_OPERATIONS)
            await asyncio.to_thread(nodes.kill, "n2")
            await run.reach(run.done + _OPERATIONS)
            run.is_over = True
    return run


@pytest.mark.parametrize("victim", long_except(["n1", "n3"], "n1"))
@pytest.mark.slow
def test_sequential_reads_after_a_node_is_killed_succeed_without_delay(
    survivors: Nodes, victim: str
) -> None:
    nodes = survivors
    with nodes.client() as client:
        for number in range(50):
            client.put(f"k{number}", b"v")
        nodes.kill(victim)
        began = time.monotonic()
        assert all(client.get(f"k{number}") == b"v" for number in range(50))
    soak_bound("seconds for 50 reads", time.monotonic() - began, at_most=_WORST_S)
