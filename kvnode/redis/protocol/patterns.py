"""Redis's glob patterns, as used by SCAN, KEYS, PSUBSCRIBE and CONFIG GET.

| syntax | matches |
|---|---|
| `*` | any bytes, or none |
| `?` | one byte |
| `[abc]`, `[a-c]`, `[^abc]` | one byte in, or not in, a class. The last `]` is optional |
| a backslash and a byte | that byte |

Every byte string is a valid pattern. Matching takes time in proportion to at most the length of the
pattern times that of the text: the stars divide a pattern into segments of fixed length, and the
leftmost match of each segment is always good enough, so no earlier star is ever tried again.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

_CACHED_PATTERN_BYTES_MAX = 256
_STAR, _ANY, _OPEN, _CLOSE, _ESCAPE, _DASH = b"*?[]\\-"
_LITERAL_PREFIX: Final = re.compile(rb"(?:[^*?\[\\]|\\.)*+", re.DOTALL)
_ESCAPED: Final = re.compile(rb"\\(.)", re.DOTALL)


def matches(pattern: bytes, text: bytes) -> bool:
    """Return whether a pattern matches the whole of a text. Case matters."""
    if len(pattern) <= _CACHED_PATTERN_BYTES_MAX:
        return _cached(pattern).matches(text)
    return Pattern(pattern).matches(text)


def literal_prefix(pattern: bytes) -> bytes:
    """Return bytes with which every text begins that the pattern matches."""
    prefix = pattern.removesuffix(wildcard_part(pattern))
    return b"".join(_ESCAPED.split(prefix))


def wildcard_part(pattern: bytes) -> bytes:
    """Return a pattern from its first wildcard on. Only this part needs a regular expression."""
    found = _LITERAL_PREFIX.match(pattern)
    return pattern[found.end() :] if found else pattern


class Pattern:
    """A pattern that is compiled once, to be matched against many texts."""

    __slots__ = ("_regex", "prefix")

    def __init__(self, pattern: bytes) -> None:
        self.prefix = literal_prefix(pattern)
        first, *others = (b"".join(segment) for segment in _segments(wildcard_part(pattern)))
        # An atomic group keeps the leftmost match of its segment.
        middle = b"".join(b"(?>.*?%b)" % segment for segment in others[:-1] if segment)
        self._regex = re.compile(
            first + middle + (b".*" + others[-1] if others else b""), re.DOTALL
        )

    def matches(self, text: bytes) -> bool:
        """Return whether the pattern matches the whole of a text."""
        prefix = self.prefix
        return text.startswith(prefix) and self._regex.fullmatch(text, len(prefix)) is not None


_cached = lru_cache(maxsize=1024)(Pattern)


def _segments(pattern: bytes) -> Iterator[list[bytes]]:
    """Yield the stretches between stars, as regular expressions that each match one byte."""
    segment: list[bytes] = []
    place = 0
    while place < len(pattern):
        byte = pattern[place]
        place += 1
        if byte == _STAR:
            yield segment
            segment = []
        elif byte == _ANY:
            segment.append(b".")
        elif byte == _OPEN:
            expression, place = _byte_class(pattern, place)
            segment.append(expression)
        else:
            if byte == _ESCAPE and place < len(pattern):
                place += 1
            segment.append(re.escape(pattern[place - 1 : place]))
    yield segment


def _byte_class(pattern: bytes, place: int) -> tuple[bytes, int]:
    """Parse a class from the position after its `[`. Return its regex, and the next position."""
    is_negated = pattern.startswith(b"^", place)
    place += is_negated
    ranges: list[tuple[int, ...]] = []
    while place < len(pattern) and pattern[place] != _CLOSE:
        if pattern[place] == _ESCAPE and place + 1 < len(pattern):
            ranges.append((pattern[place + 1],) * 2)
            place += 2
        elif place + 2 < len(pattern) and pattern[place + 1] == _DASH:
            ranges.append(tuple(sorted((pattern[place], pattern[place + 2]))))
            place += 3
        else:
            ranges.append((pattern[place],) * 2)
            place += 1
    if not ranges:
        return (b"." if is_negated else b"(?!)"), place + 1
    members = b"".join(rb"\x%02x-\x%02x" % each for each in ranges)
    return b"[%b%b]" % (b"^" * is_negated, members), place + 1
