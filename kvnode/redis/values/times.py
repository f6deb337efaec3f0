"""Converts the time arguments of commands to expiry times, by Redis's rules."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvnode.redis.protocol.arguments import INT64_MAX, INT64_MIN, integer
from kvnode.redis.protocol.replies import CommandError


class Unit(NamedTuple):
    """How an argument gives a time."""

    ms: int
    is_relative: bool


SECONDS: Final = Unit(1_000, is_relative=True)
MILLISECONDS: Final = Unit(1, is_relative=True)
UNIX_SECONDS: Final = Unit(1_000, is_relative=False)
UNIX_MILLISECONDS: Final = Unit(1, is_relative=False)
UNITS: Final = {
    b"EX": SECONDS,
    b"PX": MILLISECONDS,
    b"EXAT": UNIX_SECONDS,
    b"PXAT": UNIX_MILLISECONDS,
}
"""The units by the name of their option in SET and GETEX."""


def expiry(name: bytes, argument: bytes, unit: Unit, now_ms: int, *, least: int = 1) -> int:
    """Return the time that an argument of the command `name` gives, in ms since 1970.

    Raises:
        CommandError: The argument is not an integer, is below `least`, or overflows 64 bits.
    """
    number = integer(argument)
    expires_ms = number * unit.ms + now_ms * unit.is_relative
    if number < least or number * unit.ms < INT64_MIN or expires_ms > INT64_MAX:
        raise CommandError(f"invalid expire time in '{name.decode().lower()}' command")
    return expires_ms
