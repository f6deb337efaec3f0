"""The commands on strings and counters."""

from __future__ import annotations

import platform
import re

from kvnode.core.constants import KEY_BYTES_MAX
from tests.differential.family import Case, Difference, Effect, Family
from tests.differential.wire import Reply

INCREMENTS = (b"INCR", b"DECR", b"INCRBY", b"DECRBY")
_NOT_AN_INTEGER = b"ERR value is not an integer or out of range"
_SET_EXPIRY = "EX seconds|PX ms|EXAT at|PXAT ms_at"


def _is_lenient_increment(case: Case) -> bool:
    if case.name not in INCREMENTS:
        return False
    value = case.before or b""
    is_lenient = re.fullmatch(rb"[+-]?\d+", value) and b"%d" % int(value) != value
    return bool(is_lenient) and case.redis == Reply("-", _NOT_AN_INTEGER)


def _is_beside_an_overflow(case: Case) -> bool:
    if case.name not in INCREMENTS:
        return False
    errors = (_NOT_AN_INTEGER, b"ERR increment or decrement would overflow")
    replies = [
        reply
        for command, reply in case.batch
        if command[0].upper() in INCREMENTS and command[1:2] == case.command[1:2]
    ]
    has_overflow = any(each.value in errors for each in replies)
    is_large = re.fullmatch(rb"-?\d{19,}", case.before or b"") is not None
    return len(replies) > 1 and has_overflow and is_large


FAMILY = Family(
    templates={
        "GET": (8, "key"),
        "SET": (
            14,
            f"key value [NX|XX] [GET] [KEEPTTL|{_SET_EXPIRY}] [XX|GET|KEEPTTL|EX seconds]?",
        ),
        "SETNX": (2, "key value"),
        "SETEX": (2, "key seconds value"),
        "PSETEX": (2, "key ms value"),
        "GETSET": (2, "key value"),
        "GETDEL": (2, "key"),
        "GETEX": (3, f"key [PERSIST|{_SET_EXPIRY}] [PERSIST|EX seconds|NX]?"),
        "MGET": (3, "key [key] [key] [key]"),
        "MSET": (3, "key value [key value] [key value]"),
        "MSETNX": (1, "key value [key value]?"),
        "APPEND": (3, "key value"),
        "STRLEN": (2, "key"),
        "GETRANGE": (3, "key index index"),
        "SUBSTR": (1, "key index index"),
        "SETRANGE": (3, "key index value"),
        "INCR": (5, "key"),
        "DECR": (2, "key"),
        "INCRBY": (4, "key amount"),
        "DECRBY": (3, "key amount"),
        "INCRBYFLOAT": (3, "key float"),
    },
    keys=(b"a", b"b", b"ab", b"n:1", b"n:2", b"\x00\xff\r\n", b"*[k]", b"k" * KEY_BYTES_MAX),
    contents=("GET key",),
    probes={name.decode(): "GET" for name in INCREMENTS},
    differences=(
        Difference(
            "MSETNX",
            Effect.REFUSED,
            lambda case: (
                len({*case.command[1::2]}) > 1 and case.fails_with(b"ERR MSETNX takes only")
            ),
        ),
        Difference(
            "SETRANGE",
            Effect.REFUSED,
            lambda case: case.fails_with(b"ERR string exceeds") and int(case.command[2]) > 1 << 27,
        ),
        Difference("INCR", Effect.DATA, _is_lenient_increment),
        Difference("INCR", Effect.DATA, _is_beside_an_overflow),
        Difference(
            "INCRBYFLOAT",
            Effect.DATA,
            lambda case: case.name == b"INCRBYFLOAT" and platform.machine() != "x86_64",
        ),
    ),
)
