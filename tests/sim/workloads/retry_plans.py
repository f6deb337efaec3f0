"""Generates plans in which one fault hits a node that has typed calls in flight.

Most calls prefer that node, and most begin within milliseconds of the fault, so that it meets them
at every step. The callers then go on changing and reading their keys, until after the fault's end.
tests/sim/workloads/call_workloads.py makes the calls.

The plans leave out regions, changes of members, HyperLogLogs, `resolve()`, `r=`, `ttl=`, and the
calls that can stay uncertain.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import count, islice

from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.topology import Keyspace
from tests.sim.workloads import knobs
from tests.sim.workloads.call_workloads import KIND
from tests.sim.workloads.plan import Fault, Operation, Plan
from tests.sim.world.sickness import SICKNESSES

FAULTS = (
    "kill", "crash", "stop", "pause", "split", "late requests", "late replies", "lost replies",
    "pause", "kill", "late requests", "lost replies", "split", "pause",
    *(name for name in SICKNESSES if name not in ("dead", "frozen")),
)  # fmt: skip
"""Consecutive seeds take these in turn. Their number is odd, as a long run takes every eighth."""
CLIENTS = 3
LEAD_US = 400_000
"""The time before a fault in which the callers open their streams and fill their keys."""
_FIRST_US = 300_000
ONSET_US = _FIRST_US + LEAD_US
_LENGTHS_US = (50_000, 300_000, 700_000, 1_300_000, 2_200_000, 2_200_000, 5_500_000)
_IN_FLIGHT_US = 25_000
_LIMITS = {"timeout_ms": 3_000, "pop_in_doubt_ms": 10_000}
"""A run waits for the claims of pops to become due, which by default would be most of its cost."""
_OWNED = {
    "hash": {"put": 5, "discard": 2, "take": 2, "clear": 2, "incr": 3, "setdefault": 1},
    "set": {"add": 4, "discard": 2, "take": 2, "clear": 2, "expire": 1, "persist": 1},
    "zset": {"put": 4, "discard": 3, "clear": 2, "incr": 2, "setdefault": 1},
}
_ADDS = {"hash": "put", "set": "add", "zset": "put"}
_QUEUES = {
    "list": ("append j{0}", ("popleft", "popleft", "pop", "await")),
    "list.moved": ("append j{0}", ("move", "await_move")),
    "set": ("add j{0}", ("pop",)),
    "zset": ("put j{0} {0}", ("pop_min", "await_min")),
}
"""For each queue, the call that adds a job, and those that take one."""
_OWN_MEMBERS = {"incr": "n", "setdefault": "d"}
"""These calls have members of their own, because mixing them with plain writes is an exception."""


def generate(seed: int, nodes: int | None) -> Plan:
    """Return the plan for a seed. The number of nodes is random if `nodes` is None."""
    chance = random.Random(f"{seed} retries")
    nodes = nodes or chance.choice((3, 3, 3, 4, 5))
    node, for_us = chance.randint(1, nodes), chance.choice(_LENGTHS_US)
    calls = calls_around(seed, nodes, node, ONSET_US, for_us)
    return with_fault(seed, nodes, FAULTS[seed % len(FAULTS)], node, for_us, calls)


def with_fault(
    seed: int, nodes: int, fault: str, node: int, for_us: int, calls: list[Operation]
) -> Plan:
    """Return the plan in which one of `FAULTS` hits a node at `ONSET_US`."""
    kind, args = _fault(fault, node, nodes)
    args |= {"node": node, "lead_us": LEAD_US}
    return Plan(
        seed=seed,
        nodes=nodes,
        keyspaces=(Keyspace(name=DEFAULT_KEYSPACE),),
        limits=dict(_LIMITS),
        knobs={knobs.REDIS: 1},
        clients=(),
        operations=tuple(calls),
        faults=(Fault(id="f0", at_us=_FIRST_US, kind=kind, args=args, for_us=for_us),),
        safety_us=ONSET_US + for_us,
        liveness_us=0,
        has_single_faults=True,
    )


def _fault(name: str, node: int, nodes: int) -> tuple[str, dict[str, object]]:
    if name in SICKNESSES:
        return "sick", {"sickness": name}
    if name == "split":
        return name, {"groups": [[node], [each for each in range(1, nodes + 1) if each != node]]}
    if name.startswith(("late", "lost")):
        return "client_hold", {"way": name.split()[1], "resets": name.startswith("lost")}
    return name, {"nodes": [node]}


def calls_around(seed: int, nodes: int, node: int, onset_us: int, for_us: int) -> list[Operation]:
    """Return the calls around a node's fault. The first begin `LEAD_US` before it."""
    calls = _Calls(seed, nodes, node, onset_us, for_us)
    roles = (
        calls.owned,
        calls.carts,
        calls.counter,
        calls.queues,
        calls.rivals,
        calls.till,
        calls.log,
    )
    return [each for role in roles for each in role()]


