"""The counter CRDT and its encoding: a total for each writer, on top of a base value.

A *writer* is one run of a client or node process that issues increments. A writer sends its new
total with a sequence number rather than a delta, so a request can be retried on any node any number
of times. The *base* is the last put or delete of the key. The base's *cut* holds the totals that
this put or delete had seen, and therefore resets.

    number = base + all totals - all totals of the cut

Each increment adds a version, whose id (dot) also serves as its write id. The version's value is
the coordinator's whole counter state, including the new total. A put whose coordinator did not know
of the counter remains as an ordinary sibling, and acts as a base. A state is encoded as follows:

    head:   u8 format | u8 flags (1 has a base, 2 the base has a value, 4 the base has a cut,
            8 the cut was read from r replicas)
    base:   u64 timestamp | 16 write id | u64 expires ms | u64 touch timestamp | u32 bytes | value
    cut:    u64 horizon | i128 folded | u32 writers | (u64 writer, u64 number, i64 total), by writer
    totals: the same layout as the cut
    header: only if the key has been a typed key (kvnode.core.versions.types.header)

Format 2 is used only if a total has a fraction. The cut and the totals then hold the whole parts,
and each is followed by u64 fractions in `amounts.UNITS`: that of `folded`, and one for each writer.

Integers are little-endian. Writer ids are ordered by the time at which they end. Writers below the
*horizon* have ended, and `folded` is the sum of their totals
(kvnode.core.versions.types.counter_cleanup).

While the header was created after the last put or delete, it hides the base and the totals. The
key is then a typed key, or absent.

Invariants:
- `merge` is commutative, associative and idempotent.
- No total is lost: each writer's highest sequence number wins, regardless of timestamps.
- The newer of two puts is the base.
- If a put was retried at several coordinators, a cut that was read from r replicas wins. Several
  such cuts are intersected, because a late attempt may have seen increments made after the first
  attempt was acknowledged.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from functools import lru_cache
from operator import attrgetter
from typing import NamedTuple

from kvnode.core.constants import COUNTER_WRITERS_MAX
from kvnode.core.typed_keys import TYPED_MARK
from kvnode.core.versions.dvvset import Version
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.paxos_note import is_proposal
from kvnode.core.versions.types import header as headers
from kvnode.core.versions.types.base import Crdt
from kvnode.core.versions.types.header import Header, cleared_by
from kvproto.formats.amounts import UNITS, Amount, amount_in, value_text
from kvproto.formats.reasons import ErrorWithReason, Reason

FORMAT, _WITH_FRACTIONS = 1, 2
_BASE, _VALUE, _CUT, _SURE = 1, 2, 4, 8
_HEAD = struct.Struct("<BB")
_PUT = struct.Struct("<Q16sQQI")
_FOLD = struct.Struct("<Q16sI")
_TOTAL = struct.Struct("<QQq")
_total_of: Callable[[WriterTotal], Amount] = attrgetter("total")
_new = tuple.__new__  # Builds a named tuple in half the time that its constructor takes.
_DECODED_MAX = 16
"""How many decoded states are cached. One write needs the same two states several times."""
CLOSED_ID = b"\xff" * 16
"""The write id of the base that the cleanup job gives a deleted or expired counter."""
WRITER_HAS_ENDED = (
    "the id under which this client increments counters (its writer id) has expired; "
    "retry with a new one"
)


class NotCountable(ErrorWithReason):
    """An increment is impossible, and a retry cannot succeed."""


class WriterTotal(NamedTuple):
    """The sum of the increments that one writer (a client or node process) has made to a
    counter.
    """

    number: int
    """The sequence number of the writer's latest increment. Numbers start at 1 and may have
    gaps.
    """
    total: Amount


class WriterTotals(NamedTuple):
    """The running totals of all writers (incrementing clients and nodes) of one counter."""

    of: Mapping[int, WriterTotal]
    """The running total of each writer, by writer id."""
    horizon: int = 0
    """The lowest writer id that is still tracked separately. Writers with lower ids have expired,
    and their totals are summed in `folded`.
    """
    folded: Amount = 0

    def sum(self) -> Amount:
        """Return the sum of all writers' totals, including those of expired writers."""
        return sum(map(_total_of, self.of.values()), self.folded)

    def fold(self, horizon: int) -> WriterTotals:
        """Return a copy in which the totals of all writers with ids below `horizon` are replaced by
        one sum.
        """
        gone = sum(each.total for writer, each in self.of.items() if writer < horizon)
        of = {writer: each for writer, each in self.of.items() if writer >= horizon}
        return WriterTotals(of, max(horizon, self.horizon), self.folded + gone)


