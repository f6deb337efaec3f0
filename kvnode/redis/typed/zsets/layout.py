"""The entries of a sorted set. The layout is stored, and must not change.

| entry | name | value |
|---|---|---|
| member | `z`, id | score, member |
| index entry | `i`, score, label, 00, id | empty |
| bounds | `j` | see kvnode.redis.typed.zsets.bounds |

A score is eight bytes that sort as the numbers do. A *label* is the beginning of the member, with
the bytes 00 and 01 escaped, so that a member sorts before the longer ones that begin with it.

Invariant: index entries sort by score and member, except within a *tie*. A tie consists of the
entries that have the same score and the same truncated label. Readers sort those themselves.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final, NamedTuple

from kvnode.core.typed_keys import SCORE_BOUNDS, KeyType
from kvnode.redis.typed.keys import ID_BYTES, Member, Span, member_id

LABEL_BYTES = 256
"""An index entry has at most this many bytes of its member."""
MEMBERS: Final = Span(KeyType.SORTED_SET.letter)
INDEX: Final = Span(b"i")
INDEX_END: Final = SCORE_BOUNDS
"""The lowest name above all index entries."""

_DOUBLE: Final = struct.Struct(">d")
_SIGN: Final = 1 << 63
_ALL_BITS: Final = (1 << 64) - 1
_TRUNCATED_BYTES: Final = len(INDEX.prefix) + _DOUBLE.size + LABEL_BYTES


class Scored(NamedTuple):
    """A member with its score. These tuples compare in the order of the sorted set."""

    score: float
    member: bytes

    @property
    def value(self) -> bytes:
        """The value of the member's entry."""
        return _encode(self.score) + self.member

    @property
    def entry(self) -> bytes:
        """The name of the member's index entry."""
        return entry_of(member_name(self.member), self.value)


class Interval(NamedTuple):
    """The members whose index entries lie in [start, end), and which pass all tests."""

    start: bytes = INDEX.prefix
    end: bytes = INDEX_END
    is_reverse: bool = False
    tests: tuple[Callable[[Scored], bool], ...] = ()
    """They are needed if a bound lies within a tie."""
    is_filtered: bool = False
    """Whether the tests can fail for any member, and not only for those at the two ends."""

    @property
    def span(self) -> Span:
        """The index entries of the interval."""
        return Span(INDEX.prefix, self.start, self.end, self.is_reverse)

    def within(self, start: bytes = INDEX.prefix, end: bytes = INDEX_END) -> Interval:
        """Return the part of the interval that lies in [start, end)."""
        return Interval(max(self.start, start), min(self.end, end), *self[2:])

    def reversed(self) -> Interval:
        """Return the same members in the opposite order."""
        return self._replace(is_reverse=not self.is_reverse)

    def above(self, bound: Scored, *, is_included: bool = False) -> Interval:
        """Return the part of the interval that is higher than a score and a member."""
        stem = _stem(bound.value)
        if len(stem) < _TRUNCATED_BYTES:
            return self.within(start=stem + (b"\0" if is_included else b"\1"))
        test = bound.__le__ if is_included else bound.__lt__
        return self.within(start=stem)._replace(tests=(*self.tests, test))

    def below(self, bound: Scored, *, is_included: bool = False) -> Interval:
        """Return the part of the interval that is lower than a score and a member."""
        stem = _stem(bound.value)
        if len(stem) < _TRUNCATED_BYTES:
            return self.within(end=stem + (b"\1" if is_included else b"\0"))
        test = bound.__ge__ if is_included else bound.__gt__
        return self.within(end=stem + b"\1")._replace(tests=(*self.tests, test))

    def after(self, bound: Scored) -> Interval:
        """Return the part that follows a member, in the interval's direction."""
        return self.below(bound) if self.is_reverse else self.above(bound)

    def before(self, bound: Scored) -> Interval:
        """Return the part that precedes a member, in the interval's direction."""
        return self.above(bound) if self.is_reverse else self.below(bound)


def member_name(member: bytes) -> bytes:
    """Return the name of a member's entry."""
    return MEMBERS.prefix + member_id(member)


def member_name_in(entry: bytes) -> bytes:
    """Return the name of the member to which an index entry points."""
    return MEMBERS.prefix + entry[-ID_BYTES:]


def entry_of(name: bytes, value: bytes) -> bytes:
    """Return the name of the index entry that belongs to a member's name and value."""
    return _stem(value) + b"\0" + name[-ID_BYTES:]


def tie_of(entry: bytes) -> bytes:
    """Return the prefix of an index entry's tie, or nothing if its label is complete."""
    return entry[:_TRUNCATED_BYTES] if len(entry) > _TRUNCATED_BYTES + ID_BYTES else b""


def score_bound(score: float, *, is_past: bool) -> bytes:
    """Return the position in the index before, or past, all entries with a score."""
    return INDEX.prefix + (int.from_bytes(_encode(score)) + is_past).to_bytes(_DOUBLE.size)


def score_in(value: bytes) -> float:
    """Return the score in the value of a member's entry."""
    bits = int.from_bytes(value[: _DOUBLE.size])
    bits ^= _SIGN if bits & _SIGN else _ALL_BITS
    score: float = _DOUBLE.unpack(bits.to_bytes(_DOUBLE.size))[0]
    return score


def scored(member: Member) -> Scored:
    """Decode a member's entry."""
    return scored_in(member.value)


def scored_in(value: bytes) -> Scored:
    """Decode the value of a member's entry."""
    return Scored(score_in(value), value[_DOUBLE.size :])


def _encode(score: float) -> bytes:
    bits = int.from_bytes(_DOUBLE.pack(score + 0.0))  # The addition turns -0 into 0.
    return (bits ^ (_ALL_BITS if bits & _SIGN else _SIGN)).to_bytes(_DOUBLE.size)


def _stem(value: bytes) -> bytes:
    """Return the part of an index entry's name that precedes the 00 and the id."""
    head = value[_DOUBLE.size : _DOUBLE.size + LABEL_BYTES]
    label = head.replace(b"\1", b"\1\2").replace(b"\0", b"\1\1")[:LABEL_BYTES]
    return INDEX.prefix + value[: _DOUBLE.size] + label
