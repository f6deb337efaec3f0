"""Generates the faults of a plan: their kinds, targets, times and durations.

Some plans have one kind of fault many times, some have many kinds, and some have none. Each fault
has its own random stream. tests/sim/world/faults.py injects the faults, and decides whether each
may take effect when its time comes.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from tests.sim.workloads.plan import Fault, Plan

_SECOND_US = 1_000_000
_WEIGHTS = {
    "shake": 3, "clog": 2, "cut": 6, "split": 4, "ring": 1, "swizzle": 2, "flap": 1,
    "client_cut": 3, "crash": 6, "kill": 3, "stop": 2, "pause": 3, "wipe": 4, "restore": 3,
    "slow_disk": 2, "noisy_disks": 2, "full": 1, "stall": 1, "fail_sync": 2, "flip": 3,
    "garble": 4, "unreadable": 4, "clock": 2, "strobe": 1, "duplicate": 2, "epoch": 2,
}  # fmt: skip
_STRANGERS = 0.1
"""The fraction of plans that start nodes which the cluster does not know."""
_MOVES = 0.25
"""The fraction of plans with membership changes and rebalancing."""
_CHANGES = {
    "add": 3, "remove": 3, "replace": 3, "swap": 2, "lose": 3, "weigh": 5, "cancel": 2, "pause": 1,
}  # fmt: skip
"""The weight of each kind of membership change; see tests/sim/workloads/moves.py."""
_ALTERS = 0.15
"""The fraction of plans that change a keyspace's n, r or w."""
_PAXOS_WEIGHTS = {
    "cut": 5, "split": 3, "flap": 2, "clog": 4, "shake": 3, "crash": 4, "kill": 1, "pause": 3,
    "wipe": 4, "restore": 2, "client_cut": 2, "clock": 2, "garble": 1, "noisy_disks": 1,
}  # fmt: skip
"""The kinds of fault that make proposers change in the middle of a round, or lose their state."""
_CLEANUP_AHEADS_MS = (-20_000, -2_000, -500, -100, 100, 500, 2_000, 20_000)
"""The clock offsets in plans of counter cleanup, whose times are about a sixtieth of the real."""
_NEW = 2
"""Faults may target this many node numbers beyond the initial ones, since nodes may join."""
_AHEADS_MS = (-300_000, -50_000, -2_000, -100, 100, 2_000, 50_000, 300_000)
_WEIGHED = (0.0, 0.0, 0.3, 1.0, 3.0)
_PERIODS_US = (50_000, 300_000, 1_500_000)

Draw = Callable[[random.Random, int], dict[str, Any]]


