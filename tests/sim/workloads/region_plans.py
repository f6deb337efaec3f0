"""Generates plans whose cluster spans several regions.

The operations and faults are those of the other kinds of plan. This module adds the levels, slow
links, cuts between regions, sessions that move, and changes of levels and regions.

On a key with `local` calls, the checker accepts stale touches, watched transactions and counters
under cleanup even within a region.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace

from kvnode.core.ring.types import Consistency, Keyspace, Resolve
from tests.sim.workloads.cleanup_plans import with_counter_cleanup
from tests.sim.workloads.conditional_plans import with_conditional_calls
from tests.sim.workloads.feed_plans import with_consumers
from tests.sim.workloads.plan import Fault, Layout, Operation, Plan
from tests.sim.workloads.typed_plans import with_typed_keys

CYCLE = 11
"""This many consecutive seeds include every kind of plan."""
_SPECIAL = {
    1: with_conditional_calls, 3: with_consumers, 5: with_typed_keys, 7: with_counter_cleanup,
    9: with_consumers,
}  # fmt: skip
_LAYOUTS: tuple[Layout, ...] = (
    (("eu", 3, 3), ("us", 3, 3)),
    (("eu", 4, 3), ("us", 3, 3)),
    (("eu", 4, 3), ("us", 2, 2)),
    (("eu", 3, 2), ("us", 3, 2)),
    (("eu", 2, 2), ("us", 2, 2), ("ap", 2, 2)),
    (("eu", 3, 3),),
    (("eu", 3, 3), ("us", 3, 3), ("ap", 1, 1)),
)
_LEVELS = ("local", "local", "global", "each")
_CHANGES = ("level", "level", "add_region", "remove_region", "lose_region", "replace", "lose")
_SECOND_US = 1_000_000


def layout_of(seed: int) -> Layout:
    """Return a seed's regions. Only plain plans keep their calls out of a one-replica region."""
    layouts = _LAYOUTS[:-1] if seed % CYCLE in _SPECIAL else _LAYOUTS
    return random.Random(f"{seed} regions").choice(layouts)


def with_regions(plan: Plan) -> Plan:
    """Turn an ordinary plan with the right number of nodes into one of any kind, with regions."""
    if (special := _SPECIAL.get(plan.seed % CYCLE)) is not None:
        plan = special(plan)
    return in_regions(plan, layout_of(plan.seed))


def in_regions(plan: Plan, layout: Layout) -> Plan:
    """Spread the nodes and the clients of a plan over regions."""
    chance = random.Random(f"{plan.seed} with regions")
    homes = [name for name, _, replicas in layout if replicas > 1]
    keyspaces = {each.name: _keyspace(each, layout, chance) for each in plan.keyspaces}
    share = chance.choice((0.0, 0.2, 0.8))
    kept = [each for each in plan.faults if each.args.get("what") != "alter"]
    if chance.random() < 0.6:  # The first region must serve on its own.
        plan = replace(plan, core=tuple(range(1, layout[0][1] + 1)))
    if plan.limits and chance.random() < 0.5:
        plan = replace(plan, limits=plan.limits | {"remote_silence_ms": 2_000})
    return replace(
        plan,
        regions=layout,
        distance_us=chance.choice((0, 10_000, 40_000, 40_000, 150_000)),
        keyspaces=tuple(keyspaces.values()),
        clients=tuple(replace(each, region=chance.choice(homes)) for each in plan.clients),
        operations=tuple(
            _operation(each, keyspaces[each.keyspace], share, chance) for each in plan.operations
        ),
        faults=(*kept, *_faults(plan, homes, chance)),
        drains=False,
    )


def _keyspace(keyspace: Keyspace, layout: Layout, chance: random.Random) -> Keyspace:
    n, level = sum(replicas for _, _, replicas in layout), Consistency(chance.choice(_LEVELS))
    if keyspace.resolve is Resolve.MAJORITY and level is Consistency.LOCAL:
        keyspace = replace(keyspace, resolve=Resolve.NEWEST)
    home = chance.choice(("", chance.choice(layout)[0]))
    return replace(keyspace, n=n, r=n // 2 + 1, w=n // 2 + 1, consistency=level, home=home)


def _operation(
    item: Operation, keyspace: Keyspace, share: float, chance: random.Random
) -> Operation:
    levels = _LEVELS[2:] if keyspace.resolve is Resolve.MAJORITY else _LEVELS
    level = chance.choice(levels) if chance.random() < share else ""
    return replace(item, r=0, w=0, consistency=level)


def _faults(plan: Plan, homes: list[str], chance: random.Random) -> Iterator[Fault]:
    drawn = []
    for _ in range(chance.choice((0, 1, 2, 3))):
        ways = chance.choice(("both", "both", "in", "out"))
        drawn.append(("region_cut", {"region": chance.choice(homes), "ways": ways}))
    for _ in range(chance.choice((0, 2, 6))):
        client, region = chance.randrange(len(plan.clients)), chance.choice((*homes, "new"))
        drawn.append(("session_move", {"client": client, "region": region}))
    if chance.random() < 0.3:
        drawn.append(("wipe", {"node": chance.randint(1, plan.nodes)}))
    changes = chance.choices(_CHANGES, k=chance.choice((0, 0, 1, 2)))
    for what in changes if len(homes) > 1 else ("add_region", *changes):
        args = {"what": what, "node": chance.randint(1, plan.nodes), "is_replaced": True}
        drawn.append(("move", args | {"level": chance.choice(_LEVELS)}))
    for number, (kind, args) in enumerate(drawn):
        at_us = chance.randrange(plan.safety_us // 2 if kind == "move" else plan.safety_us)
        for_us = int(chance.choice((0.3, 2, 8)) * _SECOND_US)
        yield Fault(id=f"r{number}", at_us=at_us, kind=kind, args=args, for_us=for_us)
