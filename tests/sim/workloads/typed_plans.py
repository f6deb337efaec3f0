"""Generates plans of Redis commands on hashes, sets, sorted sets, HyperLogLogs and lists.

As in tests/sim/workloads/cleanup_plans.py, commands come in bursts, and the times are shortened so
that the next burst meets keys at every stage of their cleanup.
tests/sim/workloads/typed_workloads.py sends them.

Faults of the clients' sockets, backups, pub/sub and Lua scripts are not simulated.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from itertools import accumulate

from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from tests.sim.checks.typed_checks import COUNTING_FIELD, FLOAT_FIELD, FLOAT_UNIT, REMOVALS
from tests.sim.checks.typed_queues import MOVED
from tests.sim.workloads import cleanup_plans, knobs, mishaps
from tests.sim.workloads.plan import Fault, Operation, Plan
from tests.sim.workloads.typed_workloads import whole_read

SHORT_LIMITS = cleanup_plans.SHORT_LIMITS | {
    "timeout_ms": 1_000, "cleanup_grace_ms": 2_500, "pop_in_doubt_ms": 5_000,
}  # fmt: skip
SHORT_KNOBS = cleanup_plans.SHORT_KNOBS | {"core PASS_US": 10_000_000}
"""With these settings, a deleted key is gone after ten seconds, and the scrub runs as often."""

_SECOND_US = 1_000_000
_FIRST_US = 300_000
_BURST_US = 2 * _SECOND_US
_PAUSES_S = (3, 5, 6, 7, 8, 10, 12)
_TTLS_MS = (100, 300, 1_000, 3_000, 9_000)
_UNUSED_LIMITS = (
    "operations_running", "operations_waiting", "scrub_bytes_per_s", "conflict_log_bytes",
    "heartbeat_ms", "silence_ms",
)  # fmt: skip
"""These settings keep their defaults. Other values would block the cleanup, or only cost time."""
_KEYS = 5
_MEMBERS = ("a", "b", "c")
_TYPES = ("set", "hash", "hash", "zset", "zset", "hll", "list", "list")
_WHOLE_KEY: tuple[dict[str, int], ...] = (
    {},
    {"delete": 2},
    {"delete": 4},
    {"expire": 2},
    {"delete": 1, "expire": 2, "persist": 1},
    {"delete": 2, "put": 2},
    {"delete": 2, "put": 1, "incr": 1, "expire": 1},
)
"""The weights of the commands on a whole key, next to six adds and two removals."""


def with_typed_keys(plan: Plan) -> Plan:
    """Turn an ordinary plan into one of Redis commands on typed keys."""
    chance = random.Random(f"{plan.seed} typed keys")
    pauses_us = [_SECOND_US * chance.choice(_PAUSES_S) for _ in range(chance.choice((1, 2, 3)))]
    bursts_us = [*accumulate(pauses_us, initial=_FIRST_US)]
    keyspace = replace(plan.keyspaces[0], ttl_s=None, sloppy=chance.random() < 0.7)
    keyspace = replace(keyspace, isolate_commands=plan.seed % 3 > 0)
    if chance.random() < 0.6:
        keyspace = replace(keyspace, n=3, r=2, w=2)
    limits = {name: value for name, value in plan.limits.items() if name not in _UNUSED_LIMITS}
    plan = replace(
        plan,
        keyspaces=(keyspace,),
        limits={"settle_after_ms": 2_000} | limits | SHORT_LIMITS,
        knobs={name: value for name, value in plan.knobs.items() if name != "world rivals"}
        | SHORT_KNOBS
        | {knobs.REDIS: 1},
        safety_us=bursts_us[-1] + 2 * _BURST_US,
        liveness_us=0,
        drains=False,
    )
    keys = [_Key(plan, number).operations(bursts_us) for number in range(_KEYS)]
    keys.append(chance.choice((_queue, _queue, _transactions))(plan, bursts_us))
    plan = replace(plan, operations=tuple(item for items in keys for item in items))
    faults = mishaps.draw_for_cleanup(plan, bursts_us, _BURST_US)
    return replace(plan, faults=(*faults, *_splits(plan, chance, bursts_us)))


def _splits(plan: Plan, chance: random.Random, bursts_us: list[int]) -> Iterator[Fault]:
    """Generate network partitions that begin early enough for both sides to serve a burst."""
    for number, start_us in enumerate(bursts_us):
        order = chance.sample(range(1, plan.nodes + 1), plan.nodes)
        at_us = max(0, start_us - chance.randrange(2 * _SECOND_US))
        args = {"groups": [sorted(order[:2]), sorted(order[2:])]}
        for_us = chance.choice((3, 4, 6, 12)) * _SECOND_US
        if chance.random() < 0.4:
            yield Fault(id=f"s{number}", at_us=at_us, kind="split", args=args, for_us=for_us)


def _operation(plan: Plan, chance: random.Random, name: str, at_us: int, *lines: str) -> Operation:
    return Operation(
        id=name,
        at_us=at_us,
        client=0,
        kind="redis",
        keyspace=DEFAULT_KEYSPACE,
        key=lines[0].split()[1],
        at=chance.randint(1, plan.nodes),
        commands=lines,
    )


def _queue(plan: Plan, bursts_us: list[int]) -> Iterator[Operation]:
    """Generate the producers and the consumers of a job queue."""
    chance = random.Random(f"{plan.seed} queue")
    takes = ["LPOP &q", "RPOP &q", "BLPOP &q 1"]
    takes += [f"LMOVE &q &q{MOVED} LEFT RIGHT"] * 3 + [f"LPOP &q{MOVED}"] * 2
    for number in range(10 * len(bursts_us)):
        at_us, job = chance.choice(bursts_us) + chance.randrange(_BURST_US), f"j{number}"
        if chance.random() < 0.6:
            lines = (f"SADD &jobs {job}", f"RPUSH &q {job}")[chance.randrange(2) :]
            yield _operation(plan, chance, job, at_us, *lines)
        for rival in range(chance.choice((0, 1, 1, 2))):
            after_us = at_us + chance.randrange(30_000)
            yield _operation(plan, chance, f"{job}.{rival}", after_us, chance.choice(takes))


def _transactions(plan: Plan, bursts_us: list[int]) -> Iterator[Operation]:
    """Generate groups of watched transactions that race for two keys, and share a third."""
    chance = random.Random(f"{plan.seed} transactions")
    for number in range(3 * len(bursts_us)):
        at_us = chance.choice(bursts_us) + chance.randrange(_BURST_US)
        for rival in range(chance.randint(1, 3)):
            name, after_us = f"w{number}.{rival}", at_us + chance.randrange(20_000)
            item = _operation(plan, chance, name, after_us, f"WATCH &w{chance.randrange(2)}")
            yield replace(item, kind="redis_watch", beside=("&shared",))


class _Key:
    """Generates the commands on one key."""

    def __init__(self, plan: Plan, number: int) -> None:
        self._plan, self._number, self._key = plan, number, f"&{number}"
        self._chance = chance = random.Random(f"{plan.seed} typed key {number}")
        self._types = chance.choices(_TYPES, k=chance.choice((1, 1, 1, 2)))
        self._mix = {"add": 6, "remove": 2, "read": 3} | chance.choice(_WHOLE_KEY)
        self._writes = self._increments = 0

    def operations(self, bursts_us: list[int]) -> Iterator[Operation]:
        """Generate the key's operations."""
        chance, plan, mix = self._chance, self._plan, self._mix
        schedule = [(chance.randrange(plan.safety_us), "read") for _ in range(5)]
        for start_us in bursts_us:
            at_us = start_us
            for kind in chance.choices(list(mix), list(mix.values()), k=chance.randint(2, 7)):
                is_race = chance.random() < 0.3
                at_us = at_us if is_race else start_us + chance.randrange(_BURST_US)
                schedule.append((at_us + chance.randrange(10_000), kind))
            if endings := [kind for kind in ("delete", "expire") if kind in mix]:
                schedule += [(start_us + _BURST_US, chance.choice(endings))] * chance.randint(0, 1)
        for index, (at_us, kind) in enumerate(schedule):
            line = self._command(kind, chance.choice(self._types))
            yield _operation(plan, chance, f"r{self._number}.{index}", at_us, line)
            if kind == "expire":
                yield from self._around_expiry(index, at_us + 1_000 * int(line.split()[2]))

    def _around_expiry(self, index: int, ends_us: int) -> Iterator[Operation]:
        """Sometimes generate a write with a TTL just before an expiry, and another just after."""
        name = f"r{self._number}.{index}"
        chance = random.Random(f"{self._plan.seed} renewal {name}")
        if chance.random() < 0.5 or ends_us > self._plan.safety_us:
            return
        usual, self._chance = self._chance, chance
        label, ttl = chance.choice(self._types), f" TTL {_TTLS_MS[-1]}"
        options = ttl, chance.choice(("", ttl, f" KEEP_TTL {_TTLS_MS[-2]}"))
        for side, option, member in zip((-1, 1), options, chance.sample(_MEMBERS, 2), strict=True):
            self._writes += 1
            at_us, line = ends_us + side * chance.randrange(3_000), self._add(label, [member])
            yield _operation(self._plan, chance, f"{name}{side:+}", at_us, line + option)
        self._chance = usual

    def _command(self, kind: str, label: str) -> str:
        chance, key = self._chance, self._key
        self._writes += 1
        if kind == "read":
            is_string = "put" in self._mix and chance.random() < 0.3
            return f"GET {key}" if is_string else whole_read(label, key)
        if kind == "add":
            return self._add(label, chance.sample(_MEMBERS, chance.choice((1, 1, 2))))
        if kind == "remove":
            return self._removal(label, chance.sample(_MEMBERS, chance.randint(1, 3)))
        return {
            "delete": f"DEL {key}",
            "expire": f"PEXPIRE {key} {chance.choice(_TTLS_MS)}",
            "persist": f"PERSIST {key}",
            "put": f"SET {key} {self._writes}",
            "incr": f"INCR {key}",
        }[kind]

    def _add(self, label: str, members: list[str]) -> str:
        key, value = self._key, self._writes
        if label == "hash" and self._chance.random() < 0.5:
            self._increments += 1
            if self._writes % 2:
                return (
                    f"HINCRBYFLOAT {key} {FLOAT_FIELD} {FLOAT_UNIT * 4 ** (self._increments - 1)}"
                )
            return f"HINCRBY {key} {COUNTING_FIELD} {4 ** (self._increments - 1)}"
        return {
            "set": f"SADD {key} {' '.join(members)}",
            "hash": f"HSET {key} {' '.join(f'{member} {value}' for member in members)}",
            "zset": f"ZADD {key} {' '.join(f'{value} {member}' for member in members)}",
            "hll": f"PFADD {key} e{value}",
            "list": f"{self._chance.choice('LR')}PUSH {key} i{value}",
        }[label]

    def _removal(self, label: str, members: list[str]) -> str:
        if label == "hash" and self._chance.random() < 0.4:
            members += COUNTING_FIELD, FLOAT_FIELD
        if label == "list":
            return f"{self._chance.choice('LR')}POP {self._key}"
        name = REMOVALS.get(label)
        return f"{name} {self._key} {' '.join(members)}" if name else whole_read(label, self._key)
