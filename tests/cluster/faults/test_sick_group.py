"""A client delays its requests to a busy group, to send them together. A group that only looks busy
because one of its nodes hangs must not hold up the requests to another group.
"""

from __future__ import annotations

import asyncio
import statistics
import time

import pytest

from kvclient.testing import Cluster
from kvnode.core.ring.assignment.components import connected
from kvproto.formats.token import partition_of, token
from tests.support.measurements import report_measurements
from tests.support.processes.sicknesses import SICK, SICKNESSES
from tests.support.scale import is_soak, soak_bound

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not is_soak(), reason="runs only with KVNODE_SOAK=1"),
]

_CALLERS = 64
"""Enough concurrent calls for the client to regard a group as busy."""
_PROBES = 300
"""The pairs of a put and a get in one measurement. They outlast the detection of a sick node."""
_PAUSE_S = 0.01


def keys_by_group(topology):
    """Return some keys of the sick node's group, and some of the other group."""
    numbers = {member.id: member.number for member in topology.members}
    assert [*map(len, connected(topology.walks, {*numbers.values()}))] == [3, 3]
    near, far = [], []
    for key in (b"%d" % number for number in range(1_000)):
        walk = topology.walks[partition_of(token("default", key), topology.partition_bits)]
        (near if numbers[SICK] in walk else far).append(key)
    return near, far


async def latencies_ms(db, busy_keys, probed_keys):
    """Time single calls on some keys, during a load on other keys. No call may fail."""
    is_over, took_ms = False, []

    async def put_and_get(key):
        value = b"%d" % time.monotonic_ns()
        await db.put(key, value)
        assert await db.get(key) == value

    async def load(key):
        while not is_over:
            await put_and_get(key)
            await asyncio.sleep(10 * _PAUSE_S)  # The groups must not compete for the processors.

    async with asyncio.TaskGroup() as tasks:
        for key in busy_keys[:_CALLERS]:
            tasks.create_task(load(key))
        for key in probed_keys[:_PROBES]:
            began = time.monotonic()
            await put_and_get(key)
            took_ms.append(1e3 * (time.monotonic() - began))
            await asyncio.sleep(_PAUSE_S)
        is_over = True
    return took_ms


@pytest.mark.parametrize("sickness", ["frozen", "stalled_syncs"])
def test_a_sick_node_does_not_slow_down_the_other_group(sickness):
    async def measure(cluster):
        async with cluster.async_client(timeout=60) as db:
            near, far = keys_by_group(db.topology)
            healthy = await latencies_ms(db, near, far)
            with SICKNESSES[sickness].cause(cluster, SICK):
                return healthy, await latencies_ms(db, near, far)

    with Cluster(6, links=False) as cluster:
        healthy, sick = asyncio.run(measure(cluster))
    usual_ms, median_ms = statistics.median(healthy), statistics.median(sick)
    report_measurements(
        sickness,
        usual_median_ms=round(usual_ms, 1),
        median_ms=round(median_ms, 1),
        usual_worst_ms=round(max(healthy)),
        worst_ms=round(max(sick)),
    )
    soak_bound("median latency, in ms", median_ms, at_most=2 * usual_ms + 5)
    # The tail grows as it does with a dead node, whose fallback nodes are in the other group.
    usual_p99_ms, p99_ms = (statistics.quantiles(each, n=100)[-1] for each in (healthy, sick))
    soak_bound("p99 latency, in ms", p99_ms, at_most=2 * usual_p99_ms + 150)
