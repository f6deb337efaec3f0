"""Generates plans in whose liveness phase one node is sick, and all others are healthy.

Every operation that the others could serve with that node dead must succeed, including those in
flight when the sickness begins. The plans vary no timeouts or limits, because a failure that
those cause would happen with a dead node too. The plans with Redis commands also have typed calls
of the real client, most of which prefer the sick node.

The plans have no change feed, and scans go to healthy nodes. A Redis client does not retry, so its
commands may fail at the sick node, and elsewhere in the first three seconds.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace

from tests.sim.workloads.conditional_plans import with_conditional_calls
from tests.sim.workloads.plan import Layout, Operation, Plan
from tests.sim.workloads.region_plans import in_regions
from tests.sim.workloads.retry_plans import calls_around
from tests.sim.workloads.typed_plans import with_typed_keys
from tests.sim.world.sickness import SICKNESSES

SAFETY_US = 1_000_000
ONSET_US = 7_000_000
"""The time into the liveness phase at which the node falls sick."""
CALLS_US = 7_000_000
"""For how long calls begin, from shortly before the onset."""
LEAD_US = 500_000
NOTICED_US = 3_000_000
"""A Redis client does not retry, so only its commands at healthy nodes must succeed, from this long
after the onset. The replies of all others are checked too.
"""
_LOAD_PUTS = 60
_KINDS = ("plain", "conditional", "plain", "redis", "regions")
"""The kinds of workload. Their number and that of the sicknesses are odd and coprime, so that a
long run, which takes every eighth seed, meets all pairs.
"""
_REGIONS: Layout = (("eu", 3, 3), ("us", 3, 3))
_DISTANCE_US = 40_000
"""Over longer distances, a page of a scan can outlast the timeout of the simulated client."""
_REDIS_LIMITS = {"timeout_ms": 3_000, "cleanup_grace_ms": 7_500, "pop_in_doubt_ms": 15_000}
"""Typed plans shorten these times, but a timeout must outlast the detection of a stalled disk."""
_KNOBS = ("world digests", "world turn_us", "world reorders")
_FAULTS = frozenset({"clog", "cut", "split", "kill", "stop", "crash", "pause"})
"""The faults before the liveness phase. They leave hints and stale replicas, but no damage."""


def nodes_of(seed: int) -> int:
    """Return the number of nodes in a seed's plan."""
    if _KINDS[seed % len(_KINDS)] == "regions":
        return sum(count for _, count, _ in _REGIONS)
    return random.Random(f"{seed} sick nodes").choice((3, 3, 4, 5))


def with_sick_node(plan: Plan) -> Plan:
    """Turn an ordinary plan into one with a sick node.

    The plan's operations, which take `CALLS_US`, move into the liveness phase. Consecutive seeds go
    through all pairs of a sickness and a kind of workload.
    """
    chance, kind = random.Random(f"{plan.seed} sick node"), _KINDS[plan.seed % len(_KINDS)]
    sick = chance.randint(1, plan.nodes)
    core = tuple(node for node in range(1, plan.nodes + 1) if node != sick)
    knobs = {name: value for name, value in plan.knobs.items() if name in _KNOBS}
    plan = replace(plan, limits={}, knobs=knobs, drains=False)
    if kind == "redis":
        plan = with_typed_keys(plan)
        keyspace = replace(plan.keyspaces[0], n=3, r=2, w=2)
        plan = replace(plan, keyspaces=(keyspace,), limits=plan.limits | _REDIS_LIMITS)
    elif kind == "conditional":
        plan = replace(with_conditional_calls(plan), limits={}, knobs=knobs)
    elif kind == "regions":
        plan = in_regions(plan, _REGIONS)
        plan = replace(plan, distance_us=min(plan.distance_us, _DISTANCE_US))
    operations = tuple(_moved(plan, core))
    if kind == "redis":
        calls = calls_around(plan.seed, plan.nodes, sick, SAFETY_US + ONSET_US, CALLS_US)
        operations += (*calls, *_disk_load(plan))
    return replace(
        plan,
        operations=operations,
        faults=tuple(
            replace(each, at_us=each.at_us % SAFETY_US)
            for each in plan.faults
            if each.kind in _FAULTS
        ),
        safety_us=SAFETY_US,
        liveness_us=max(each.at_us for each in operations),
        core=core,
        core_is_cut=False,
        sickness=[*SICKNESSES][plan.seed % len(SICKNESSES)],
    )


def _moved(plan: Plan, core: tuple[int, ...]) -> Iterator[Operation]:
    """Yield the plan's operations at their new times. The earliest ones stay and write the keys."""
    onset_us = SAFETY_US + ONSET_US
    for item in plan.operations:
        if item.kind.startswith("redis"):
            yield replace(item, at_us=onset_us - LEAD_US + item.at_us)
        elif item.at_us < SAFETY_US:
            yield item
        else:
            at_us = onset_us - LEAD_US + item.at_us - SAFETY_US
            # A simulated scan does not fail over.
            node = core[at_us % len(core)] if item.kind == "list" else item.at
            yield replace(item, at_us=at_us, at=node, timeout_ms=max(item.timeout_ms, 5_000))


def _disk_load(plan: Plan) -> Iterator[Operation]:
    """Yield puts that follow the onset, because a node cannot notice that an idle disk hangs."""
    for number in range(_LOAD_PUTS):
        yield Operation(
            id=f"d{number}",
            at_us=SAFETY_US + ONSET_US + 10_000 * number,
            client=0,
            kind="put",
            keyspace=plan.keyspaces[0].name,
            key=f"d{number}",
        )
