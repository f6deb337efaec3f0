"""Reads a sorted set in the order of its scores.

Invariants:
- A member is returned at most once, and with the score that its own entry has. The index only says
  which members to read.
- Up to `CHECKED_ENTRIES` index entries are checked against their members before they are counted
  or skipped. More are trusted, so a stale one shifts a deep rank until it is deleted.
  Summaries are made from the members, so stale entries do not affect them.
"""

from __future__ import annotations

from typing import NamedTuple

from kvnode.core.constants import PAGE_KEYS, PAGE_KEYS_SMALL
from kvnode.core.jobs.summaries.summary import Question
from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import REQUESTS_PER_STEP, Steps
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import Member, TypedKey
from kvnode.redis.typed.summaries import (
    PLACES,
    SCANNED_MEMBERS,
    SIZE,
    Inquiry,
    count_members,
)
from kvnode.redis.typed.zsets.bounds import BOUNDS, usable_bounds
from kvnode.redis.typed.zsets.layout import (
    MEMBERS,
    Interval,
    Scored,
    entry_of,
    member_name_in,
    scored,
    tie_of,
)
from kvnode.redis.typed.zsets.repairs import repair_later

CHECKED_ENTRIES = 64
"""A count or an offset of up to this many index entries checks each against its member."""
_ADVICE = "read a smaller range, or use ZSCAN"

PLACES[KeyType.SORTED_SET] = entry_of


class Selection(NamedTuple):
    """At most `limit` members of an interval, after its first `offset`."""

    interval: Interval
    offset: int = 0
    limit: int | None = None
    is_flipped: bool = False
    """Whether the reply has the members in the opposite order."""


NOTHING = Selection(Interval(), limit=0)


