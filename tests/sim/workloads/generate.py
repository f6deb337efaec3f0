"""Generates a random plan (workload, faults and settings) from a seed.

Most plans use only a few kinds of fault, because a run with a skewed mix finds more bugs than a run
with everything. Operations cluster around the instants at which faults begin or end.

Invariants:
- The same seed produces the same plan.
- Each item has its own random stream, so generating one item does not affect another.

tests/sim/workloads/operations.py and tests/sim/world/faults.py execute the items.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from kvnode.core.ring.topology import Durability, Keyspace, Resolve
from tests.sim.workloads import (
    group_plans,
    knobs,
    mishaps,
    rack_plans,
    retry_plans,
    sickness_plans,
    single_fault_plans,
)
from tests.sim.workloads.cleanup_plans import with_counter_cleanup
from tests.sim.workloads.clock_plans import LIVENESS_US, split_of, with_wrong_clocks
from tests.sim.workloads.commit_plans import with_commits
from tests.sim.workloads.conditional_plans import with_conditional_calls
from tests.sim.workloads.feed_plans import with_consumers
from tests.sim.workloads.plan import ClientPlan, Fault, Operation, Plan
from tests.sim.workloads.region_plans import layout_of, with_regions
from tests.sim.workloads.typed_plans import with_typed_keys

CONDITIONAL_SEEDS = 10_000_000_000
"""The first seed whose plan consists mostly of conditional calls."""
CLEANUP_SEEDS = 20_000_000_000
"""The first seed whose plan deletes and cleans up counters instead."""
TYPED_SEEDS = 30_000_000_000
"""The first seed whose plan consists of Redis commands on typed keys."""
FEED_SEEDS = 40_000_000_000
"""The first seed whose plan has consumers of the change feed."""
REGION_SEEDS = 50_000_000_000
"""The first seed whose plan has regions."""
CLOCK_SEEDS = 60_000_000_000
"""The first seed whose liveness phase has wrong clocks."""
SICKNESS_SEEDS = 70_000_000_000
"""The first seed whose liveness phase has a sick node."""
GROUP_SEEDS = 80_000_000_000
"""The first seed whose cluster has groups that split and merge."""
RACK_SEEDS = 90_000_000_000
"""The first seed whose cluster has racks that change."""
SINGLE_FAULT_SEEDS = 100_000_000_000
"""The first seed whose plan has one fault at a time."""
RETRY_SEEDS = 110_000_000_000
"""The first seed whose single fault hits typed calls. All higher seeds are such."""
_SECOND_US = 1_000_000
_FIRST_US = 10_000
_SAFETY_S = (2, 2, 3, 3, 5, 5, 8, 10, 15, 30)
"""Lengths of the safety phase. Many short plans find more bugs per second than a few long ones."""
_MOST = 200
"""The default maximum of operations in the safety phase. A plan's cost grows with its operations,
and two short plans find more bugs than one that is twice as long.
"""
_OPERATIONS_MAX = 600
_LATE_RATE = 5
"""Operations per second in the liveness phase."""
_LONG_SHARE = 0.5
"""The minimum probability that a plan overrides each setting in `knobs.LONG`."""
_LARGEST = (1 << 20) - 16
"""The most padding that a value can have after its id and still be accepted by a node."""
_LARGES = (0.03, 0.03, 0.03, 0.3)
_PERIODIC_SHARE = 0.08
"""The fraction of keyspaces with periodic durability, in which power loss may lose writes."""
_DRAINS = 0.2
"""The fraction of plans that drain a node at the end."""
_QUORUMS = {
    (3, 2, 2): 56, (3, 1, 3): 7, (3, 3, 2): 5, (3, 1, 2): 6, (3, 2, 3): 6, (2, 1, 2): 6,
    (2, 2, 2): 4, (4, 2, 3): 5, (4, 3, 2): 5,
}  # fmt: skip
_MIXES: dict[str, dict[str, int]] = {
    "register": {"put": 2, "edit": 5, "put_over": 2, "get": 6, "delete": 1},
    "blind": {"put": 6, "get": 5},
    "tombstones": {"put": 4, "delete": 3, "erase": 2, "edit": 1, "get": 5},
    "mixed": {"put": 6, "put_over": 3, "edit": 1, "delete": 1, "get": 7},
    "rivals": {"put_over": 6, "get": 3, "edit": 1},
    "set": {"add": 5, "get": 2},
}

_RESOLVES = {"set": (Resolve.SIBLINGS,), "rivals": (Resolve.MAJORITY, Resolve.NEWEST)}
"""Workloads that need particular `resolve` modes: `rivals` checks that losing siblings reach the
conflict log. A set then draws any mode from a random stream of its own.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Space:
    """The workload of one keyspace."""

    keyspace: Keyspace
    mix: dict[str, int]
    keys: tuple[str, ...]
    hot: float
    """The fraction of operations that go to the first (hot) key."""
    ttl_share: float
    weight: int


