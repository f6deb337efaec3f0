"""Generates plans with the default settings in which one node fails at a time.

A plan is a series of rounds, each with one fault and the operations during and just after it.
tests/sim/world/single_faults.py begins a round as soon as all nodes are ready. The checker accepts
fewer excuses in these plans (`WITH_ONE_FAULT` in tests/sim/checks/excuses.py).

Some plans scale two things to their size. They shorten the waits before reaping and cleanup, which
would outlast the run, or they slow the repairs down, so that a few keys act like a large backlog.

The plans do not check the success of calls, and have no changes of members and no change feed.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from itertools import count

from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.topology import Keyspace
from tests.sim.workloads.cleanup_plans import SHORT_LIMITS, with_counter_cleanup
from tests.sim.workloads.conditional_plans import with_conditional_calls
from tests.sim.workloads.plan import ClientPlan, Fault, Operation, Plan
from tests.sim.workloads.typed_plans import with_typed_keys
from tests.sim.world.sickness import SICKNESSES

_KINDS = (*("plain", "backlog", "reaping") * 7, "conditional", "conditional", "counters", "redis")
"""The kinds of workload. Their number is odd, because a long run takes every eighth seed."""
_FAULTS = {"kill": 2, "crash": 1, "pause": 3, "split": 3, "sick": 4, "wipe": 2, "restore": 3}
_SICKNESSES = [name for name in SICKNESSES if name not in ("dead", "frozen", "wiped")]
_MIX = {"put": 6, "get": 5, "delete": 2, "edit": 2, "put_over": 1, "incr": 4, "touch": 1}
_KEYS = ("k0", "room/k1", "k2", "room/k3", "k4", "k5")
_CLIENTS = 6
_FIRST_US = 300_000
_SAFETY_US = 6_000_000
_LENGTHS_US = (50_000, 300_000, 700_000, 1_300_000, 1_300_000, 2_200_000)
_AFTER_US = 600_000
"""For how long a round's operations continue after its fault."""
_READ_AFTER_US = (15_000, 50_000, 300_000, 1_500_000)
_BACKLOG = {"hint_rate": 2, "hint_window": 1, "exchange_keys_per_s": 5, "exchange_window": 1}
_WORLD = {"world digests": 1, "world delay_us": 20_000}
_REAPED_US = {"reaping": 4_000_000, "counters": 12_000_000, "redis": 12_000_000}
"""The age of a copy that can hold keys which have been reaped since."""


def generate(seed: int, nodes: int | None) -> Plan:
    """Return the plan for a seed. The number of nodes is random if `nodes` is None."""
    chance, kind = random.Random(f"{seed} single faults"), _KINDS[seed % len(_KINDS)]
    keyspaces = (Keyspace(name=DEFAULT_KEYSPACE),)
    plan = Plan(
        seed=seed,
        nodes=nodes or chance.choice((3, 4, 4, 5)),
        keyspaces=keyspaces,
        limits=dict(SHORT_LIMITS) if kind == "reaping" else {},
        clients=(ClientPlan(),) * _CLIENTS,
        operations=(),
        faults=(),
        safety_us=_SAFETY_US,
        liveness_us=0,
        has_single_faults=True,
    )
    if kind == "backlog":
        plan = replace(plan, limits=dict(_BACKLOG))
    elif kind == "conditional":
        plan = with_conditional_calls(plan)
    elif kind == "counters":
        plan = with_counter_cleanup(plan)
    elif kind == "redis":
        plan = with_typed_keys(plan)
    plan = replace(plan, keyspaces=keyspaces, faults=tuple(_faults(plan, kind)))
    knobs = plan.knobs | {name: value for name, value in _WORLD.items() if chance.random() < 0.5}
    return replace(plan, knobs=knobs, operations=plan.operations or tuple(_operations(plan)))


def _faults(plan: Plan, workload: str) -> Iterator[Fault]:
    at_us, nodes = _FIRST_US, range(1, plan.nodes + 1)
    for number in count():
        chance = random.Random(f"{plan.seed} single fault {number}")
        (kind,) = chance.choices(list(_FAULTS), list(_FAULTS.values()))
        node, for_us = chance.choice(nodes), chance.choice(_LENGTHS_US)
        if number == 1 and workload in _REAPED_US:
            kind, for_us = "restore", _REAPED_US[workload]
        args = {"node": node} | {
            "split": {"groups": [[node], [each for each in nodes if each != node]]},
            "sick": {"sickness": chance.choice(_SICKNESSES)},
            "wipe": {},
            "restore": {"restarts": chance.random() < 0.5},
        }.get(kind, {"nodes": [node]})
        yield Fault(id=f"f{number}", at_us=at_us, kind=kind, args=args, for_us=for_us)
        if (at_us := at_us + for_us + _AFTER_US) >= plan.safety_us:
            return


def _operations(plan: Plan) -> Iterator[Operation]:
    """Generate plain calls, most of them just after a fault has begun or ended."""
    chance = random.Random(f"{plan.seed} calls around single faults")
    calls = [(_FIRST_US // 2, "put", key) for key in _KEYS]
    for fault in plan.faults:
        end_us = fault.at_us + fault.for_us
        times = [chance.randrange(fault.at_us, end_us) for _ in range(5)]
        times += [end_us + int(_AFTER_US * chance.random() ** 1.5) for _ in range(12)]
        kinds = chance.choices(list(_MIX), list(_MIX.values()), k=len(times))
        for at_us, kind in zip(times, kinds, strict=True):
            calls.append((at_us, kind, key := chance.choice(_KEYS)))
            if kind in ("put", "delete"):
                calls.append((at_us + chance.choice(_READ_AFTER_US), "get", key))
        calls.append((chance.choice(times), "list", chance.choice(_KEYS)))
        if fault.kind == "restore":  # This key is in the copy, and is never written again.
            calls += [(_FIRST_US // 2, "put", fault.id), (fault.at_us + 1, "delete", fault.id)]
            calls += [(at_us, "get", fault.id) for at_us in times[-4:]]
    for number, (at_us, kind, key) in enumerate(calls):
        yield Operation(
            id=f"o{number}",
            at_us=at_us,
            client=chance.randrange(_CLIENTS),
            kind=kind,
            keyspace=DEFAULT_KEYSPACE,
            key="#0" if kind == "incr" else key,
            ttl_ms=chance.choice((0, 300, 2_000)) if kind == "touch" else 0,
            at=chance.choice((chance.randint(0, plan.nodes), _last_failed(plan, at_us))),
        )


def _last_failed(plan: Plan, at_us: int) -> int:
    """Return the node of the latest fault that has begun by an instant, or 0."""
    return [0, *(fault.args["node"] for fault in plan.faults if fault.at_us <= at_us)][-1]