class IndexReader:
    """One command's view of a sorted set's order. `open` must run before any other step.

    The arguments are those of `TypedKey`.
    """

    def __init__(self, session: Session, name: bytes, *, writes: bool = False) -> None:
        self.key = TypedKey(session, name, KeyType.SORTED_SET, writes=writes)
        self._bounds: Interval | None = None

    def open(self, *names: bytes) -> Steps[list[Member | None]]:
        """Open the key, and return the members with these names."""
        bounds, *found = yield from self.key.open([BOUNDS, *names])
        self._bounds = usable_bounds(self.key, bounds)
        return found

    def select(self, selection: Selection) -> Steps[list[Scored]]:
        """Return the members of a selection.

        Raises:
            CommandError: They are too many for one reply, or a read failed.
        """
        interval, offset, limit, is_flipped = selection
        if limit == 0:
            return []
        interval = self._bounded(interval)
        if offset > CHECKED_ENTRIES and not interval.tests:
            interval, offset = yield from self._skip(interval, offset)
        found = yield from self._collect(interval, None if limit is None else offset + limit)
        return found[offset:][::-1] if is_flipped else found[offset:]

    def at(self, interval: Interval, offset: int) -> Steps[Scored | None]:
        """Return the member that `offset` others precede in an interval, if there is one."""
        found = yield from self.select(Selection(interval, offset, 1))
        return found[0] if found else None

    def ranks(self, start: int, stop: int, *, is_reverse: bool) -> Steps[Selection]:
        """Return the members from one rank to another. Negative ranks count from the far end."""
        interval = whole = Interval(is_reverse=is_reverse)
        if (start < 0) == (stop < 0):
            limit = max(0, stop - start + 1)
            if start < 0:
                return Selection(whole.reversed(), -stop - 1, limit, is_flipped=True)
            return Selection(whole, start, limit)
        if start < 0:
            if (excluded := (yield from self.at(whole.reversed(), -start))) is not None:
                interval = interval.after(excluded)
            if (excluded := (yield from self.at(whole, stop + 1))) is not None:
                interval = interval.before(excluded)
            return Selection(interval)
        if stop == -1:
            return Selection(whole, start)
        excluded = yield from self.at(whole.reversed(), -stop - 2)
        return NOTHING if excluded is None else Selection(whole.before(excluded), start)

    def size(self) -> Steps[int]:
        """Return the number of members."""
        # The members are in the order of their hashes, so only the index can skip tombstones.
        return count_members(self.key, MEMBERS) if self._bounds is None else self.count(Interval())

    def count(self, interval: Interval) -> Steps[int]:
        """Return the number of members in an interval."""
        is_whole, interval = interval == Interval(), self._bounded(interval)
        if interval.start >= interval.end:
            return 0
        inquiry = Inquiry(self.key, SIZE if is_whole else Question(interval.start, interval.end))
        if not interval.tests and (answer := (yield from inquiry.before_scan())):
            return answer.total
        entries = yield from self.key.take(interval.span, CHECKED_ENTRIES + 1)
        if len(entries) <= CHECKED_ENTRIES:
            found: dict[bytes, Scored] = {}
            yield from self._check(entries, interval, found)
            return len(found)
        if interval.is_filtered:
            return len((yield from self._collect(interval, None)))
        if interval.tests:
            return (yield from self._count_with_ties(interval))
        rest = _past(interval, entries[-1].name)
        return (yield from inquiry.count(rest.span._replace(is_reverse=False), len(entries)))

    def _count_with_ties(self, interval: Interval) -> Steps[int]:
        """Count an interval by reading the members at its two ends, where its tests can fail."""
        total, rest = 0, interval._replace(is_reverse=False)
        for _ in range(2):
            for first in (yield from self.key.take(rest.span, 1)):
                if tie := tie_of(first.name):
                    total += len((yield from self._collect(rest.within(tie, tie + b"\1"), None)))
                    rest = rest.within(end=tie) if rest.is_reverse else rest.within(tie + b"\1")
            rest = rest.reversed()
        return total + (yield from self.count(rest._replace(tests=())))

    def _bounded(self, interval: Interval) -> Interval:
        return interval if self._bounds is None else interval.within(*self._bounds[:2])

    def _skip(self, interval: Interval, offset: int) -> Steps[tuple[Interval, int]]:
        """Pass over index entries. Return the rest of the interval, and the offset within that."""
        if (first := (yield from self._entry_at(interval, offset))) is None:
            return interval._replace(end=interval.start), 0
        # Within a tie the index has another order than the members, so all of the tie is read.
        low, high = (tie, tie + b"\1") if (tie := tie_of(first)) else (first, first + b"\0")
        rest = interval.within(end=high) if interval.is_reverse else interval.within(start=low)
        if not tie:
            return rest, 0
        passed = rest.within(first + b"\0") if rest.is_reverse else rest.within(end=first)
        return rest, (yield from self.count(passed))

    def _entry_at(self, interval: Interval, offset: int) -> Steps[bytes | None]:
        """Return the name of the index entry that `offset` others precede, if there is one."""
        position = -1 - offset if interval.is_reverse else offset
        inquiry = Inquiry(self.key, Question(interval.start, interval.end, position))
        answer = yield from inquiry.before_scan()
        limit, cursor = SCANNED_MEMBERS, b""
        while answer is None:
            entries, cursor = yield from self.key.page(
                interval.span, min(offset + 1, limit), cursor
            )
            if offset < len(entries):
                return entries[offset].name
            if not cursor:
                return None
            limit, offset = PAGE_KEYS, offset - len(entries)
            answer = yield from inquiry.after_page()
        return answer.place

    def _collect(self, interval: Interval, wanted: int | None) -> Steps[list[Scored]]:
        """Return the first `wanted` members of an interval, or all of them."""
        found: dict[bytes, Scored] = {}
        limit, cursor, size, last_tie = min(wanted or PAGE_KEYS, PAGE_KEYS_SMALL), b"", 0, b""
        while interval.start < interval.end:
            entries, cursor = yield from self.key.page(interval.span, limit, cursor)
            if entries:
                last = entries[-1].name
                covered = _up_to(interval, last) if cursor else interval
                size += yield from self._check(entries, covered, found)
                self.key.require_fits(len(found), size, _ADVICE)
                if wanted is not None and len(found) >= wanted:
                    # The rest of a tie may have members that precede those which were found.
                    last_tie = last_tie or tie_of(last)
                    if not last_tie or tie_of(last) != last_tie:
                        break
            if not cursor:
                break
            missing = PAGE_KEYS if wanted is None else wanted - len(found)
            limit = min(max(missing, min(2 * limit, REQUESTS_PER_STEP)), PAGE_KEYS)
        return sorted(found.values(), reverse=interval.is_reverse)[:wanted]

    def _check(
        self, entries: list[Member], covered: Interval, found: dict[bytes, Scored]
    ) -> Steps[int]:
        """Read the members of index entries, and add those that are in `covered` to `found`.

        A member whose score has just changed is thus returned at its new place, and not omitted.

        Returns:
            The size of the members that were added.
        """
        key, size = self.key, 0
        for start in range(0, len(entries), REQUESTS_PER_STEP):
            some = entries[start : start + REQUESTS_PER_STEP]
            names = [member_name_in(entry.name) for entry in some]
            results = yield from key.run(key.reads(names))
            stale = []
            for entry, name, result in zip(some, names, results, strict=True):
                member = key.member_in(name, result)
                place = b"" if member is None else entry_of(name, member.value)
                if place != entry.name:
                    stale.append((entry, result.timestamp))
                if member is not None and covered.start <= place < covered.end:
                    each = scored(member)
                    if not covered.tests or all(test(each) for test in covered.tests):
                        found[name] = each
                        size += len(member.value)
            key.require_fits(0, size, _ADVICE)
            if stale:
                repair_later(key, stale)
        return size


def _up_to(interval: Interval, entry: bytes) -> Interval:
    return interval.within(entry) if interval.is_reverse else interval.within(end=entry + b"\0")


def _past(interval: Interval, entry: bytes) -> Interval:
    return interval.within(end=entry) if interval.is_reverse else interval.within(entry + b"\0")
