"""The commands on keys of any type, on databases and on connections."""

from __future__ import annotations

from tests.differential.family import (
    Difference,
    Effect,
    Family,
    as_scans,
    flat,
    in_any_order,
    one_of,
)

_NOT_AN_INTEGER = b"ERR value is not an integer or out of range"
_CONDITION = "[NX|XX|GT|LT] [XX|GT|LT]?"

FAMILY = Family(
    templates={
        "DEL": (4, "key [key] [key]"),
        "UNLINK": (2, "key [key]"),
        "EXISTS": (2, "key [key] [key]"),
        "TOUCH": (1, "key [key] [key]"),
        "TYPE": (1, "key"),
        "MEMORY": (1, "USAGE key [SAMPLES zero]"),
        "RENAME": (2, "key key"),
        "RENAMENX": (2, "key key"),
        "COPY": (3, "key key [DB database] [REPLACE]"),
        "EXPIRE": (4, f"key seconds {_CONDITION}"),
        "PEXPIRE": (2, f"key ms {_CONDITION}"),
        "EXPIREAT": (3, f"key at {_CONDITION}"),
        "PEXPIREAT": (3, f"key ms_at {_CONDITION}"),
        "PERSIST": (3, "key"),
        "TTL": (3, "key"),
        "PTTL": (2, "key"),
        "EXPIRETIME": (2, "key"),
        "PEXPIRETIME": (3, "key"),
        "KEYS": (0.4, "pattern"),
        "SCAN": (0.5, "zero [MATCH pattern] [COUNT count] [TYPE type]"),
        "DBSIZE": (0.25, ""),
        "RANDOMKEY": (0.25, ""),
        "SELECT": (1, "database"),
        "FLUSHDB": (0.2, "[SYNC|ASYNC]"),
        "FLUSHALL": (0.2, "[SYNC|ASYNC]"),
        "MULTI": (0.1, ""),
        "EXEC": (0.2, ""),
        "DISCARD": (0.2, ""),
        "PING": (0.3, "[value]"),
        "ECHO": (0.3, "value"),
    },
    words={"type": one_of(b"string", b"STRING", b"hash", b"set", b"zset", b"list")},
    contents=("TYPE key", "PEXPIRETIME key"),
    undamaged=("MEMORY",),
    # The sizes differ, and Redis also reports one for an expired key that it has not yet removed.
    mirrors={"MEMORY": lambda case: (b"EXISTS", case.command[2])},
    comparators={
        "MEMORY": lambda case: len(flat(case.kvnode)) == int(case.redis.value),
        "KEYS": in_any_order(),
        "SCAN": as_scans(),
        "RANDOMKEY": lambda case: (
            case.kvnode.kind == case.redis.kind
            and None not in (case.kvnode.value, case.redis.value)
        ),
    },
    differences=(
        Difference(
            "SELECT",
            Effect.REPLY,
            lambda case: (
                case.fails_with(_NOT_AN_INTEGER + b", and no keyspace") and case.redis.is_error
            ),
        ),
    ),
)
