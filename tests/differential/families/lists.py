"""The commands on lists."""

from __future__ import annotations

from kvnode.core.settings import Limits
from kvnode.redis.state.list_entries import CLAIM_BYTES
from tests.differential.family import Difference, Effect, Family, one_of

_PUSH = "key member [member] [member member member] [value]?"
_MANY = "counted end [COUNT number]"

FAMILY = Family(
    templates={
        "LPUSH": (6, _PUSH),
        "RPUSH": (6, _PUSH),
        "LPUSHX": (1, "key member [member]"),
        "RPUSHX": (1, "key member [member]"),
        "LINSERT": (2, "key side member member"),
        "LSET": (2, "key index member"),
        "LLEN": (1, "key"),
        "LRANGE": (3, "key index index"),
        "LINDEX": (2, "key index"),
        "LPOS": (2, "key member [RANK number] [COUNT number] [MAXLEN number]"),
        "LREM": (2, "key number member"),
        "LTRIM": (1, "key index index"),
        "LPOP": (2, "key [number]"),
        "RPOP": (2, "key [number]"),
        "LMPOP": (1, _MANY),
        "LMOVE": (2, "key key end end"),
        "RPOPLPUSH": (1, "key key"),
        "BLPOP": (0.3, "key [key] timeout"),
        "BRPOP": (0.3, "key [key] timeout"),
        "BLMPOP": (0.3, f"timeout {_MANY}"),
        "BLMOVE": (0.3, "key key end end timeout"),
        "BRPOPLPUSH": (0.3, "key key timeout"),
    },
    keys=(b"l1", b"l2", b"l3"),
    words={
        "side": one_of(b"BEFORE", b"after"),
        "end": one_of(b"LEFT", b"right"),
        "number": one_of(b"0", b"1", b"1", b"2", b"3", b"100", b"-1", b"-2"),
        "timeout": one_of(*[b"0.01"] * 8, b"-1", b"soon"),
        "counted": lambda rng: rng.choice(
            ((b"1", b"l1"), (b"2", b"l3", b"l2"), (b"2", b"s1", b"l1"))
        ),
    },
    contents=("LRANGE key 0 -1",),
    undamaged=("BLPOP", "BRPOP", "BLMPOP", "BLMOVE", "BRPOPLPUSH"),
    differences=(
        Difference(
            "LPUSH",
            Effect.REFUSED,
            lambda case: (
                case.fails_with(b"ERR an item of a list must be")
                and max(map(len, case.command)) > Limits().value_bytes - CLAIM_BYTES
            ),
        ),
    ),
)
