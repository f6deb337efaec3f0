"""The commands on sorted sets.

Redis defines ranges of members only if all scores are equal, so these mostly use a key of their own
that gets only the score 0. Scores are compared as numbers, because Redis 7.0 prints more digits.
"""

from __future__ import annotations

from random import Random

from tests.differential.family import (
    Case,
    Difference,
    Effect,
    Family,
    as_samples,
    as_scans,
    flat,
    one_of,
)
from tests.differential.wire import Command, Reply

_KEYS, _EQUAL_SCORES = (b"z1", b"z2", b"z3"), b"zl"
_LONG = b"m" * 300
_MEMBERS = (
    b"a", b"b", b"ab", b"1", b"", b"\x00", b"\x00\xff\r\n", b"\x01", b"a\x00", _LONG[:255],
    _LONG[:256], _LONG, _LONG + b"a", _LONG + b"b", _LONG + b"c",
)  # fmt: skip
_SCORES = (b"0", b"1", b"1", b"1", b"2", b"-1.5", b"0.1", b"5.0e3", b".5", b"inf", b"-inf")
_OPTIONS = (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR")
_BY_MEMBER = ("ZRANGE", "ZRANGEBYLEX", "ZREVRANGEBYLEX", "ZLEXCOUNT", "ZREMRANGEBYLEX")


def _addition(rng: Random) -> Command:
    members = rng.choices(_MEMBERS, k=rng.choice((1, 1, 2, 6)))
    if rng.random() < 0.2:
        return (_EQUAL_SCORES, *(word for each in members for word in (b"0", each)))
    options = rng.sample(_OPTIONS, rng.choice((0, 0, 0, 1, 1, 2)))
    pairs = (word for each in members for word in (rng.choice(_SCORES), each))
    return (rng.choice((*_KEYS * 6, b"s1", b"a")), *options, *pairs)


def _score_bound(rng: Random) -> bytes:
    return rng.choice((b"", b"", b"(")) + rng.choice((*_SCORES, b"-inf", b"+inf"))


def _member_bound(rng: Random) -> bytes:
    return rng.choice((b"-", b"+", *(mark + rng.choice(_MEMBERS) for mark in (b"(", b"[") * 2)))


def _range(rng: Random) -> Command:
    limit = rng.choice(((), (b"LIMIT", b"1", b"2")))
    by_rank = (rng.choice(_KEYS), *rng.choices((b"0", b"1", b"3", b"-1", b"-2", b"-9", b"9"), k=2))
    by_score = (rng.choice(_KEYS), _score_bound(rng), _score_bound(rng), b"BYSCORE", *limit)
    by_member = (_EQUAL_SCORES, _member_bound(rng), _member_bound(rng), b"BYLEX", *limit)
    return rng.choice((by_rank, by_rank, by_score, by_member))


def _has_mixed_scores(case: Case) -> bool:
    is_by_member = b"LEX" in case.name or b"BYLEX" in case.command
    return is_by_member and len({*flat(Reply("*", case.before))[1::2]}) > 1


def _with_numbers(reply: Reply) -> Reply:
    """Return a reply in which each score has one spelling, and 0 has no sign."""
    if type(reply.value) is tuple:
        return reply._replace(value=tuple(map(_with_numbers, reply.value)))
    try:
        return reply._replace(value=b"%r" % (float(reply.value) + 0.0))
    except (TypeError, ValueError):
        return reply


def _by_numbers(is_same):
    def compare(case: Case) -> bool:
        before = _with_numbers(Reply("*", case.before)).value
        ours, theirs = _with_numbers(case.kvnode), _with_numbers(case.redis)
        return ours == theirs or is_same(case._replace(kvnode=ours, redis=theirs, before=before))

    return compare


_LIMIT = "[LIMIT index index]"
_COMBINED = "sources [WEIGHTS weight weight] [AGGREGATE aggregate]"
_TEMPLATES = {
    "ZADD": (14, "addition"),
    "ZINCRBY": (1.5, "key score member"),
    "ZREM": (2, "key member [member] [member member]"),
    "ZSCORE": (1, "key member"),
    "ZMSCORE": (0.5, "key member [member] [member]"),
    "ZCARD": (1, "key"),
    "ZCOUNT": (1, "key bound bound"),
    "ZLEXCOUNT": (0.5, "equal text_bound text_bound"),
    "ZRANK": (1, "key member"),
    "ZREVRANK": (1, "key member"),
    "ZRANGE": (3, "range [REV] [WITHSCORES]"),
    "ZREVRANGE": (1, "key index index [WITHSCORES]"),
    "ZRANGEBYSCORE": (1, f"key bound bound [WITHSCORES] {_LIMIT}"),
    "ZREVRANGEBYSCORE": (1, f"key bound bound [WITHSCORES] {_LIMIT}"),
    "ZRANGEBYLEX": (1, f"equal text_bound text_bound {_LIMIT}"),
    "ZREVRANGEBYLEX": (1, f"equal text_bound text_bound {_LIMIT}"),
    "ZRANGESTORE": (0.5, "key key bound bound [BYSCORE|BYSCORE REV|BYSCORE LIMIT index index]"),
    "ZREMRANGEBYRANK": (0.5, "key index index"),
    "ZREMRANGEBYSCORE": (0.5, "key bound bound"),
    "ZREMRANGEBYLEX": (0.5, "equal text_bound text_bound"),
    "ZPOPMIN": (0.5, "key [sample_size]"),
    "ZPOPMAX": (0.5, "key [sample_size]"),
    "ZMPOP": (0.5, "sources side [COUNT sample_size]"),
    "BZPOPMIN": (0.3, "key [key] brief"),
    "BZPOPMAX": (0.3, "key [key] brief"),
    "BZMPOP": (0.3, "brief sources side [COUNT sample_size]"),
    "ZRANDMEMBER": (0.5, "key [sample_size|sample_size WITHSCORES]"),
    "ZSCAN": (0.5, "key zero [MATCH pattern] [COUNT count]"),
    "ZUNION": (0.5, f"{_COMBINED} [WITHSCORES]"),
    "ZINTER": (0.5, f"{_COMBINED} [WITHSCORES]"),
    "ZDIFF": (0.5, "sources [WITHSCORES]"),
    "ZINTERCARD": (0.5, "sources [LIMIT sample_size]"),
    "ZUNIONSTORE": (0.5, f"key {_COMBINED}"),
    "ZINTERSTORE": (0.5, f"key {_COMBINED}"),
    "ZDIFFSTORE": (0.5, "key sources"),
}

FAMILY = Family(
    templates=_TEMPLATES,
    keys=_KEYS,
    words={
        "addition": _addition,
        "range": _range,
        "bound": _score_bound,
        "text_bound": _member_bound,
        "sources": lambda rng: (b"2", *rng.choices((*_KEYS * 2, b"s1"), k=2)),
        "member": one_of(*_MEMBERS),
        "score": one_of(*_SCORES),
        "equal": one_of(_EQUAL_SCORES),
        "weight": one_of(b"1", b"2", b"-0.5"),
        "aggregate": one_of(b"SUM", b"min", b"MAX"),
        "side": one_of(b"MIN", b"max"),
        "brief": one_of(*[b"0.01"] * 8, b"-1", b"soon"),
    },
    contents=("ZRANGE key 0 -1 WITHSCORES",),
    comparators={
        **dict.fromkeys(_TEMPLATES, _by_numbers(lambda _: False)),
        "ZRANDMEMBER": _by_numbers(as_samples(2)),
        "ZSCAN": lambda case: as_scans(2)(case) or _by_numbers(lambda _: False)(case),
    },
    probes=dict.fromkeys((*_BY_MEMBER, "ZRANDMEMBER"), "ZRANGE 0 -1 WITHSCORES"),
    # The ranks are not damaged either, because Redis 7.0 has another arity for them.
    undamaged=("BZPOPMIN", "BZPOPMAX", "BZMPOP", "ZRANK", "ZREVRANK"),
    differences=(Difference("ZRANGEBYLEX", Effect.DATA, _has_mixed_scores),),
)
