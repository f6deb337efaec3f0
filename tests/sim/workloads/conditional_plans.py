"""Generates the conditional operations of a plan, and extra faults for them.

A key keeps one role for the whole plan, and its name shows whether it also gets plain writes
(tests/sim/world/keys.py). The keys are few, so that callers compete for them.
tests/sim/workloads/conditional_workloads.py executes the operations.

A forwarded first attempt is never duplicated, because the protocol relies on TCP for that. On keys
that also get plain writes, reads are checked only for written values, and for being current until
the first fault.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from tests.sim.workloads import mishaps
from tests.sim.workloads.plan import Fault, Operation, Plan

_SECOND_US = 1_000_000
_ENABLED_US = 300_000
"""The time that most plans give the first call to enable conditional writes, before any fault."""
_COUNTS = (40, 80, 120)
_PLAIN = 15
"""The number of operations on other keys that a conditional plan keeps."""
_ROLES: dict[str, dict[str, int]] = {
    "name": {"reserve": 6, "latest": 3, "release": 3, "get": 1},
    "register": {
        "reserve": 2, "replace_version": 4, "replace_value": 3, "replace_any": 1,
        "delete_version": 2, "delete_value": 1, "latest": 4, "get": 1,
    },
    "sequence": {"next": 12, "latest": 2, "release": 1},
    "lock": {"lock": 4, "latest": 1},
    "mixed": {
        "put": 3, "delete": 1, "reserve": 1, "replace_version": 2, "replace_value": 1,
        "delete_version": 1, "latest": 4, "get": 1,
    },
}  # fmt: skip
"""The weights of the kinds of operation for each role of a key."""
_WITH_TTL = frozenset(("reserve", "replace_version", "replace_value", "replace_any"))
_BUSY_SHARE = 0.15
"""The fraction of plans with a lock that is written without pause."""
_LIVENESS_SHARE = 0.5
"""The probability that a plan keeps its liveness phase."""
_LATE_EVERY_US = 500_000


class _Key(NamedTuple):
    keyspace: str
    name: str
    role: str
    exclusive_share: float
    ttl_share: float


def with_conditional_calls(plan: Plan) -> Plan:
    """Turn an ordinary plan into one that consists mostly of conditional operations."""
    chance = random.Random(f"{plan.seed} conditional")
    faults = (*plan.faults, *mishaps.draw_for_paxos(plan))
    if chance.random() < 0.9:
        faults = tuple(replace(each, at_us=max(each.at_us, _ENABLED_US)) for each in faults)
    keys = [_key(plan, number) for number in range(chance.choice((1, 2, 3, 5)))]
    operations = [
        *(item for item in plan.operations[:_PLAIN] if item.at_us < plan.safety_us),
        *_operations(plan, keys, faults, chance),
    ]
    limits, knobs = dict(plan.limits), dict(plan.knobs)
    if plan.limits or plan.knobs:
        # Reap soon, so that keys are written again after their tombstones have gone.
        limits["max_skew_ms"] = chance.choice((1_000, 1_000, 1_000, 10_000, 60_000))
        limits["exchange_interval_ms"] = chance.choice((500, 500, 2_000))
        if chance.random() < 0.3:
            knobs["core RECEIPTS_MAX"] = chance.choice((1, 2, 8))
        if chance.random() < 0.2:
            knobs["core BATCH_MAX"] = chance.choice((1, 3))
    liveness_us = plan.liveness_us if chance.random() < _LIVENESS_SHARE else 0
    operations += _late_operations(plan, keys, liveness_us)
    return replace(
        plan,
        limits=limits,
        knobs=knobs,
        operations=tuple(operations),
        faults=faults,
        liveness_us=liveness_us,
    )


def _key(plan: Plan, number: int) -> _Key:
    chance = random.Random(f"{plan.seed} conditional key {number}")
    role = chance.choice((*_ROLES, "register"))
    name = f"{'~' if role == 'mixed' else '?'}{role}{number}"
    return _Key(
        keyspace=chance.choice(plan.keyspaces).name,
        name=f"room/{name}" if chance.random() < 0.4 else name,
        role=role,
        exclusive_share=0.0 if role == "mixed" else chance.choice((0.0, 0.5, 1.0, 1.0)),
        ttl_share=0.0 if role == "mixed" else chance.choice((0.0, 0.0, 0.4)),
    )


def _operations(
    plan: Plan, keys: list[_Key], faults: tuple[Fault, ...], chance: random.Random
) -> Iterator[Operation]:
    instants = [at for fault in faults for at in (fault.at_us, fault.at_us + fault.for_us)]
    gathers, elsewhere = chance.choice((0.2, 0.6)), chance.choice((0.0, 0.3, 0.9))
    hurries = chance.choice((0.0, 0.1, 0.5))
    first = Operation(
        id="p", at_us=50_000, client=0, kind="latest", keyspace=keys[0].keyspace, key=keys[0].name
    )
    yield first
    if chance.random() < _BUSY_SHARE:
        at_us = chance.choice([*instants, _ENABLED_US]) % plan.safety_us
        yield replace(first, id="busy", at_us=at_us, kind="busy_lock", key="?busy", ttl_ms=1_000)
    for number in range(chance.choice(_COUNTS)):
        own = random.Random(f"{plan.seed} conditional operation {number}")
        at_us = own.randrange(first.at_us, plan.safety_us)
        if instants and own.random() < gathers:
            near = own.choice(instants) + int(own.gauss(0, 1) * own.choice((5_000, 100_000)))
            at_us = near if first.at_us < near < plan.safety_us else at_us
        key = own.choice(keys)
        (kind,) = own.choices(list(_ROLES[key.role]), list(_ROLES[key.role].values()))
        has_ttl = kind == "lock" or (kind in _WITH_TTL and own.random() < key.ttl_share)
        yield Operation(
            id=f"p{number}",
            at_us=at_us,
            client=own.randrange(len(plan.clients)),
            kind=kind,
            keyspace=key.keyspace,
            key=key.name,
            ttl_ms=own.choice((100, 300, 1_000, 5_000)) if has_ttl else 0,
            at=own.randint(1, plan.nodes) if own.random() < elsewhere else 0,
            timeout_ms=own.choice((50, 300, 1_000)) if own.random() < hurries else 5_000,
            is_exclusive=own.random() < key.exclusive_share,
        )


def _late_operations(plan: Plan, keys: list[_Key], liveness_us: int) -> Iterator[Operation]:
    """Generate the calls of the second half of the liveness phase."""
    chance = random.Random(f"{plan.seed} late conditional operations")
    for number, after_us in enumerate(range(liveness_us // 2, liveness_us, _LATE_EVERY_US)):
        key = chance.choice(keys)
        writes = ("next",) if key.role == "sequence" else ("reserve", "release")
        yield Operation(
            id=f"q{number}",
            at_us=plan.safety_us + after_us,
            client=chance.randrange(len(plan.clients)),
            kind=chance.choice(("latest", *writes)),
            keyspace=key.keyspace,
            key=key.name,
            is_exclusive=chance.random() < key.exclusive_share,
        )
