"""The commands on streams. All ids have an explicit time, so that none depends on a clock."""

from __future__ import annotations

from random import Random

from tests.differential.family import Family, one_of


def _id(rng: Random) -> bytes:
    ms = rng.choice((0, 1, 2, 3, 3, 5, 5, 8, 9))
    return rng.choice((b"%d" % ms, b"%d-0" % ms, b"%d-1" % ms, b"%d-2" % ms))


def _bound(rng: Random) -> bytes:
    return rng.choice((b"-", b"+", _id(rng), _id(rng), b"(" + _id(rng)))


_TRIM = "MAXLEN length|MAXLEN = length|MINID id|MINID id LIMIT length"

FAMILY = Family(
    templates={
        "XADD": (8, f"key [NOMKSTREAM]? [{_TRIM}] new_id member member [member value]?"),
        "XTRIM": (1, f"key [{_TRIM}]"),
        "XDEL": (1.5, "key id [id] [id id]"),
        "XLEN": (1, "key"),
        "XRANGE": (1.5, "key bound bound [COUNT sample_size]"),
        "XREVRANGE": (1.5, "key bound bound [COUNT sample_size]"),
        "XREAD": (1.5, "[COUNT sample_size] [BLOCK brief]? STREAMS two_keys position position"),
    },
    keys=(b"x1", b"x2"),
    words={
        "id": _id,
        "new_id": lambda rng: rng.choice((_id(rng), *[b"%d-*" % rng.choice((0, 3, 5, 5, 9))] * 3)),
        "two_keys": lambda rng: tuple(rng.sample((b"x1", b"x2", rng.choice((b"x3", b"z1"))), 2)),
        "bound": _bound,
        "position": lambda rng: rng.choice((_id(rng), b"0", b"$")),
        "length": one_of(b"0", b"2", b"5", b"5", b"50"),
        "brief": one_of(b"1", b"10", b"-1"),
    },
    contents=("XRANGE key - +",),
    undamaged=("XREAD",),
)
