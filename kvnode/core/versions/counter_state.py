"""What a counter is: totals of writers on top of a base. And its bytes, the value of its versions.

A *writer* is one life of whoever issues increments. It sends its new total, never "+1", with a
number that grows: so any attempt may arrive anywhere, any number of times. The *base* is what the
key was last put to (or that it was deleted), with a *cut*: the totals that this put had seen.

    number = base + all totals - all totals of the cut

    u8 format | u8 has (1 a base, 2 a value, 4 a cut, 8 that is sure) | u64 horizon, 16 folded
    base: u64 stamp | 16 write id | u64 expires ms | u64 touched | u32 bytes | value
    cut:  u64 horizon, 16 folded | u32 writers | (u64 writer, u64 number, i64 total), by writer
    u32 writers | likewise

Little-endian. A writer's name begins with the minute of its birth. All below the *horizon* are long
gone: `folded` is what they came to.

Laws: `merge` is commutative, associative and idempotent, and loses no total: of each writer the
greatest number counts, whatever the stamps. Of two puts the newer is the base. Of one put that was
tried at several coordinators the cut of who had asked r owners counts; of several such only what
all of them had seen: a late one may have seen increments that were made after the first was
acknowledged.
Tests: tests/unit/core/versions/test_counter_state.py, tests/property/test_counter_laws.py; with
cuts, lost disks and retries: tests/property/test_counter_histories.py.
Left out: which versions a record keeps of it (kvnode.core.versions.counter_read).
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any, NamedTuple, TypeVar

from kvnode.core.constants import COUNTER_WRITERS_MAX

TYPE = 1
"""Of the versions whose value is a counter's state."""
FORMAT = 1
_BASE, _VALUE, _CUT, _SURE = 1, 2, 4, 8
_HEAD = struct.Struct("<BB")
_PUT = struct.Struct("<Q16sQQI")
_FOLD = struct.Struct("<Q16sI")
_TOTAL = struct.Struct("<QQq")
_DIGITS_MAX = 40
_BIRTH_SHIFT = 37

Name = TypeVar("Name")


class NotCountable(Exception):
    """An increment cannot be made, whoever tries; the text says why."""


class WriterTotal(NamedTuple):
    """What one writer has added so far."""

    number: int
    """Of its increments, from 1; not each need have been heard of."""
    total: int


class WriterTotals(NamedTuple):
    """What all writers have added."""

    of: Mapping[int, WriterTotal]
    """By writer."""
    horizon: int = 0
    """Writers below it are folded."""
    folded: int = 0

    def sum(self) -> int:
        """Return all of it."""
        return self.folded + sum(each.total for each in self.of.values())

    def fold(self, horizon: int) -> WriterTotals:
        """Return the same with all writers below a horizon as one sum."""
        gone = sum(each.total for writer, each in self.of.items() if writer < horizon)
        of = {writer: each for writer, each in self.of.items() if writer >= horizon}
        return WriterTotals(of, max(horizon, self.horizon), self.folded + gone)


NO_TOTALS = WriterTotals({})


class CounterBase(NamedTuple):
    """What a put or a delete has set the counter to."""

    stamp: int
    write_id: bytes
    value: bytes | None
    """None: deleted."""
    expires_ms: int = 0
    cut: WriterTotals | None = None
    """None: the put had not heard of any counter."""
    is_sure: bool = False
    """r owners were asked for the cut: it has all that was acknowledged before the put began."""
    touched: int = 0
    """The stamp of the touch that gave it this expiry; 0: none."""

    def rank(self) -> int:
        """Return how much the cut of this attempt is worth beside that of another one. Where nobody
        had heard of a counter there was none, or the coordinator could have known."""
        return 2 if self.is_sure else self.cut is None


_NO_BASE = CounterBase(0, bytes(16), None)


class CounterState(NamedTuple):
    """The state of a counter at one holder. Never mutated."""

    base: CounterBase | None = None
    totals: WriterTotals = NO_TOTALS

    def shown(self, now_ms: int) -> bytes | None:
        """Return what a reader gets: digits, or the base itself if it is no number. None: it is
        absent."""
        base = self.base
        if base is None:
            return b"%d" % self.number()
        if 0 < base.expires_ms <= now_ms:
            return None
        cut = base.cut or NO_TOTALS
        if base.value is None and self.totals == cut:
            return None
        is_number = base.value is None or _number(base.value) is not None
        return b"%d" % self.number() if is_number else base.value

    def number(self) -> int:
        """Return what the counter has come to; a base that is no number counts as 0."""
        base = self.base or _NO_BASE
        start = _number(base.value) if base.value else 0
        return (start or 0) + self.totals.sum() - (base.cut or NO_TOTALS).sum()

    def is_over(self, now_ms: int) -> bool:
        """Say whether it had expired by cluster time `now_ms`."""
        return self.base is not None and 0 < self.base.expires_ms <= now_ms

    def add(self, writer: int, total: WriterTotal) -> CounterState:
        """Return the state with a writer's new total; the same if that is known. Raises:
        NotCountable."""
        base, totals = self.base, self.totals
        if base is not None and base.value is not None and _number(base.value) is None:
            raise NotCountable("the key holds a value that is no whole number")
        if writer < totals.horizon:
            raise NotCountable("this writer began so long ago that it does not count any more")
        known = totals.of.get(writer)
        if known is None and len(totals.of) >= COUNTER_WRITERS_MAX:
            text = f"{len(totals.of):,} writers have counted in this key lately, and no more may"
            raise NotCountable(f"{text}: have fewer processes count, or nodes for them (Increment)")
        if known is not None and known.number >= total.number:
            return self
        return CounterState(base, totals._replace(of={**totals.of, writer: total}))

    def put(self, base: CounterBase) -> CounterState:
        """Return the state after a put or delete, which has seen all of this one."""
        return merge(self, CounterState(base._replace(cut=self.totals), self.totals))

    def touch(self, stamp: int, expires_ms: int) -> CounterState:
        """Return the same with another expiry, unless it was put or touched later."""
        base = self.base or _NO_BASE
        if max(base.stamp, base.touched) >= stamp:
            return self
        return CounterState(base._replace(expires_ms=expires_ms, touched=stamp), self.totals)

    def fold(self, horizon: int) -> CounterState:
        """Return the same with all writers below a horizon as one sum. They must be gone, and this
        must be all that is held of them anywhere."""
        base = self.base
        if base is not None and base.cut is not None:
            base = base._replace(cut=base.cut.fold(horizon))
        return CounterState(base, self.totals.fold(horizon))