class _Calls:
    """Generates the operations for each role of a key."""

    def __init__(self, seed: int, nodes: int, node: int, onset_us: int, for_us: int) -> None:
        self._chance = random.Random(f"{seed} calls")
        self._nodes, self._node, self._onset_us, self._for_us = nodes, node, onset_us, for_us
        self._ids, self._values = count(), count(1)

    def owned(self) -> Iterator[Operation]:
        chance = self._chance
        for number, label in enumerate(("hash", "hash", "set", "zset")):
            key, client = f"&owned.{label}.{number}", chance.randrange(CLIENTS)
            fill = [self._change(label, _ADDS[label]) for _ in range(2)]
            yield self._series(key, self._before(), fill, client)
            for at_us, changes in ((self._in_flight(), 2), (self._during(), 1), (self._after(), 1)):
                lines, mix = [], _OWNED[label]
                for name in chance.choices([*mix], [*mix.values()], k=changes):
                    lines += self._with_opposite(label, name)
                lines = ["read"] * (at_us > self._onset_us) + lines
                yield self._series(key, at_us, lines + ["expires"] * (label == "set"), client)

    def carts(self) -> Iterator[Operation]:
        """Yield a clear and an add, after which nothing could hide a late attempt of the clear."""
        for number, label in enumerate(_OWNED):
            key, client = f"&owned.{label}.cart{number}", self._chance.randrange(CLIENTS)
            first, second = (self._change(label, _ADDS[label], member) for member in "ab")
            yield self._series(key, self._before(), [first], client)
            at_us = (self._in_flight() + self._onset_us * number) // (number + 1)
            yield self._series(key, at_us, ["clear", second], client, self._node)

    def counter(self) -> Iterator[Operation]:
        times = [self._before(), *(self._in_flight() for _ in range(5))]
        for place, at_us in enumerate([*times, self._during(), self._during(), self._after()]):
            yield self._series("&counter.hash", at_us, [f"incr n {4**place}"])

    def queues(self) -> Iterator[Operation]:
        chance = self._chance
        for name, (push, pops) in _QUEUES.items():
            key, jobs = f"&queue.{name}", 6 if name == "list" else chance.choice((0, 3, 6))
            if jobs:
                yield self._series(key, self._onset_us - LEAD_US, self._pushes(push, jobs))
            for at_us in (self._in_flight(), self._during()):
                yield self._series(key, at_us, self._pushes(push, 1))
            for at_us in (*(self._in_flight() for _ in range(3)), self._during(), self._after()):
                yield self._series(key, at_us, chance.choices(pops, k=chance.randint(1, 2)))

    def till(self) -> Iterator[Operation]:
        """Yield pops of a field that changes between their read and their removal."""
        amounts = (f"incr n {4**place}" for place in count())
        key = self._chance.choice(("&till.hash", "&till.zset"))
        yield self._series(key, self._before(), [next(amounts)])
        yield self._series(key, self._onset_us - 2 * _IN_FLIGHT_US, [*islice(amounts, 8)])
        for at_us in (self._in_flight(), self._in_flight(), self._during()):
            yield self._series(key, at_us, ["take n"])

    def log(self) -> Iterator[Operation]:
        chance = self._chance
        for at_us in (self._before(), *(self._in_flight() for _ in range(4)), self._after()):
            lines = [
                " ".join([end, *self._pushes("j{0}", chance.randint(1, 3))])
                for end in chance.choices(("extend", "extendleft"), k=2)
            ]
            yield self._series("&log.list", at_us, lines)

    def rivals(self) -> Iterator[Operation]:
        others = [each for each in range(1, self._nodes + 1) if each != self._node]
        for number, label in enumerate(self._chance.sample([*_OWNED], 2)):
            key, at_us = f"&rival.{label}.{number}", self._in_flight()
            add = "add {}" if label == "set" else "put {} 1"
            yield self._series(key, self._before(), [add.format("b")], 0)
            yield self._series(key, at_us, [add.format("a")], 0, self._node)
            elsewhere = self._chance.choice(others)
            yield self._series(key, at_us + _IN_FLIGHT_US, ["evict a"], 1, elsewhere)

    def _with_opposite(self, label: str, name: str) -> list[str]:
        """Return a change, perhaps the one that undoes it, and a read."""
        lines, add = [self._change(label, name)], _ADDS[label]
        if self._chance.random() < 0.5:
            member = [*lines[0].split(), ""][1]
            if name in ("expire", "persist"):
                lines.append("persist" if name == "expire" else "expire")
            elif name in ("discard", "take", "clear"):
                lines.append(self._change(label, add, member))
            else:
                lines.append(f"discard {member}")
        return [*lines, "read"]

    def _change(self, label: str, name: str, member: str = "") -> str:
        if name in ("clear", "expire", "persist"):
            return name
        member = member or _OWN_MEMBERS.get(name) or self._chance.choice("ab")
        has_value = name in ("put", *_OWN_MEMBERS)
        return f"{name} {member} {next(self._values)}" if has_value else f"{name} {member}"

    def _pushes(self, push: str, jobs: int) -> list[str]:
        return [push.format(next(self._values)) for _ in range(jobs)]

    def _before(self) -> int:
        return self._onset_us - LEAD_US + self._chance.randrange(LEAD_US // 2)

    def _in_flight(self) -> int:
        return self._onset_us - self._chance.randrange(-_IN_FLIGHT_US // 8, _IN_FLIGHT_US)

    def _during(self) -> int:
        return self._onset_us + self._chance.randrange(self._for_us)

    def _after(self) -> int:
        return self._onset_us + self._for_us + int(600_000 * self._chance.random() ** 2)

    def _series(
        self, key: str, at_us: int, lines: list[str], client: int | None = None, node: int = 0
    ) -> Operation:
        chance = self._chance
        return Operation(
            id=f"c{next(self._ids)}",
            at_us=at_us,
            client=chance.randrange(CLIENTS) if client is None else client,
            kind=KIND,
            keyspace=DEFAULT_KEYSPACE,
            key=key,
            at=node or chance.choice((*[self._node] * 4, chance.randint(0, self._nodes))),
            commands=tuple(lines),
        )
