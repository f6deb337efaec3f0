"""Parses the three kinds of range that sorted sets have: by rank, by score and by member."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, TypeAlias

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.arguments import integer
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.typed.zsets.layout import Interval, Scored, score_bound
from kvnode.redis.typed.zsets.reads import NOTHING, IndexReader, Selection

Range: TypeAlias = Callable[[IndexReader], Steps[Selection]]
"""Finds the members of a range in an opened key."""
Parser: TypeAlias = Callable[[bytes, bytes, bool], Range]
"""Gets the range's two arguments in the order of the reply, and whether that order is reversed.

It raises CommandError for an invalid argument.
"""

# Unlike a score, a bound may be empty, begin with spaces, or overflow.
_BOUND: Final = re.compile(
    rb"(\(?)(\s*+[+-]?(?:(?:\d++\.?\d*+|\.\d++)(?:e[+-]?\d++)?|inf(?:inity)?))?", re.IGNORECASE
)


def by_rank(first: bytes, last: bytes, is_reverse: bool) -> Range:
    """Parse a range of ranks."""
    start, stop = integer(first), integer(last)
    return lambda reader: reader.ranks(start, stop, is_reverse=is_reverse)


def by_score(first: bytes, last: bytes, is_reverse: bool) -> Range:
    """Parse a range of scores."""
    low, high = (last, first) if is_reverse else (first, last)
    interval = Interval(_position(low, is_end=False), _position(high, is_end=True), is_reverse)

    def find(_: IndexReader) -> Steps[Selection]:
        yield []
        return Selection(interval)

    return find


def by_member(first: bytes, last: bytes, is_reverse: bool) -> Range:
    """Parse a range of members, for which the index helps only if all scores are equal."""
    low, high = (last, first) if is_reverse else (first, last)
    if not all(each in (b"-", b"+") or each.startswith((b"(", b"[")) for each in (low, high)):
        raise CommandError("min or max not valid string range item")

    def is_between(each: Scored) -> bool:
        is_above = low == b"-" or each.member > low[1:] or low == b"[" + each.member
        return is_above and (high == b"+" or each.member < high[1:] or high == b"[" + each.member)

    def find(reader: IndexReader) -> Steps[Selection]:
        interval = Interval(is_reverse=is_reverse)
        if (low, high) == (b"-", b"+"):
            return Selection(interval)
        if low == b"+" or high == b"-" or (lowest := (yield from reader.at(Interval(), 0))) is None:
            return NOTHING
        highest = yield from reader.at(Interval(is_reverse=True), 0)
        if highest is not None and highest.score != lowest.score:
            return Selection(interval._replace(tests=(is_between,), is_filtered=True))
        if low != b"-":
            bound = Scored(lowest.score, low[1:])
            interval = interval.above(bound, is_included=low.startswith(b"["))
        if high != b"+":
            bound = Scored(lowest.score, high[1:])
            interval = interval.below(bound, is_included=high.startswith(b"["))
        return Selection(interval)

    return find


def _position(argument: bytes, *, is_end: bool) -> bytes:
    if (match := _BOUND.fullmatch(argument)) is None:
        raise CommandError("min or max is not a float")
    return score_bound(float(match[2] or 0), is_past=is_end != bool(match[1]))
