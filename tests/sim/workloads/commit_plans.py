"""Adds transactions to a plan of typed keys, with kills and pauses that are aimed at them.

In a *round*, one node begins several transactions, and is killed or paused within milliseconds. The
other nodes then use the same keys. A pause is long enough for the node to lose its latches. The
first round meets the plan's other faults, and the last one comes after most of them have ended.
tests/sim/workloads/commit_workloads.py sends the transactions.
"""

from __future__ import annotations

import random
from dataclasses import replace

from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from tests.sim.workloads.commit_workloads import KIND, SET
from tests.sim.workloads.plan import Fault, Operation, Plan

_ROUND_US = 4_500_000
_LATCHES_LOST_US = 2_400_000
"""The replicas have dropped a paused node's latches by then."""
_BEFORE = ("spread", "spread", "add", "score")
_STRUCK = ("spread", "watched spread", "pop", "drain", "score")
_RIVALS = ("spread", "look", "look", "pop", "add", "score")


def with_commits(plan: Plan) -> Plan:
    """Add two rounds to a plan of typed keys."""
    chance = random.Random(f"{plan.seed} commits")
    operations, faults = [*plan.operations], [*plan.faults]

    def send(kind: str, node: int, at_us: int) -> None:
        is_isolated = plan.keyspaces[0].isolate_commands
        if is_isolated or kind not in ("add", "drain"):
            name = f"c{len(operations)}"
            operations.append(
                Operation(
                    id=name, at_us=at_us, client=0, kind=KIND, keyspace=DEFAULT_KEYSPACE, key=SET,
                    at=node, commands=(kind,),
                )
            )  # fmt: skip

    for number, start_us in enumerate((chance.randrange(plan.safety_us), plan.safety_us)):
        victim, *others = chance.sample(range(1, plan.nodes + 1), plan.nodes)
        for kind in _BEFORE:
            send(kind, chance.choice(others), start_us + chance.randrange(100_000))
        fault_us, spread_us = start_us + 300_000, chance.choice((3_000, 10_000, 30_000))
        for kind in _STRUCK:
            send(kind, victim, fault_us - chance.randrange(spread_us))
        for kind in _RIVALS:
            send(kind, chance.choice(others), fault_us + chance.randrange(-5_000, 50_000))
        for kind in ("add", "score"):
            send(kind, chance.choice(others), fault_us + _LATCHES_LOST_US)
        kind, for_us = chance.choice(("kill", "crash", "pause", "pause")), 3_000_000
        args = {"nodes": [victim]}
        faults.append(Fault(id=f"fc{number}", at_us=fault_us, kind=kind, args=args, for_us=for_us))
        send("look", victim, fault_us + for_us + chance.randrange(500_000))
    safety_us = plan.safety_us + _ROUND_US
    return replace(plan, operations=tuple(operations), faults=tuple(faults), safety_us=safety_us)
