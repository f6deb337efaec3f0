"""The memory, threads and descriptors of nodes and clients level off under a steady workload."""

from __future__ import annotations

import json
from contextlib import ExitStack
from functools import partial

import pytest

from kvclient._calls import claim_cursors
from kvclient._routing import increments
from tests.support import allocations, census
from tests.support.measurements import report_measurements
from tests.support.processes import lowered_node, measured_node, tiny_store
from tests.support.processes.nodes import NO_SUSPICION, Nodes
from tests.support.scale import lasting
from tests.support.workloads.every_operation import EveryOperation

pytestmark = pytest.mark.slow

SETTINGS = f"""{NO_SUSPICION}
max_skew_ms = 1000
exchange_interval_ms = 1000
exchange_grace_ms = 300
"""
"""With these settings, the nodes purge the deleted keys of a round within seconds. A suspicion
would add hints and connections to the counts, and a node stalls while its objects are counted.
"""
LOWERED = {
    "kvnode.core.constants.CHANGES_KNOWN": 4,
    "kvnode.core.constants.DROPPED_MAX": 4,
    "kvnode.core.constants.LOGGED_NAMES_MAX": 4,
    "kvnode.core.constants.OWN_WRITES_MAX": 64,
    "kvnode.core.constants.WARM_KEYS": 64,
    "kvnode.core.jobs.summaries.cache.SUMMARIES_MAX": 4,
    "kvnode.redis.lua.cache.CACHE_BYTES": 4_096,
    "kvnode.redis.monitoring.slow_log.ENTRIES_MAX": 4,
    "kvnode.redis.state.list_memory.LISTS_REMEMBERED_MAX": 4,
    "kvnode.redis.typed.zsets.repairs._REMEMBERED_CHECKS_MAX": 4,
    "kvnode.runtime.admin.web_ui.event_log._EVENTS_PER_KIND": 2,
    "kvnode.runtime.clients.increments._COUNTERS": 2,
    "kvnode.storage.keyspace_index._MAPS_MAX": 4,
}
"""The limits of caches that would otherwise fill for hours, and look like leaks meanwhile."""
STAGES, STAGES_MAX = 4, 8
"""Each stage ends with a census. The first one is the baseline. While a count has risen in every
stage, the test goes on, because files and connections that open on first use also do so at first.
"""
ABSENT_KEYS = 8_000
"""A stage reads at least this many, so that a leak of 32 bytes for each exceeds the allowance."""
CLIENT = "client"


def allowed_rise(name: str, rounds: int) -> float:
    """Return by how much a count may rise in each of the stages, which have `rounds` rounds."""
    if name in (census.THREADS, census.DESCRIPTORS):
        return 0
    if name in (census.NATIVE, census.CHILDREN):
        return 128 << 10
    if name == census.BLOCKS or name.startswith("objects of builtins."):
        return 2_500
    # A key's state is on one of three nodes. A short run cannot judge single objects, because it
    # ends before those with a lifetime expire.
    return max(3, rounds / 4) if rounds >= 10 else 500


def censuses(folder, name: str) -> list[dict[str, int]]:
    return [json.loads(file.read_text()) for file in sorted(folder.glob(f"{name}.[0-9]"))]


@pytest.mark.long
@pytest.mark.skipif(not allocations.is_supported(), reason=allocations.UNSUPPORTED)
def test_no_count_keeps_rising_while_every_operation_is_repeated(
    cluster, tmp_path, monkeypatch, rng
):
    monkeypatch.setenv(tiny_store.VARIABLE, str(tmp_path / "cold"))
    monkeypatch.setenv(lowered_node.VARIABLE, json.dumps(LOWERED))
    # The free blocks that malloc caches for each thread would count as being in use.
    monkeypatch.setenv("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0")
    monkeypatch.setattr(claim_cursors, "CURSORS_MAX", 2)
    monkeypatch.setattr(increments, "COUNTERS_MAX", 2)
    monkeypatch.setattr(Nodes, "partitions", 16)
    nodes = cluster(3, settings=SETTINGS, program=measured_node.PROGRAM)
    with ExitStack() as stack:
        workload = EveryOperation(stack, nodes, rng)
        rounds = lasting(1, soak_s=100)  # The share of a soak reduces the rounds like a duration.
        for stage in range(STAGES_MAX):
            for _ in range(rounds + (stage == 0)):
                workload.run_round(absent_keys=max(500, ABSENT_KEYS // rounds))
            # The censuses go to files, because they would otherwise count as the client's memory.
            own = census.take_census() | {census.CHILDREN: 0}
            (tmp_path / f"{CLIENT}.{stage}").write_text(json.dumps(own))
            del own
            for name in nodes.ids:
                (tmp_path / f"{name}.{stage}").write_text(
                    json.dumps(measured_node.census_of(nodes, name))
                )
            if stage + 1 >= STAGES:
                leaks = [
                    f"{name}: {what}: {counts}"
                    for name in (CLIENT, *nodes.ids)
                    for what, counts in census.rising(
                        censuses(tmp_path, name), partial(allowed_rise, rounds=rounds)
                    ).items()
                ]
                if not leaks:
                    break
    cold = tiny_store.cold_records(tmp_path / "cold")
    report_measurements("workload", rounds=workload.rounds, cold_records=cold)
    assert cold > workload.rounds
    for name in (CLIENT, *nodes.ids):
        taken = censuses(tmp_path, name)
        report_measurements(
            name, **{what: [each[what] for each in taken] for what in census.TOTALS}
        )
    assert not leaks, "\n".join(["these counts keep rising:", *leaks])