def draw(seed: int, *, nodes: int, safety_us: int) -> tuple[Fault, ...]:
    """Return the faults of a plan."""
    chance = random.Random(f"{seed} faults")
    kinds = _kinds(chance)
    moves = _moves(seed, nodes=nodes, safety_us=safety_us)
    hit = nodes + _NEW if moves else nodes
    gap_us = chance.choice((500_000, 1_000_000, 2_000_000, 5_000_000))
    count = 0 if chance.random() < 0.03 else max(1, safety_us // gap_us)
    longest_us = chance.choice((_SECOND_US, 5 * _SECOND_US, 20 * _SECOND_US))
    faults = tuple(
        _fault(seed, number, kinds, nodes=hit, safety_us=safety_us, longest_us=longest_us)
        for number in range(count)
    )
    strangers = _strangers(seed, nodes=nodes, safety_us=safety_us)
    return (*faults, *strangers, *moves, *_alters(seed, nodes=nodes, safety_us=safety_us))


def draw_for_paxos(plan: Plan) -> tuple[Fault, ...]:
    """Return the further faults of a conditional plan: many short ones, and more rebalancing.

    A plan that has no faults gets none.
    """
    chance = random.Random(f"{plan.seed} faults for Paxos")
    if not plan.faults:
        return ()
    seed, nodes, safety_us = chance.getrandbits(64), plan.nodes, plan.safety_us
    kinds = dict(chance.sample(sorted(_PAXOS_WEIGHTS.items()), chance.choice((1, 2, 4, 8))))
    faults = [
        _fault(seed, number, kinds, nodes=nodes, safety_us=safety_us, longest_us=2 * _SECOND_US)
        for number in range(chance.choice((0, 3, 6, 12)))
    ]
    faults += _moves(seed, nodes=nodes, safety_us=safety_us)
    faults += _alters(seed, nodes=nodes, safety_us=safety_us)
    return tuple(replace(fault, id=f"x{fault.id}") for fault in faults)


def draw_for_cleanup(plan: Plan, bursts_us: list[int], burst_us: int) -> tuple[Fault, ...]:
    """Return the faults of a plan of counter cleanup.

    Most begin during a burst of operations, so that replicas and hints differ afterwards. The rest
    begin at any time, and so meet the cleanup. There are few, because cleanup needs all nodes.
    """
    chance = random.Random(f"{plan.seed} faults for cleanup")
    seed, nodes, safety_us = chance.getrandbits(64), plan.nodes, plan.safety_us
    kinds = _kinds(chance) | {chance.choice(("split", "cut", "clock", "restore", "pause")): 6}
    faults = []
    for number in range(chance.choice((0, 2, 4, 6, 9, 12))):
        longest_us = chance.choice((3, 20)) * _SECOND_US
        fault = _fault(seed, number, kinds, nodes=nodes, safety_us=safety_us, longest_us=longest_us)
        if chance.random() < 0.7:
            at_us = chance.choice(bursts_us) + chance.randrange(-burst_us // 2, burst_us)
            fault = replace(fault, at_us=max(0, at_us))
        if chance.random() < 0.25:  # It outlasts the cleanup of the counters.
            fault = replace(fault, for_us=chance.randint(8, 20) * _SECOND_US)
        if "ahead_ms" in fault.args:
            fault.args["ahead_ms"] = chance.choice(_CLEANUP_AHEADS_MS)
        faults.append(fault)
    increments = [item for item in plan.operations if item.kind == "count"]
    for item in chance.sample(increments, min(len(increments), chance.choice((0, 1, 2)))):
        # The client is paused with this increment in flight.
        args = {"clients": [item.client], "nodes": [*range(1, nodes + 1)]}
        at_us, for_us = item.at_us - 1, chance.randint(2, 16) * _SECOND_US
        faults.append(
            Fault(id=f"p{item.id}", at_us=at_us, kind="client_cut", args=args, for_us=for_us)
        )
    faults += _moves(seed, nodes=nodes, safety_us=safety_us)
    faults += _alters(seed, nodes=nodes, safety_us=safety_us)
    return tuple(faults)


def _kinds(chance: random.Random) -> dict[str, int]:
    """Return the kinds of fault in a plan (a few, or all) with their weights."""
    count = chance.choice((1, 2, 3, 4, 6, len(_WEIGHTS)))
    kinds: dict[str, int] = {}
    while len(kinds) < count:
        (kind,) = chance.choices(list(_WEIGHTS), list(_WEIGHTS.values()))
        kinds[kind] = _WEIGHTS[kind] * chance.choice((1, 1, 5))
        if count == len(_WEIGHTS):
            return dict(_WEIGHTS)
    return kinds


def _fault(
    seed: int, number: int, kinds: dict[str, int], *, nodes: int, safety_us: int, longest_us: int
) -> Fault:
    chance = random.Random(f"{seed} fault {number}")
    (kind,) = chance.choices(list(kinds), list(kinds.values()))
    for_us = int(50_000 * (longest_us / 50_000) ** chance.random())
    return Fault(
        id=f"f{number}",
        at_us=chance.randrange(safety_us),
        kind=kind,
        args=_ARGS[kind](chance, nodes),
        for_us=for_us,
    )


def _strangers(seed: int, *, nodes: int, safety_us: int) -> tuple[Fault, ...]:
    """In a few plans, return a fault that adds one node, or a majority, to cluster.toml."""
    chance = random.Random(f"{seed} strangers")
    if chance.random() >= _STRANGERS:
        return ()
    at_us, args = chance.randrange(safety_us), _added(chance, nodes)
    return (Fault(id="strangers", at_us=at_us, kind="strangers", args=args),)


def _moves(seed: int, *, nodes: int, safety_us: int) -> tuple[Fault, ...]:
    """In some plans, return one or more membership changes."""
    chance = random.Random(f"{seed} moves")
    count = chance.choice((1, 2, 4, 8)) if chance.random() < _MOVES else 0
    return tuple(
        Fault(
            id=f"m{number}",
            at_us=chance.randrange(safety_us),
            kind="move",
            args=_move(chance, nodes + _NEW),
            for_us=chance.choice((500_000, 5_000_000)),
        )
        for number in range(count)
    )


def _alters(seed: int, *, nodes: int, safety_us: int) -> tuple[Fault, ...]:
    """In some plans, return changes of a keyspace's n, r and w, or their cancellation.

    As in the initial settings, w is at least 2.
    """
    chance = random.Random(f"{seed} keyspaces altered")
    count = chance.choice((1, 2, 4)) if chance.random() < _ALTERS else 0
    return tuple(
        Fault(
            id=f"a{number}",
            at_us=chance.randrange(safety_us),
            kind="move",
            args=_alter(chance, nodes),
            for_us=chance.choice((500_000, 5_000_000)),
        )
        for number in range(count)
    )


def _alter(chance: random.Random, nodes: int) -> dict[str, Any]:
    if chance.random() < 0.15:
        return {"what": "cancel", **_one(chance, nodes)}
    n = chance.randint(2, nodes)
    numbers = {"n": n, "r": chance.randint(1, n), "w": chance.randint(2, n)}
    return {"what": "alter", **_one(chance, nodes), "keyspace": chance.randrange(3), **numbers}


def _move(chance: random.Random, nodes: int) -> dict[str, Any]:
    (what,) = chance.choices(list(_CHANGES), list(_CHANGES.values()))
    args = {"what": what, **_one(chance, nodes)}
    if what in ("add", "swap", "weigh"):
        args["weight"] = chance.choice(_WEIGHED if what == "weigh" else (0.3, 1.0, 1.0, 3.0))
    if what == "lose":
        args["is_replaced"] = chance.random() < 0.7
    return args


def _added(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {"count": chance.choice((1, nodes + 1)), "is_cut": chance.random() < 0.5}


def _some(chance: random.Random, nodes: int, *, most: int | None = None) -> list[int]:
    """Return random nodes: usually one, sometimes several, sometimes all."""
    size = chance.choice((1, 1, 1, 1, 2, 2, 3, nodes))
    return sorted(chance.sample(range(1, nodes + 1), min(size, most or nodes, nodes)))


def _node(chance: random.Random, nodes: int) -> int:
    return chance.randint(1, nodes)


def _pairs(chance: random.Random, nodes: int) -> list[list[int]]:
    return [chance.sample(range(1, nodes + 1), 2) for _ in range(chance.choice((1, 1, 2, 4)))]


def _shake(chance: random.Random, nodes: int) -> dict[str, Any]:
    args: dict[str, Any] = {
        "drops": chance.choice((0.0, 0.01, 0.05, 0.3)),
        "duplicates": chance.choice((0.0, 0.05, 0.5)),
        "reorders": chance.choice((0.0, 0.1, 1.0)),
    }
    if chance.random() < 0.5:
        args["delay_us"] = [100, chance.choice((5_000, 50_000, 400_000))]
    if chance.random() < 0.5:
        args["nodes"] = _some(chance, nodes)
    return args


def _cut(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {"pairs": _pairs(chance, nodes), "one_way": chance.random() < 0.4}


def _split(chance: random.Random, nodes: int) -> dict[str, Any]:
    """Choose a network partition: one isolated node, two halves, or halves with a bridge."""
    order = chance.sample(range(1, nodes + 1), nodes)
    size = chance.choice((1, nodes // 2))
    args: dict[str, Any] = {"groups": [sorted(order[:size]), sorted(order[size:])]}
    if size > 1 and chance.random() < 0.4:
        args["bridge"] = order[0]
    return args


def _ring(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {"order": chance.sample(range(1, nodes + 1), nodes)}


def _swizzle(chance: random.Random, nodes: int) -> dict[str, Any]:
    node = _node(chance, nodes)
    others = [each for each in range(1, nodes + 1) if each != node]
    return {
        "node": node,
        "order": chance.sample(others, len(others)),
        "mend_order": chance.sample(others, len(others)),
        "gap_us": chance.choice((20_000, 200_000, 1_000_000)),
    }


def _flap(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {**_cut(chance, nodes), "period_us": chance.choice(_PERIODS_US)}


def _client_cut(chance: random.Random, nodes: int) -> dict[str, Any]:
    clients = [number for number in range(6) if chance.random() < 0.5]
    return {"clients": clients, "nodes": _some(chance, nodes, most=nodes - 1)}


def _crash(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {"nodes": _some(chance, nodes), "keeps": chance.random() < 0.8}


def _nodes(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {"nodes": _some(chance, nodes)}


def _one(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {"node": _node(chance, nodes)}


def _duplicate(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {**_one(chance, nodes), "stays": chance.random() < 0.5}


def _slow_disk(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {**_one(chance, nodes), "sync_us": chance.choice((30_000, 300_000, 2_000_000))}


def _noisy_disks(chance: random.Random, nodes: int) -> dict[str, Any]:
    size = chance.choice((2, nodes // 2 + 1, nodes))
    several = sorted(chance.sample(range(1, nodes + 1), size))
    return {"nodes": several, "noise_us": chance.choice((30_000, 300_000, 2_000_000))}


def _full(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {**_one(chance, nodes), "is_exhausted": chance.random() < 0.3}


def _flip(chance: random.Random, nodes: int) -> dict[str, Any]:
    restarts = chance.random() < 0.6
    return {**_one(chance, nodes), "count": chance.choice((1, 1, 4)), "restarts": restarts}


def _unreadable(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {**_one(chance, nodes), "count": chance.choice((1, 3))}


def _clock(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {**_one(chance, nodes), "ahead_ms": chance.choice(_AHEADS_MS)}


def _strobe(chance: random.Random, nodes: int) -> dict[str, Any]:
    return {**_clock(chance, nodes), "period_us": chance.choice(_PERIODS_US)}


_ARGS: dict[str, Draw] = {
    "shake": _shake,
    "clog": lambda chance, nodes: {"pairs": _pairs(chance, nodes)},
    "cut": _cut,
    "split": _split,
    "ring": _ring,
    "swizzle": _swizzle,
    "flap": _flap,
    "client_cut": _client_cut,
    "crash": _crash,
    "kill": _nodes,
    "stop": _nodes,
    "pause": _nodes,
    "wipe": _one,
    "restore": _one,
    "duplicate": _duplicate,
    "epoch": _one,
    "move": _move,
    "strangers": _added,
    "slow_disk": _slow_disk,
    "noisy_disks": _noisy_disks,
    "full": _full,
    "stall": _one,
    "fail_sync": _one,
    "flip": _flip,
    "garble": _one,
    "unreadable": _unreadable,
    "clock": _clock,
    "strobe": _strobe,
}