NO_TOTALS = WriterTotals({})


class CounterBase(NamedTuple):
    """The value that the last put or delete gave the counter."""

    stamp: int
    write_id: bytes
    value: bytes | None
    """The value that the put wrote, or None if the counter was deleted."""
    expires_ms: int = 0
    cut: WriterTotals | None = None
    """The writers' totals that the put had seen and therefore resets. These totals are subtracted
    from the counter. None if the put's coordinator did not know that the key was a counter.
    """
    is_sure: bool = False
    """Whether the totals in `cut` were read from a quorum, and so include every earlier increment
    that a read at the put's consistency level must see.
    """
    touched: int = 0
    """The timestamp of the touch (TTL update) that set the expiry, or 0 if there was none."""

    def rank(self) -> int:
        """Rank this attempt of a retried put by the reliability of its `cut`, the totals to reset.

        A cut that was read from r replicas ranks highest. An attempt without a cut ranks next,
        because it knew of no counter. A cut that was read from fewer replicas ranks lowest.
        """
        return 2 if self.is_sure else self.cut is None


_NO_BASE = CounterBase(0, bytes(16), None)
_NO_HEADER = Header()


class CounterState(NamedTuple):
    """The immutable state of a counter on one replica."""

    base: CounterBase | None = None
    totals: WriterTotals = NO_TOTALS
    header: Header | None = None
    """Set once the key has been a typed key. Its `created` is never 0."""

    def full_header(self) -> Header:
        """Return the key's header, in which the last put or delete has raised the watermark.

        A touch of the value that has replaced a typed key sets the header's expiry too, because a
        concurrent add can have left a member, for which the cleanup job restores the type.
        """
        header, base = self.header or _NO_HEADER, self.base or _NO_BASE
        cleared = cleared_by(base.stamp)
        if 0 < header.created <= cleared < base.touched:
            header = header.touch(base.touched, base.expires_ms)
        return header._replace(cleared=cleared) if cleared > header.cleared else header

    def ruling_header(self) -> Header | None:
        """Return the full header if it is newer than the last put or delete, and otherwise None."""
        header = self.header
        if header is None or (self.base and cleared_by(self.base.stamp) >= header.created):
            return None
        return self.full_header()

    def sweep_due(self) -> int | None:
        """Return the cutoff from which the key's members need a sweep, or None for never."""
        return None if self.header is None else self.full_header().sweep_due()

    def value(self, now_ms: int) -> bytes | None:
        """Return the value that a read of the counter sees.

        The result is the count in decimal digits, or None if the counter is deleted or expired. If
        the last put wrote something other than a number, or nothing was added since, the result is
        that put's value. The value of a typed key is `TYPED_MARK` and its type.
        """
        if self.header is not None and (header := self.ruling_header()) is not None:
            key_type = header.type_at(now_ms)
            return None if key_type is None else TYPED_MARK + key_type.letter
        base = self.base
        if base is None:
            return value_text(self.number())
        if 0 < base.expires_ms <= now_ms:
            return None
        if not self.has_increments():
            return base.value
        is_number = base.value is None or amount_in(base.value) is not None
        return value_text(self.number()) if is_number else base.value

    def has_increments(self) -> bool:
        """Return whether the key has been incremented since its last put or delete."""
        cut = self.cut()
        return self.totals.of != cut.of or self.totals.folded != cut.folded

    def is_plain(self) -> bool:
        """Return whether the last put or delete alone determines the key's value."""
        return self.base is not None and not self.ruling_header() and not self.has_increments()

    def restarted(self, now_ms: int, expires_ms: int, *, is_sure: bool) -> CounterState:
        """Return the state from which a key that is absent starts again.

        The new base depends only on the old state, so concurrent restarts merge as one put.
        """
        base, write_id = self.base or _NO_BASE, _NO_BASE.write_id
        if (header := self.ruling_header()) is not None:
            stamp = header.least_stamp(now_ms) + 1
        else:
            stamp = max(timestamp(base.expires_ms), base.stamp + 1)
            # Only a closed counter's own base has this id, and takes over the expiry of a touch.
            write_id = write_id if base.write_id == CLOSED_ID else base.write_id
        return self.put(CounterBase(stamp, write_id, None, expires_ms, is_sure=is_sure))

    def number(self) -> Amount:
        """Return the count: the value of the last put plus all increments since.

        A put of something other than a number counts as 0.
        """
        if (base := self.base) is None:
            return self.totals.sum()
        start = amount_in(base.value) if base.value else 0
        return (start or 0) + self.totals.sum() - self.cut().sum()

    def cut(self) -> WriterTotals:
        """Return the totals that the last put or delete has reset.

        A fold also folds the cut. A cut with a lower horizon therefore belongs to a put that the
        fold did not see. That put came after the folded writers had ended, so it resets them all.
        """
        cut, totals = self.base.cut if self.base else None, self.totals
        if cut is None:
            return NO_TOTALS
        if cut.horizon >= totals.horizon or not (cut.of or cut.folded):
            return cut
        return cut.fold(totals.horizon)._replace(folded=totals.folded)

    def is_expired(self, now_ms: int) -> bool:
        """Return whether the counter has expired at cluster time `now_ms`."""
        return self.base is not None and 0 < self.base.expires_ms <= now_ms

    def add(self, writer: int, total: WriterTotal) -> CounterState:
        """Return the state with a writer's new running total. An outdated total changes nothing.

        Raises:
            NotCountable: The value is not an integer, the writer has expired, or the key has too
                many writers.
        """
        base, totals = self.base, self.totals
        if base is not None and base.value is not None and not self._takes(base.value, total.total):
            raise NotCountable("the key's value is not an integer")
        if writer < totals.horizon:
            raise NotCountable(WRITER_HAS_ENDED, Reason.WRITER_EXPIRED)
        known = totals.of.get(writer)
        if known is None and len(totals.of) >= COUNTER_WRITERS_MAX:
            text = (
                f"the counter has reached its limit of {len(totals.of):,} recent writers (clients "
                "that increment it)"
            )
            raise NotCountable(
                f"{text}; increment it from fewer processes, or use the Increment RPC"
            )
        if known is not None and known.number >= total.number:
            return self
        totals = _new(WriterTotals, ({**totals.of, writer: total}, totals.horizon, totals.folded))
        return _new(CounterState, (base, totals, self.header))

    def _takes(self, start: bytes, total: Amount) -> bool:
        """Return whether a total can be added, given the last put. An int needs an integer."""
        if (amount := amount_in(start)) is None:
            return False
        return type(amount) is int or type(total) is not int or b"." not in (self.value(0) or b"")

    def put(self, base: CounterBase) -> CounterState:
        """Return the state after a put or delete that resets all increments in this state."""
        return merge(self, CounterState(base._replace(cut=self.totals), self.totals))

    def touch(self, stamp: int, expires_ms: int) -> CounterState:
        """Return the state after a touch (a TTL update), which is ignored if a put or touch with a
        later timestamp has been applied.
        """
        if (header := self.ruling_header()) is not None:
            return self._replace(header=header.touch(stamp, expires_ms))
        base = self.base or _NO_BASE
        if max(base.stamp, base.touched) >= stamp:
            return self
        return self._replace(base=base._replace(expires_ms=expires_ms, touched=stamp))

    def fold(self, horizon: int) -> CounterState:
        """Return the state with the totals of all writers with ids below `horizon` replaced by one
        sum.

        Those writers must have expired, and this state must include their final totals.
        """
        base = self.base
        if base is not None and base.cut is not None:
            base = base._replace(cut=self.cut().fold(horizon), is_sure=True)
        return CounterState(base, self.totals.fold(horizon), self.header)


