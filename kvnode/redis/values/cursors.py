"""The arguments that SCAN, HSCAN, SSCAN and ZSCAN have in common."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

from kvnode.redis.procedures.steps import Steps, sleep
from kvnode.redis.protocol.arguments import integer, syntax_error
from kvnode.redis.protocol.patterns import Pattern
from kvnode.redis.protocol.replies import QUOTED, CommandError
from kvproto.text.formatting import printable

T = TypeVar("T")

PATTERN_BYTES_MAX = 8_192
"""The longest pattern of SCAN and KEYS."""
POSITION_BITS: Final = 53
_DEFAULT_COUNT: Final = 10
_COMPARISONS_AT_ONCE: Final = 1 << 22
"""Other connections are served after matching that may have compared this many bytes."""
_COMPARISONS_MAX: Final = 1 << 27
"""A pattern is refused for a text if matching could compare more bytes than this."""
_CURSOR: Final = re.compile(rb"\d{1,20}")


def cursor_of(argument: bytes) -> int:
    """Parse a cursor. Raise CommandError if no scan can have returned it."""
    if not _CURSOR.fullmatch(argument) or (cursor := int(argument)) >> POSITION_BITS:
        raise CommandError("invalid cursor")
    return cursor


def scan_options(options: list[bytes], *, has_type: bool) -> tuple[bytes, int, str | None]:
    """Return the values of MATCH, COUNT and TYPE. Raise CommandError if one is invalid."""
    pattern, count, kind = b"*", _DEFAULT_COUNT, None
    for place in range(0, len(options), 2):
        match [options[place].upper(), *options[place + 1 : place + 2]]:
            case [b"MATCH", value]:
                pattern = value
            case [b"COUNT", value] if integer(value) > 0:
                count = int(value)
            case [b"TYPE", value] if has_type:
                kind = printable(value, QUOTED).lower()
            case _:
                raise syntax_error()
    return pattern, count, kind


class Matcher:
    """Applies a pattern to many texts, without keeping the node from its other work."""

    def __init__(self, pattern: bytes) -> None:
        if len(pattern) > PATTERN_BYTES_MAX:
            limit = f"{PATTERN_BYTES_MAX:,} bytes"
            raise CommandError(f"a pattern must be at most {limit}, got {len(pattern):,}")
        self._pattern, self._length = Pattern(pattern), len(pattern)

    def select(self, found: Iterable[T], text_of: Callable[[T], bytes]) -> Steps[list[T]]:
        """Return the items whose texts match.

        Raises:
            CommandError: Matching one of the texts could take too long.
        """
        matching, work = [], 0
        for item in found:
            text = text_of(item)
            if (comparisons := self._length * len(text)) > _COMPARISONS_MAX:
                most = f"at most {_COMPARISONS_MAX // len(text):,} bytes"
                raise CommandError(f"a pattern for a member of {len(text):,} bytes must be {most}")
            if self._pattern.matches(text):
                matching.append(item)
            if (work := work + comparisons) >= _COMPARISONS_AT_ONCE:
                work = 0
                yield from sleep(0)
        return matching