@dataclass(frozen=True, slots=True, kw_only=True)
class _Setting:
    """The parameters that all operations of a plan share."""

    seed: int
    nodes: int
    clients: int
    begin_us: int
    end_us: int
    spaces: tuple[_Space, ...]
    instants: tuple[int, ...]
    """The times at which faults begin or end."""
    gathers: float
    """The fraction of operations that begin close to one of `instants`."""
    random_node_share: float
    """The fraction of operations that are sent to a random node first."""
    hurries: float
    """The fraction of operations with a short timeout."""
    explicit_w_share: float
    """The fraction of writes that request their own w, at least the keyspace's."""
    larges: float
    """The fraction of values whose size is drawn from a log-uniform distribution."""


def generate(
    seed: int,
    *,
    nodes: int | None = None,
    rate: int | None = None,
    is_usual: bool = False,
    is_unsafe: bool = False,
) -> Plan:
    """Return the plan for a seed.

    Args:
        seed: Determines every random choice.
        nodes: The number of nodes; random if None. A plan with regions ignores it.
        rate: Operations per second in the safety phase; random if None.
        is_usual: Keep all settings at their defaults.
        is_unsafe: Allow faults to damage every copy of a record.
    """
    if seed >= RETRY_SEEDS:
        return retry_plans.generate(seed, nodes)
    if seed >= SINGLE_FAULT_SEEDS:
        return single_fault_plans.generate(seed, nodes)
    chance = random.Random(f"{seed} plan")
    nodes_drawn = chance.choice((3, 4, 4, 5, 5, 5, 5, 6, 7))
    nodes = nodes or nodes_drawn
    safety_us = chance.choice(_SAFETY_S) * _SECOND_US
    liveness_us = chance.choice((0, 8, 12)) * _SECOND_US
    if seed >= GROUP_SEEDS:
        nodes = len(rack_plans.racks_of(seed)) if seed >= RACK_SEEDS else group_plans.nodes_of(seed)
        safety_us, liveness_us = min(safety_us, 8 * _SECOND_US), min(liveness_us, 8 * _SECOND_US)
    elif seed >= SICKNESS_SEEDS:
        nodes, liveness_us = sickness_plans.nodes_of(seed), 0
        safety_us = sickness_plans.SAFETY_US + sickness_plans.CALLS_US
    elif seed >= CLOCK_SEEDS:
        nodes, safety_us = split_of(seed).nodes, min(safety_us, 3 * _SECOND_US)
        liveness_us = LIVENESS_US
    elif seed >= REGION_SEEDS:  # Twice the replicas make every second of a plan more costly.
        nodes = sum(count for _, count, _ in layout_of(seed))
        safety_us, liveness_us = min(safety_us, 5 * _SECOND_US), min(liveness_us, 8 * _SECOND_US)
    limits, others = ({}, {}) if is_usual else _knobs(seed)
    faults = mishaps.draw(seed, nodes=nodes, safety_us=safety_us)
    clients = _clients(seed)
    setting = _setting(seed, chance, nodes, len(clients), faults, safety_us)
    core, is_cut = _core(seed, nodes)
    plan = Plan(
        seed=seed,
        nodes=nodes,
        keyspaces=tuple(space.keyspace for space in setting.spaces),
        limits=limits,
        knobs=others,
        clients=clients,
        operations=tuple(_operations(setting, chance, liveness_us, rate)),
        faults=faults,
        safety_us=safety_us,
        liveness_us=liveness_us,
        core=core,
        core_is_cut=is_cut,
        drains=random.Random(f"{seed} drains").random() < _DRAINS,
        is_unsafe=is_unsafe,
    )
    if seed >= RACK_SEEDS:
        return rack_plans.with_racks(plan)
    if seed >= GROUP_SEEDS:
        return group_plans.with_groups(plan)
    if seed >= SICKNESS_SEEDS:
        return sickness_plans.with_sick_node(plan)
    if seed >= CLOCK_SEEDS:
        return with_wrong_clocks(plan)
    if seed >= REGION_SEEDS:
        return with_regions(plan)
    if seed >= FEED_SEEDS:
        return with_consumers(plan)
    if seed >= TYPED_SEEDS:
        return with_commits(with_typed_keys(plan))
    if seed >= CLEANUP_SEEDS:
        return with_counter_cleanup(plan)
    return plan if seed < CONDITIONAL_SEEDS else with_conditional_calls(plan)