def merge(left: CounterState, right: CounterState) -> CounterState:
    """Merge two counter states (the CRDT join)."""
    header = left.header or right.header
    if left.header is not None and right.header is not None:
        header = headers.merge(left.header, right.header)
    base = _newer(left.base, right.base)
    return _new(CounterState, (base, _join(left.totals, right.totals), header))


def encode(state: CounterState) -> bytes:
    """Return the canonical encoding of a state."""
    base, parts, has = state.base, [b""], 0
    has_fractions = _has_fractions(state.totals) or _has_fractions(base.cut if base else None)
    pack = _pack_with_fractions if has_fractions else _pack
    if base is not None:
        value = base.value or b""
        has = _BASE | _VALUE * (base.value is not None) | _CUT * (base.cut is not None)
        has |= _SURE * base.is_sure
        put = _PUT.pack(base.stamp, base.write_id, base.expires_ms, base.touched, len(value))
        parts += (put, value)
        parts += () if base.cut is None else (pack(base.cut),)
    parts[0] = _HEAD.pack(_WITH_FRACTIONS if has_fractions else FORMAT, has)
    parts.append(pack(state.totals))
    if state.header is not None:
        parts.append(headers.encode(state.header))
    return b"".join(parts)


@lru_cache(maxsize=_DECODED_MAX)
def decode(data: bytes) -> CounterState:
    """Decode a state. The caller must have verified the record's checksums."""
    form, has = _HEAD.unpack_from(data)
    assert form in (FORMAT, _WITH_FRACTIONS), "a format needs a feature level on every node"
    unpack = _unpack if form == FORMAT else _unpack_with_fractions
    at, base = _HEAD.size, None
    if has & _BASE:
        stamp, write_id, expires_ms, touched, size = _PUT.unpack_from(data, at)
        at += _PUT.size + size
        value = data[at - size : at] if has & _VALUE else None
        cut = None
        if has & _CUT:
            cut, at = unpack(data, at)
        base = CounterBase(stamp, write_id, value, expires_ms, cut, has & _SURE != 0, touched)
    totals, at = unpack(data, at)
    return _new(CounterState, (base, totals, headers.decode(data, at) if at < len(data) else None))


