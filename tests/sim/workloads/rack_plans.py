"""Generates plans whose cluster has racks, which change while faults occur.

The keyspaces have two and three replicas, so a change of racks makes owners change their positions.
They trade positions in a cluster of three nodes, and take detours in a larger one. The operations
and faults are those of the other kinds of plan.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace

from tests.sim.workloads.conditional_plans import with_conditional_calls
from tests.sim.workloads.feed_plans import with_consumers
from tests.sim.workloads.plan import Fault, Plan

CYCLE = 5
"""This many consecutive seeds include every kind of plan."""
_SPECIAL = {1: with_conditional_calls, 3: with_consumers}
_RACKS = ("abc", "abca", "abc", "abcab", "abc", "abcabc")
"""In each of these, moving the third node to rack "a" leaves some lists starting with one rack."""
_LATER_CHANGES = ("rack", "rack", "rack", "add", "remove", "lose", "weigh", "pause", "cancel")


def racks_of(seed: int) -> str:
    """Return the rack of each node with which a seed's cluster starts."""
    return _RACKS[seed % len(_RACKS)]


def replication_factors(seed: int) -> list[int]:
    """Return the n of each of a seed's keyspaces."""
    return random.Random(f"{seed} replication factors").sample((2, 3), 2)


def with_racks(plan: Plan) -> Plan:
    """Turn an ordinary plan with the right nodes and keyspaces into one that changes its racks."""
    if (special := _SPECIAL.get(plan.seed % CYCLE)) is not None:
        plan = special(plan)
    return replace(plan, racks=racks_of(plan.seed), faults=(*plan.faults, *_changes(plan)))


def _changes(plan: Plan) -> Iterator[Fault]:
    chance = random.Random(f"{plan.seed} rack changes")
    at_us = chance.randrange(plan.safety_us // 2)
    changes = [("rack", 3, "a")] + [
        (what, chance.randint(1, plan.nodes), chance.choice("abc"))
        for what in chance.choices(_LATER_CHANGES, k=chance.randrange(4))
    ]
    for number, (what, node, rack) in enumerate(changes):
        args = {"what": what, "node": node, "rack": rack, "is_replaced": False}
        args["weight"] = 2.0 if what == "weigh" else 1.0
        yield Fault(id=f"k{number}", at_us=at_us, kind="move", args=args, for_us=500_000)
        at_us += chance.randrange((plan.safety_us - at_us) // 2 + 1)
