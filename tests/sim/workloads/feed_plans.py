"""Generates plans in which consumers follow the change feed.

The writes and the faults are those of the other kinds of plan, so that the feed meets every kind of
record. tests/sim/workloads/feed_workloads.py runs the consumers.

Encrypted cursors and rights are not simulated. The order of events is checked only for plain and
conditional keys, and counters only at the end.
"""

from __future__ import annotations

import random
from dataclasses import replace

from tests.sim.workloads.cleanup_plans import with_counter_cleanup
from tests.sim.workloads.conditional_plans import with_conditional_calls
from tests.sim.workloads.plan import Operation, Plan
from tests.sim.workloads.typed_plans import with_typed_keys

_CYCLE = 6
"""This many consecutive seeds include every kind of plan."""
_SPECIAL = {1: with_conditional_calls, 3: with_typed_keys, 5: with_counter_cleanup}
_RETENTIONS_S = (2, 10, 3_600, 3_600, 3_600)


def with_consumers(plan: Plan) -> Plan:
    """Turn an ordinary plan into one of any kind, with feeds and their consumers."""
    if (special := _SPECIAL.get(plan.seed % _CYCLE)) is not None:
        plan = special(plan)
    chance = random.Random(f"{plan.seed} feed")
    keyspaces = tuple(replace(each, feed_s=chance.choice(_RETENTIONS_S)) for each in plan.keyspaces)
    limits = {"feed_bytes": chance.choice((300, 3_000))} if chance.random() < 0.15 else {}
    consumers = [
        Operation(
            id=f"feed{number}",
            at_us=chance.randrange(plan.safety_us if number else plan.safety_us // 10),
            client=0,
            kind="consume",
            keyspace=followed.keyspace,
            key=followed.key.partition("/")[0][: chance.choice((0, 0, 1, 2)) if number else 0],
        )
        for number, followed in enumerate(chance.choices(plan.operations, k=chance.randint(2, 3)))
    ]
    return replace(
        plan,
        keyspaces=keyspaces,
        limits=plan.limits | limits,
        operations=(*plan.operations, *consumers),
    )
