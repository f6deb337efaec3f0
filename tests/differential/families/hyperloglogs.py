"""The commands on HyperLogLogs."""

from __future__ import annotations

from random import Random

from kvnode.redis.values.hyperloglog import from_string
from tests.differential.families import strings
from tests.differential.family import Case, Difference, Effect, Family
from tests.differential.wire import Command


def _elements(rng: Random) -> Command:
    """Draw elements of many lengths, and sometimes enough of them for the dense encoding."""
    count = rng.choice((1, 3, 20, 20, 300, 3_000))
    return tuple(rng.randbytes(rng.randrange(30)) for _ in range(count))


def _may_hold_a_hyperloglog(case: Case) -> bool:
    keys = set()
    for each in case.history:
        if each.kvnode.is_error or len(each.command) < 2:
            continue
        if each.name in (b"PFADD", b"PFMERGE"):
            keys.add(each.command[1])
        elif each.name in (b"RENAME", b"RENAMENX", b"COPY") and each.command[1] in keys:
            keys.add(each.command[2])
    return not keys.isdisjoint(case.command[1:])


def _uses_one_as_a_string(case: Case) -> bool:
    is_on_strings = case.name != b"GET" and case.name.decode() in strings.FAMILY.templates
    is_refused = case.fails_with(b"WRONGTYPE") or case.name == b"MGET"
    return is_on_strings and is_refused and _may_hold_a_hyperloglog(case)


def _has_the_same_registers(case: Case) -> bool:
    values = [each.value for each in (case.kvnode, case.redis) if each.kind == "$" and each.value]
    if case.name != b"GET" or [value[:4] for value in values] != [b"HYLL"] * 2:
        return False
    return from_string(values[0]) == from_string(values[1])


FAMILY = Family(
    templates={
        "PFADD": (4, "key [member] [elements]"),
        "PFCOUNT": (3, "key [key] [key]"),
        "PFMERGE": (1.5, "key [key] [key]"),
    },
    keys=(b"p1", b"p2"),
    words={"elements": _elements},
    contents=("PFCOUNT key",),
    differences=(
        Difference("PFADD", Effect.REPLY, _has_the_same_registers),
        Difference("PFADD", Effect.DATA, _uses_one_as_a_string),
    ),
)