def seeds_from(first: int) -> Iterator[int]:
    """Yield the seeds from `first` on, with the seeds of the other kinds of plan in between.

    A conditional plan follows every second seed. Plans of counter cleanup, of typed keys, of the
    change feed, with regions, with wrong clocks, with a sick node, with groups, with racks, with
    single faults and of retried calls follow every eighth.
    """
    for number, seed in enumerate(itertools.count(first)):
        yield seed
        if number % 2 and seed < CONDITIONAL_SEEDS:
            yield CONDITIONAL_SEEDS + seed
        if number % 8 == 7 and seed < CONDITIONAL_SEEDS:
            yield CLEANUP_SEEDS + seed
            yield TYPED_SEEDS + seed
            yield FEED_SEEDS + seed
            yield REGION_SEEDS + seed
            yield CLOCK_SEEDS + seed
            yield SICKNESS_SEEDS + seed
            yield GROUP_SEEDS + seed
            yield RACK_SEEDS + seed
            yield SINGLE_FAULT_SEEDS + seed
            yield RETRY_SEEDS + seed


def _setting(
    seed: int,
    chance: random.Random,
    nodes: int,
    clients: int,
    faults: Sequence[Fault],
    safety_us: int,
) -> _Setting:
    return _Setting(
        seed=seed,
        nodes=nodes,
        clients=clients,
        begin_us=_FIRST_US,
        end_us=safety_us,
        spaces=_spaces(seed, nodes),
        instants=tuple(at for fault in faults for at in (fault.at_us, fault.at_us + fault.for_us)),
        gathers=chance.choice((0.0, 0.2, 0.6)),
        random_node_share=chance.choice((0.0, 0.3, 0.9)),
        hurries=chance.choice((0.0, 0.1, 0.5)),
        explicit_w_share=chance.choice((0.1, 0.1, 0.5)),
        larges=random.Random(f"{seed} larges").choice(_LARGES),
    )


