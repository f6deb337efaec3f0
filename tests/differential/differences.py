"""The differences from Redis that the differential test tolerates.

Each one quotes the `differences` of a command in the table, or else the general part of the
compatibility page. tests/unit/test_differential.py fails if that text no longer has the quotation.
"""

from __future__ import annotations

import platform
import re
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import NamedTuple

from kvnode.core.constants import KEY_BYTES_MAX
from kvnode.runtime.redis.table import COMMANDS
from tests.differential.wire import Command, Reply

INCREMENTS = (b"INCR", b"DECR", b"INCRBY", b"DECRBY")
_NOT_AN_INTEGER = b"ERR value is not an integer or out of range"


class Case(NamedTuple):
    """One command with its replies.

    Attributes:
        batch: all commands of its pipeline, each with kvnode's reply.
        redis: None before the command has been sent to Redis.
        before: the value that Redis had before an increment.
    """

    command: Command
    kvnode: Reply
    batch: Sequence[tuple[Command, Reply]] = ()
    redis: Reply | None = None
    before: bytes | None = None

    @property
    def name(self) -> bytes:
        return self.command[0].upper()

    def fails_with(self, text: bytes) -> bool:
        return self.kvnode.is_error and self.kvnode.value.startswith(text)


class Effect(Enum):
    """What a difference means for the rest of the run."""

    REFUSED = auto()
    """kvnode refuses the command. Redis does not get it, so later replies show any effect."""
    REPLY = auto()
    """Only the reply differs."""
    DATA = auto()
    """The data differs from here on, so the rest of the batch is ignored and both are flushed."""


class Difference(NamedTuple):
    """A documented difference. `command` is empty if it concerns all commands."""

    command: str
    quotation: str
    effect: Effect
    applies: Callable[[Case], bool]


def _has_invalid_key(case: Case) -> bool:
    keys = COMMANDS[case.name].keys.of(list(case.command))
    is_invalid = any(not 1 <= len(key) <= KEY_BYTES_MAX for key in keys)
    return is_invalid and case.fails_with(b"ERR key must be 1 to")


def _is_lenient_increment(case: Case) -> bool:
    value = case.before or b""
    is_lenient = re.fullmatch(rb"[+-]?\d+", value) and b"%d" % int(value) != value
    return bool(is_lenient) and case.redis == Reply("-", _NOT_AN_INTEGER)


def _is_beside_an_overflow(case: Case) -> bool:
    errors = (_NOT_AN_INTEGER, b"ERR increment or decrement would overflow")
    replies = [
        reply
        for command, reply in case.batch
        if command[0].upper() in INCREMENTS and command[1:2] == case.command[1:2]
    ]
    has_overflow = any(each.value in errors for each in replies)
    is_large = re.fullmatch(rb"-?\d{19,}", case.before or b"") is not None
    return case.name in INCREMENTS and len(replies) > 1 and has_overflow and is_large


DIFFERENCES = (
    Difference("", f"A key has 1 to {KEY_BYTES_MAX:,} bytes", Effect.REFUSED, _has_invalid_key),
    Difference(
        "",
        "Bytes that are not valid UTF-8 are replaced",
        Effect.REPLY,
        lambda case: (
            case.redis.is_error
            and case.kvnode == Reply("-", case.redis.value.decode(errors="replace").encode())
        ),
    ),
    Difference(
        "MSETNX",
        "More than one key is refused",
        Effect.REFUSED,
        lambda case: len({*case.command[1::2]}) > 1 and case.fails_with(b"ERR MSETNX takes only"),
    ),
    Difference(
        "SETRANGE",
        "The result can have at most `client_bytes` bytes",
        Effect.REFUSED,
        lambda case: case.fails_with(b"ERR string exceeds") and int(case.command[2]) > 1 << 27,
    ),
    Difference(
        "SELECT",
        "The name of any keyspace can be given instead of a number",
        Effect.REPLY,
        lambda case: (
            case.fails_with(_NOT_AN_INTEGER + b", and no keyspace") and case.redis.is_error
        ),
    ),
    Difference(
        "INCR",
        "Values such as `+1` and `007` count as integers",
        Effect.DATA,
        _is_lenient_increment,
    ),
    Difference(
        "INCR",
        "also those of the same pipeline, can see it and fail too",
        Effect.DATA,
        _is_beside_an_overflow,
    ),
    Difference(
        "INCRBYFLOAT",
        "The digits are those of Redis on x86-64",
        Effect.DATA,
        lambda case: case.name == b"INCRBYFLOAT" and platform.machine() != "x86_64",
    ),
)


def find(case: Case) -> Difference | None:
    """Return the difference that explains a case. Without Redis's reply, it must be a refusal."""
    for each in DIFFERENCES:
        if (each.effect is Effect.REFUSED) == (case.redis is None) and each.applies(case):
            return each
    return None