class RemoteCounterState(NamedTuple):
    """What other owners hold of a counter that is to be put."""

    held: CounterState
    is_sure: bool
    """r of them have answered."""


def merge(left: CounterState, right: CounterState) -> CounterState:
    """Return the least state that has all of both."""
    return CounterState(_newer(left.base, right.base), _join(left.totals, right.totals))


def outdone(states: Mapping[Name, bytes]) -> list[Name]:
    """Return which of these encoded states say nothing that another one does not; of equal ones all
    but the one whose name is greatest."""
    if len(states) < 2:
        return []
    counts = {name: decode(data) for name, data in states.items()}
    return [
        name
        for name, count in counts.items()
        if any(_is_within(name, count, other, counts[other]) for other in counts)
    ]


def _is_within(name: Any, count: CounterState, other: Any, beside: CounterState) -> bool:
    if name == other or merge(count, beside) != beside:
        return False
    return count != beside or bool(name < other)


def born_at(minute: int) -> int:
    """Return what the names of writers begin with that are born in a minute since 1970."""
    return minute << _BIRTH_SHIFT


def encode(count: CounterState) -> bytes:
    """Return the bytes: one state has one encoding."""
    base, parts = count.base, [b""]
    has = 0
    if base is not None:
        value = base.value or b""
        has = _BASE | _VALUE * (base.value is not None) | _CUT * (base.cut is not None)
        has |= _SURE * base.is_sure
        put = _PUT.pack(base.stamp, base.write_id, base.expires_ms, base.touched, len(value))
        parts += (put, value)
        parts += () if base.cut is None else (_pack(base.cut),)
    parts[0] = _HEAD.pack(FORMAT, has)
    return b"".join((*parts, _pack(count.totals)))


def decode(data: bytes) -> CounterState:
    """Return what `encode` was given. `data` is of a record whose checksums were compared."""
    form, has = _HEAD.unpack_from(data)
    assert form == FORMAT, "a newer format comes with a newer type"
    at, base = _HEAD.size, None
    if has & _BASE:
        stamp, write_id, expires_ms, touched, size = _PUT.unpack_from(data, at)
        at += _PUT.size + size
        value = data[at - size : at] if has & _VALUE else None
        cut = None
        if has & _CUT:
            cut, at = _unpack(data, at)
        base = CounterBase(stamp, write_id, value, expires_ms, cut, has & _SURE != 0, touched)
    return CounterState(base, _unpack(data, at)[0])


def _newer(left: CounterBase | None, right: CounterBase | None) -> CounterBase | None:
    if left is None or right is None:
        return left or right
    if left[:2] != right[:2]:
        return max(left, right, key=lambda base: base[:2])
    # The one touched last; of equal ones each may have begun it anew.
    touched, expires_ms = max((base.touched, base.expires_ms) for base in (left, right))
    kept, cut = max(left, right, key=CounterBase.rank), left.cut
    if left.rank() != right.rank():
        cut = kept.cut
    elif left.cut is not None and right.cut is not None:
        cut = _meet(left.cut, right.cut)
    return kept._replace(cut=cut, expires_ms=expires_ms, touched=touched)


def _join(left: WriterTotals, right: WriterTotals) -> WriterTotals:
    """What both know together."""
    if left.horizon < right.horizon:
        left, right = right, left
    of = dict(left.of)
    for writer, total in right.of.items():
        if writer >= left.horizon and total > of.get(writer, _NONE):
            of[writer] = total
    return left._replace(of=of)


def _meet(left: WriterTotals, right: WriterTotals) -> WriterTotals:
    """What each of two attempts of one put had seen."""
    if left.horizon != right.horizon:
        return max(left, right, key=lambda cut: cut.horizon)
    both = left.of.keys() & right.of.keys()
    of = {
        writer: min(total, right.of[writer]) for writer, total in left.of.items() if writer in both
    }
    return left._replace(of=of)


_NONE = WriterTotal(0, 0)


def _pack(totals: WriterTotals) -> bytes:
    folded = totals.folded.to_bytes(16, "little", signed=True)
    head = _FOLD.pack(totals.horizon, folded, len(totals.of))
    entries = (_TOTAL.pack(writer, *totals.of[writer]) for writer in sorted(totals.of))
    return b"".join((head, *entries))


def _unpack(data: bytes, at: int) -> tuple[WriterTotals, int]:
    horizon, folded, count = _FOLD.unpack_from(data, at)
    at += _FOLD.size
    end = at + count * _TOTAL.size
    of = {writer: WriterTotal(*total) for writer, *total in _TOTAL.iter_unpack(data[at:end])}
    return WriterTotals(of, horizon, int.from_bytes(folded, "little", signed=True)), end


def _number(value: bytes) -> int | None:
    """Return the whole number that these digits are; None if they are none."""
    digits = value[1:] if value[:1] in (b"-", b"+") else value
    return int(value) if digits.isdigit() and len(digits) <= _DIGITS_MAX else None