def _operations(
    setting: _Setting, chance: random.Random, liveness_us: int, rate: int | None
) -> Iterator[Operation]:
    """Generate the client operations of the safety phase, and fewer for the liveness phase."""
    safety_us, drawn = setting.end_us, chance.choice((5, 20, 20, 20, 50))
    most = _MOST if rate is None else _OPERATIONS_MAX
    count = min(most, (rate or drawn) * safety_us // _SECOND_US)
    end_us = safety_us + liveness_us
    later = replace(setting, begin_us=safety_us, end_us=end_us, instants=(), hurries=0.0)
    late_count = _LATE_RATE * liveness_us // _SECOND_US
    yield from (_operation(setting, number) for number in range(count))
    yield from (_operation(later, number) for number in range(count, count + late_count))
    if rate is None:
        for more in (_listings, _increments, _touches, _batches):
            yield from more(setting)


def _called(key: str, number: int) -> str:
    """Return a key's name. Every third key is in a collection (tests/sim/world/keys.py)."""
    return f"room/{key}" if number % 3 == 1 else key


def _knobs(seed: int) -> tuple[dict[str, float], dict[str, float]]:
    """Choose the settings that differ from their defaults, each from its own random stream."""
    share = random.Random(f"{seed} knobs").choice((0.0, 0.1, 0.2, 0.4))
    limits = _some(seed, knobs.LIMITS, share)
    if limits.get("silence_ms", 1_000) < 3 * limits.get("heartbeat_ms", 200):
        limits.pop("silence_ms", None)
        limits.pop("heartbeat_ms", None)
    return limits, _some(seed, knobs.OTHERS, share)


def _some(seed: int, choices: dict[str, tuple[float, ...]], share: float) -> dict[str, float]:
    found = {}
    for name, values in choices.items():
        chance = random.Random(f"{seed} knob {name}")
        if chance.random() < max(share, _LONG_SHARE if name in knobs.LONG else 0.0):
            found[name] = chance.choice(values)
    return found


def _clients(seed: int) -> tuple[ClientPlan, ...]:
    chance = random.Random(f"{seed} clients")
    lags_ms = chance.choice(((0,), (0, 0, 2_000), (0, 300, 2_000, 20_000)))
    return tuple(ClientPlan(lag_ms=chance.choice(lags_ms)) for _ in range(chance.randint(2, 6)))


def _core(seed: int, nodes: int) -> tuple[tuple[int, ...], bool]:
    """Choose the nodes that are healthy in the liveness phase: at least a majority."""
    chance = random.Random(f"{seed} core")
    size = chance.randint(nodes // 2 + 1, max(nodes // 2 + 1, nodes - 1))
    core = sorted(chance.sample(range(1, nodes + 1), size))
    return tuple(core), chance.random() < 0.4


def _spaces(seed: int, nodes: int) -> tuple[_Space, ...]:
    if seed >= RACK_SEEDS:
        ns = rack_plans.replication_factors(seed)
        return tuple(_space(seed, number, (n,)) for number, n in enumerate(ns))
    chance = random.Random(f"{seed} keyspaces")
    count = chance.choice((1, 1, 1, 2, 3))
    return tuple(_space(seed, number, range(nodes + 1)) for number in range(count))


def _space(seed: int, number: int, ns: Container[int]) -> _Space:
    chance = random.Random(f"{seed} keyspace {number}")
    allowed = {sizes: weight for sizes, weight in _QUORUMS.items() if sizes[0] in ns}
    n, r, w = chance.choices(list(allowed), list(allowed.values()))[0]
    kind = chance.choice(list(_MIXES))
    resolve = chance.choice(_RESOLVES.get(kind, tuple(Resolve)))
    if kind == "set":
        resolve = random.Random(f"{seed} resolve {number}").choice(tuple(Resolve))
    count = chance.choice((1, 2, 4, 8, 16))
    ttl_share = 0.0 if kind == "set" else chance.choice((0.0, 0.0, 0.0, 0.3))
    ttl_s = None if kind == "set" else chance.choice((None,) * 9 + (3,))
    name = "default" if not number else f"space{number}"
    is_periodic = random.Random(f"{seed} durability {number}").random() < _PERIODIC_SHARE
    keyspace = Keyspace(
        name=name,
        n=n,
        r=r,
        w=w,
        sloppy=chance.random() < 0.5,
        resolve=resolve,
        ttl_s=ttl_s,
        durability=Durability.PERIODIC if is_periodic else Durability.FSYNC,
    )
    return _Space(
        keyspace=keyspace,
        mix=_MIXES[kind],
        keys=tuple(_called(f"{kind[0]}{key}", key) for key in range(count)),
        hot=chance.choice((0.0, 0.0, 0.7)),
        ttl_share=ttl_share,
        weight=chance.choice((1, 1, 4)),
    )


def _listings(setting: _Setting) -> Iterator[Operation]:
    """Generate the scans of the safety phase, from their own random stream."""
    chance = random.Random(f"{setting.seed} listings")
    for number in range(chance.choice((0, 1, 2, 4))):
        at_us = setting.begin_us + chance.randrange(setting.end_us - setting.begin_us)
        if setting.instants and chance.random() < setting.gathers:
            at_us = min(max(chance.choice(setting.instants), setting.begin_us), setting.end_us - 1)
        space = chance.choice(setting.spaces)
        yield Operation(
            id=f"l{number}",
            at_us=at_us,
            client=0,
            kind="list",
            keyspace=space.keyspace.name,
            key=chance.choice(space.keys),
            timeout_ms=20_000,
        )


def _increments(setting: _Setting) -> Iterator[Operation]:
    """Generate the increments of the safety phase, in a keyspace without a default TTL."""
    chance = random.Random(f"{setting.seed} increments")
    lasting = [space.keyspace.name for space in setting.spaces if space.keyspace.ttl_s is None]
    for number in range(chance.choice((0, 8, 24)) if lasting else 0):
        at_us = setting.begin_us + chance.randrange(setting.end_us - setting.begin_us)
        if setting.instants and chance.random() < max(0.3, setting.gathers):
            near = chance.choice(setting.instants) + int(chance.gauss(0, 1) * 30_000)
            at_us = min(max(near, setting.begin_us), setting.end_us - 1)
        yield Operation(
            id=f"c{number}",
            at_us=at_us,
            client=chance.randrange(setting.clients),
            kind="incr",
            keyspace=lasting[0],
            key="#0",
        )


def _touches(setting: _Setting) -> Iterator[Operation]:
    """Generate the touches of the safety phase. Sets are excluded, because they must not expire."""
    chance = random.Random(f"{setting.seed} touches")
    spaces = [space for space in setting.spaces if "add" not in space.mix]
    for number in range(chance.choice((0, 0, 10, 30)) if spaces else 0):
        at_us = setting.begin_us + chance.randrange(setting.end_us - setting.begin_us)
        if setting.instants and chance.random() < max(0.3, setting.gathers):
            near = chance.choice(setting.instants) + int(chance.gauss(0, 1) * 30_000)
            at_us = min(max(near, setting.begin_us), setting.end_us - 1)
        space = chance.choice(spaces)
        yield Operation(
            id=f"t{number}",
            at_us=at_us,
            client=chance.randrange(setting.clients),
            kind="touch",
            keyspace=space.keyspace.name,
            key=chance.choice(space.keys[:2]),
            ttl_ms=chance.choice((0, 300, 2_000, 60_000)),
            at=chance.choice((0, 0, chance.randint(1, setting.nodes))),
        )


def _batches(setting: _Setting) -> Iterator[Operation]:
    """Generate the multi-key puts and gets of the safety phase.

    Keys of one collection share their replicas and are written as one batch. Sets are only read.
    """
    chance = random.Random(f"{setting.seed} batches")
    for number in range(chance.choice((0, 0, 4, 12))):
        at_us = setting.begin_us + chance.randrange(setting.end_us - setting.begin_us)
        if setting.instants and chance.random() < max(0.3, setting.gathers):
            near = chance.choice(setting.instants) + int(chance.gauss(0, 1) * 30_000)
            at_us = min(max(near, setting.begin_us), setting.end_us - 1)
        space = chance.choice(setting.spaces)
        names = [*space.keys, *(_called(f"b{key}", 1) for key in range(4))]
        key, *beside = chance.sample(names, chance.randint(2, min(8, len(names))))
        yield Operation(
            id=f"b{number}",
            at_us=at_us,
            client=chance.randrange(setting.clients),
            kind="get_many" if "add" in space.mix else chance.choice(("put_many", "get_many")),
            keyspace=space.keyspace.name,
            key=key,
            beside=tuple(beside),
        )


def _operation(setting: _Setting, number: int) -> Operation:
    chance = random.Random(f"{setting.seed} operation {number}")
    at_us = setting.begin_us + chance.randrange(setting.end_us - setting.begin_us)
    if setting.instants and chance.random() < setting.gathers:
        near = chance.choice(setting.instants) + int(chance.gauss(0, 1) * 30_000)
        at_us = min(max(near, setting.begin_us), setting.end_us - 1)
    (space,) = chance.choices(setting.spaces, [each.weight for each in setting.spaces])
    (kind,) = chance.choices(list(space.mix), list(space.mix.values()))
    key = space.keys[0] if chance.random() < space.hot else chance.choice(space.keys)
    more: dict[str, Any] = {}
    if kind in ("put", "edit") and chance.random() < space.ttl_share:
        more["ttl_ms"] = chance.choice((100, 1_000, 5_000, 60_000))
    if kind in ("put", "edit") and chance.random() < setting.larges:
        more["size"] = int(_LARGEST ** chance.random())
    if chance.random() < setting.random_node_share:
        more["at"] = chance.randint(1, setting.nodes)
    if chance.random() < setting.hurries:
        more["timeout_ms"] = chance.choice((50, 300, 1_000))
    if kind == "get" and chance.random() < 0.1:
        more["r"] = chance.randint(1, space.keyspace.n)
    if kind == "get" and chance.random() < 0.1:
        more["explain"] = True
    client = chance.randrange(setting.clients)
    quorum = random.Random(f"{setting.seed} quorum {number}")
    if kind != "get" and quorum.random() < setting.explicit_w_share:
        more["w"] = quorum.choice(
            (space.keyspace.n, quorum.randint(space.keyspace.w, space.keyspace.n))
        )
    return Operation(
        id=f"o{number}",
        at_us=at_us,
        client=client,
        kind=kind,
        keyspace=space.keyspace.name,
        key=key,
        **more,
    )