def _newer(left: CounterBase | None, right: CounterBase | None) -> CounterBase | None:
    if left is None or right is None:
        return left or right
    if left[:2] != right[:2]:
        winner, loser = (left, right) if left[:2] > right[:2] else (right, left)
        return _with_later_touch(winner, loser) if winner.write_id == CLOSED_ID else winner
    # Both bases are attempts of the same put. Use the expiry of the latest touch (TTL update).
    # Without a touch, use the later expiry, because each attempt may have restarted the TTL.
    touched, expires_ms = max((base.touched, base.expires_ms) for base in (left, right))
    kept, cut = max(left, right, key=CounterBase.rank), left.cut
    if left.rank() != right.rank():
        cut = kept.cut
    elif left.cut is not None and right.cut is not None:
        cut = _meet(left.cut, right.cut)
    return kept._replace(cut=cut, expires_ms=expires_ms, touched=touched)


def _with_later_touch(winner: CounterBase, loser: CounterBase) -> CounterBase:
    """Return the base of a closed counter, with the expiry of a later touch of an older base.

    That touch was made where the tombstone had not arrived yet, or was already purged.
    """
    if loser.touched <= max(winner.stamp, winner.touched):
        return winner
    return winner._replace(expires_ms=loser.expires_ms, touched=loser.touched)


def _join(left: WriterTotals, right: WriterTotals) -> WriterTotals:
    """Merge two sets of counter totals, keeping each writer's total with the higher sequence
    number.
    """
    if left.horizon < right.horizon:
        left, right = right, left
    of = dict(left.of)
    for writer, total in right.of.items():
        if writer >= left.horizon and total > of.get(writer, _NONE):
            of[writer] = total
    return _new(WriterTotals, (of, left.horizon, left.folded))


def _meet(left: WriterTotals, right: WriterTotals) -> WriterTotals:
    """Intersect the counter totals that two attempts of one put had seen, keeping each writer's
    earlier total.
    """
    if left.horizon != right.horizon:
        return max(left, right, key=lambda cut: cut.horizon)
    both = left.of.keys() & right.of.keys()
    of = {
        writer: min(total, right.of[writer]) for writer, total in left.of.items() if writer in both
    }
    return left._replace(of=of)


