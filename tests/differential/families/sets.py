"""The commands on sets."""

from __future__ import annotations

from tests.differential.family import (
    Case,
    Family,
    as_samples,
    as_scans,
    flat,
    in_any_order,
    one_of,
)
from tests.differential.wire import Command


def _remove_the_popped(case: Case) -> Command:
    popped = flat(case.kvnode)
    return (b"SREM", case.command[1], *popped) if popped else case.command


def _is_same_pop(case: Case) -> bool:
    has_count = len(case.command) > 2
    wanted = min(int(case.command[2]) if has_count else 1, len(case.before))
    removed = case.redis.kind == ":" and int(case.redis.value)
    is_of_kind = case.kvnode.kind in ("*~" if has_count else "$")
    return is_of_kind and removed == len(flat(case.kvnode)) == wanted


FAMILY = Family(
    templates={
        "SADD": (10, "key member [member] [member member member] [value]?"),
        "SREM": (3, "key member [member] [member member member]"),
        "SMOVE": (1.5, "key key member"),
        "SPOP": (1.5, "key [sample_size]"),
        "SMEMBERS": (1.5, "key"),
        "SCARD": (1, "key"),
        "SISMEMBER": (1, "key member"),
        "SMISMEMBER": (1, "key member [member] [member]"),
        "SRANDMEMBER": (1, "key [sample_size]"),
        "SSCAN": (1, "key zero [MATCH pattern] [COUNT count] [TYPE SET]?"),
        "SUNION": (1, "key [key] [key]"),
        "SINTER": (1, "key [key] [key]"),
        "SDIFF": (1, "key [key] [key]"),
        "SINTERCARD": (1, "two key key [LIMIT sample_size]"),
        "SUNIONSTORE": (1, "key key [key] [key]"),
        "SINTERSTORE": (1, "key key [key]"),
        "SDIFFSTORE": (1, "key key [key]"),
    },
    keys=(b"s1", b"s2", b"s3"),
    words={"two": one_of(b"2", b"2", b"2", b"2", b"1", b"3")},
    contents=("SMEMBERS key",),
    comparators={
        **dict.fromkeys(("SMEMBERS", "SUNION", "SINTER", "SDIFF"), in_any_order()),
        "SSCAN": as_scans(),
        "SRANDMEMBER": as_samples(),
        "SPOP": _is_same_pop,
    },
    probes={"SRANDMEMBER": "SMEMBERS", "SPOP": "SMEMBERS"},
    mirrors={"SPOP": _remove_the_popped},
)
