"""The commands on hashes."""

from __future__ import annotations

import platform

from tests.differential.family import (
    Difference,
    Effect,
    Family,
    as_samples,
    as_scans,
    in_any_order,
)

FAMILY = Family(
    templates={
        "HSET": (8, "key member value [member value] [member amount member amount]"),
        "HMSET": (1, "key member value [member value]"),
        "HSETNX": (1.5, "key member value"),
        "HDEL": (3, "key member [member] [member member member]"),
        "HINCRBY": (5, "key member amount"),
        "HINCRBYFLOAT": (2, "key member float"),
        "HGET": (2, "key member"),
        "HMGET": (1, "key member [member] [member]"),
        "HEXISTS": (1, "key member"),
        "HSTRLEN": (1, "key member"),
        "HLEN": (1, "key"),
        "HGETALL": (2, "key"),
        "HKEYS": (0.5, "key"),
        "HVALS": (0.5, "key"),
        "HSCAN": (1, "key zero [MATCH pattern] [COUNT count]"),
        "HRANDFIELD": (1, "key [sample_size|sample_size WITHVALUES]"),
    },
    keys=(b"h1", b"h2"),
    contents=("HGETALL key",),
    comparators={
        "HGETALL": in_any_order(2),
        "HKEYS": in_any_order(),
        "HVALS": in_any_order(),
        "HSCAN": as_scans(2),
        "HRANDFIELD": as_samples(2),
    },
    probes={"HRANDFIELD": "HGETALL"},
    differences=(
        Difference(
            "HINCRBYFLOAT",
            Effect.DATA,
            lambda case: case.name == b"HINCRBYFLOAT" and platform.machine() != "x86_64",
        ),
    ),
)
