"""The commands on sets."""

from __future__ import annotations

from tests.differential.family import Family, in_any_order

FAMILY = Family(
    templates={
        "SADD": (10, "key member [member] [member member member] [value]?"),
        "SREM": (4, "key member [member] [member member member]"),
        "SMEMBERS": (2, "key"),
        "SCARD": (1, "key"),
    },
    keys=(b"s1", b"s2", b"s3"),
    contents=("SMEMBERS key",),
    comparators={"SMEMBERS": in_any_order()},
)
