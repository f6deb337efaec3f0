"""Generates plans in which counters are deleted, expire, are cleaned up, and are used again.

Operations come in bursts. The pause after a burst is about as long as folding and reaping take with
the plan's shortened times, so the next burst meets counters at every stage of their cleanup.
tests/sim/workloads/cleanup_workloads.py executes the operations.

Liveness is not checked.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from itertools import accumulate

from tests.sim.workloads import mishaps
from tests.sim.workloads.plan import Operation, Plan

SHORT_LIMITS = {"max_skew_ms": 1_000, "cleanup_grace_ms": 1_000, "exchange_interval_ms": 1_000}
SHORT_KNOBS = {
    "core FIRST_LIFE_MS": 2_000,
    "core LIFE_MS": 4_000,
    "core CRDT_TOMBSTONE_MS": 1_000,
    "core COUNTER_WRITERS_KEPT": 2,
}
"""With these settings, a deleted counter is reaped about ten seconds after its last increment."""
TIMEOUT_MS = 1_000
"""The timeout of each call. As with the real times, it is below the grace period."""

_SECOND_US = 1_000_000
_FIRST_US = 300_000
_BURST_US = 2 * _SECOND_US
_PAUSES_S = (4, 6, 8, 10, 12, 14)
_MIXES: tuple[dict[str, int], ...] = (
    {"count": 6, "count_get": 3, "count_delete": 2},
    {"count": 6, "count_get": 3, "count_expire": 2},
    {"count": 8, "count_get": 3},
    {"count": 6, "count_get": 3, "count_delete": 1, "count_reset": 1, "count_expire": 1},
)
_TTLS_MS = (300, 1_000, 3_000, 9_000)
_PLAIN = 10
"""The number of operations on other keys that the plan keeps."""


def with_counter_cleanup(plan: Plan) -> Plan:
    """Turn an ordinary plan into one that consists mostly of operations on counters."""
    chance = random.Random(f"{plan.seed} counter cleanup")
    pauses_us = [_SECOND_US * chance.choice(_PAUSES_S) for _ in range(chance.choice((2, 3)))]
    bursts_us = [*accumulate(pauses_us, initial=_FIRST_US)]
    safety_us = bursts_us[-1] + 2 * _BURST_US
    knobs = plan.knobs | SHORT_KNOBS | {"core COUNTER_WRITERS_KEPT": chance.choice((1, 2, 3))}
    if chance.random() < 0.5:  # A paused client's frames arrive however late it resumes.
        knobs["client reset_ms"] = 60_000
    plan = replace(
        plan, limits=plan.limits | SHORT_LIMITS, knobs=knobs, safety_us=safety_us, liveness_us=0
    )
    operations = [item for item in plan.operations[:_PLAIN] if item.at_us < safety_us]
    for number in range(chance.choice((2, 3))):
        operations += _operations(plan, number, bursts_us)
    plan = replace(plan, operations=tuple(operations))
    return replace(plan, faults=mishaps.draw_for_cleanup(plan, bursts_us, _BURST_US))


def _operations(plan: Plan, number: int, bursts_us: list[int]) -> Iterator[Operation]:
    """Generate the operations on one counter."""
    chance = random.Random(f"{plan.seed} counter {number}")
    keyspace, mix = chance.choice(plan.keyspaces).name, chance.choice(_MIXES)
    key = f"room/#c{number}" if chance.random() < 0.3 else f"#c{number}"
    ttl_share = chance.choice((0.0, 0.3, 1.0)) if "count_expire" in mix else 0.0
    removals = [kind for kind in ("count_delete", "count_expire") if kind in mix]
    schedule = [(chance.randrange(plan.safety_us), "count_get") for _ in range(6)]
    for start_us in bursts_us:
        kinds = chance.choices(list(mix), list(mix.values()), k=chance.randint(3, 7))
        schedule += [(start_us + chance.randrange(_BURST_US), kind) for kind in kinds]
        if removals and chance.random() < 0.7:
            schedule.append((start_us + _BURST_US, chance.choice(removals)))
    for index, (at_us, kind) in enumerate(schedule):
        has_ttl = kind == "count_expire" or (kind == "count" and chance.random() < ttl_share)
        yield Operation(
            id=f"k{number}.{index}",
            at_us=at_us,
            client=chance.randrange(len(plan.clients)),
            kind=kind,
            keyspace=keyspace,
            key=key,
            ttl_ms=chance.choice(_TTLS_MS) if has_ttl else 0,
            at=chance.choice((0, chance.randint(1, plan.nodes))),
            timeout_ms=TIMEOUT_MS,
        )