_NONE = WriterTotal(0, 0)


def _pack(totals: WriterTotals) -> bytes:
    folded = (totals.folded // 1).to_bytes(16, "little", signed=True)
    head = _FOLD.pack(totals.horizon, folded, len(totals.of))
    entries = [
        _TOTAL.pack(x, number, total // 1) for x, (number, total) in sorted(totals.of.items())
    ]
    return b"".join((head, *entries))


def _unpack(data: bytes, at: int) -> tuple[WriterTotals, int]:
    horizon, folded, count = _FOLD.unpack_from(data, at)
    at += _FOLD.size
    end = at + count * _TOTAL.size
    of = {}
    for writer, number, total in _TOTAL.iter_unpack(data[at:end]):
        of[writer] = _new(WriterTotal, (number, total))
    return _new(WriterTotals, (of, horizon, int.from_bytes(folded, "little", signed=True))), end


def _has_fractions(totals: WriterTotals | None) -> bool:
    if totals is None or type(totals.sum()) is int:
        return False
    return any(each % 1 for each in (totals.folded, *map(_total_of, totals.of.values())))


def _pack_with_fractions(totals: WriterTotals) -> bytes:
    amounts = [totals.folded, *[each.total for _, each in sorted(totals.of.items())]]
    fractions = [int(each % 1 * UNITS) for each in amounts]
    return _pack(totals) + struct.pack(f"<{len(fractions)}Q", *fractions)


def _unpack_with_fractions(data: bytes, at: int) -> tuple[WriterTotals, int]:
    (whole, horizon, folded), at = _unpack(data, at)
    layout = struct.Struct(f"<{len(whole) + 1}Q")
    first, *others = [each and Fraction(each, UNITS) for each in layout.unpack_from(data, at)]
    of = {
        writer: WriterTotal(number, total + fraction)
        for (writer, (number, total)), fraction in zip(whole.items(), others, strict=True)
    }
    return WriterTotals(of, horizon, folded + first), at + layout.size


class Counter(Crdt[CounterState]):
    """The counter value type, which adapts `CounterState` to the `Crdt` interface."""

    tag = 1
    rule = "a counter: all versions are merged"
    empty = CounterState()
    merge = staticmethod(merge)
    encode = staticmethod(encode)
    decode = staticmethod(decode)

    def value(self, state: CounterState, now_ms: int) -> tuple[bytes | None, int]:
        """Return the counter's value (None if absent), and its expiry in ms (0 for none)."""
        if state.header is not None and (header := state.ruling_header()) is not None:
            return state.value(now_ms), header.expiry
        return state.value(now_ms), state.base.expires_ms if state.base else 0

    def is_tombstone(self, state: CounterState) -> bool:
        """Return whether the counter is deleted, and has no writers, folded sum or expiry.

        The members of a former typed key must also have been swept.
        """
        base, totals, header = state
        if totals.of or totals.folded or base is None:
            return False
        if header is not None and (state.ruling_header() or state.sweep_due()):
            return False
        return not base.expires_ms and state.value(0) is None

    def state_of(self, versions: Sequence[Version]) -> CounterState:
        """Merge a key's versions into one state.

        A conditional write takes over the cut of the base that it replaces, so increments that were
        reset stay so (kvnode.core.requests.conditional.remnants).
        """
        for proposal in versions:
            if proposal.extension and is_proposal(proposal.extension):
                break
        else:
            return super().state_of(versions)
        state = super().state_of([one for one in versions if one is not proposal])
        old, new = state.base or _NO_BASE, self.from_put(proposal).base
        assert new is not None
        if new.stamp <= old.stamp:
            return state
        return state._replace(base=new._replace(cut=old.cut, is_sure=old.is_sure))

    def from_put(self, version: Version) -> CounterState:
        """Return a counter state that starts from this put or delete, and resets no increments."""
        if version.is_tombstone:  # Its expiry time, if any, must not end concurrent increments.
            return CounterState(CounterBase(version.timestamp, version.write_id, None))
        base = CounterBase(version.timestamp, version.write_id, version.value, version.expires_ms)
        return CounterState(base)


COUNTER = Counter()
