"""What a home remembers about its lists, so that it need not step over their tombstones.

The memory only saves time. No item is handed out without a conditional write, and a pass over the
whole list (kvnode.redis.typed.lists.passes) corrects whatever another node has changed.

Invariants:
- Every item that the home knows of lies in one of the list's stretches.
- An item that is being added or removed is in `in_flight`, is not counted, and is skipped by scans.
- The length counts the items above `watermark`. An expiry takes no latch, so a command or a pass
  can have read another watermark. It then invalidates the memory.
- A scan's result is older than the changes that its `Watch` has recorded, so those take precedence.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.list_entries import FIRST, LAST, after, distance, offset_of, position

LISTS_REMEMBERED_MAX = 8_192
"""The most idle lists that a node remembers. It forgets the one that it has used least recently."""
STRETCHES_MAX = 16
"""The most stretches of one list. Beyond that, the two that are closest are joined."""
CLAIMS_REMEMBERED_MAX = 512
"""The most claims that a home remembers for one list. A pass finds the others."""
_NEVER_MS = 1 << 62


class Stretches:
    """The disjoint ranges [start, end) of a list that may hold items. The rest holds none."""

    __slots__ = ("ranges",)

    def __init__(self) -> None:
        self.ranges: list[tuple[bytes, bytes]] = []

    def around(self, name: bytes) -> tuple[bytes, bytes] | None:
        """Return the stretch that contains a name."""
        at = bisect_right(self.ranges, (name, LAST))
        return self.ranges[at - 1] if at and name < self.ranges[at - 1][1] else None

    def beyond(self, place: bytes, is_reverse: bool) -> tuple[bytes, bytes] | None:
        """Return the part of the next stretch that a walk reaches from a place."""
        if is_reverse:
            return next(((a, min(b, place)) for a, b in reversed(self.ranges) if a < place), None)
        return next(((max(a, place), b) for a, b in self.ranges if b > place), None)

    def cover(self, start: bytes, end: bytes) -> None:
        """Note that a range may hold items."""
        apart = []
        for a, b in self.ranges:
            if b < start or a > end:
                apart.append((a, b))
            else:
                start, end = min(a, start), max(b, end)
        self._keep(sorted([*apart, (start, end)]))

    def cut(self, start: bytes, end: bytes) -> None:
        """Note that a range, which must not be empty, holds no item."""
        parts = [p for a, b in self.ranges for p in ((a, min(b, start)), (max(a, end), b))]
        self._keep([(a, b) for a, b in parts if a < b])

    def _keep(self, ranges: list[tuple[bytes, bytes]]) -> None:
        if len(ranges) > STRETCHES_MAX:
            gaps = range(1, len(ranges))
            at = min(gaps, key=lambda at: distance(ranges[at - 1][1], ranges[at][0]))
            ranges[at - 1 : at + 1] = [(ranges[at - 1][0], ranges[at][1])]
        self.ranges = ranges


@dataclass(slots=True, eq=False)
class Watch:
    """The changes that the home has made to a list since a scan began."""

    changed: dict[bytes, bool]
    """For each changed name after `counted_to`, whether it is an item now."""
    counted_to: bytes = b""
    count: int = 0
    """For a pass, the number of items up to `counted_to`."""


class KnownClaim(NamedTuple):
    """A claim that the home has made or seen. It may have been removed since."""

    command: bytes
    due_ms: int
    """When the claim counts as in doubt."""


class Loan(NamedTuple):
    """A copy of a list's memory that a command has taken."""

    number: bytes
    ended: asyncio.Event


@dataclass(slots=True, eq=False)
class Push:
    """A push whose items are being stored."""

    first: bytes
    watermark: int
    """That of its command, because the list can expire during a push."""
    uncounted: int
    length: int
    """The length of the list up to its last item."""


@dataclass(slots=True, eq=False)
class Taker:
    """A pop that waits for a scan to find its items."""

    count: int
    items: list[tuple[bytes, bytes, int]] | None = None


@dataclass(slots=True, eq=False)
class ListMemory:
    """What the home knows about one list."""

    generation: int = 0
    watermark: int = 0
    judged_ms: int = 0
    """The time by which `watermark` was judged. A pass uses it, and so never sees a new expiry."""
    created: int = 0
    """The header's `created` as this home has left it. Another home raises it."""
    retired: int = 0
    """The highest `created` that this home has retired."""
    newest: int = 0
    """The highest timestamp among the items and their positions."""
    length: int = 0
    """It means nothing unless `has_length`."""
    pushes: list[Push] = field(default_factory=list)
    stretches: Stretches = field(default_factory=Stretches)
    last_pushed: dict[bool, bytes] = field(default_factory=dict)
    """For each end, the last pushed name, as long as its stretch has no tombstone."""
    in_flight: dict[bytes, None] = field(default_factory=dict)
    watches: list[Watch] = field(default_factory=list)
    takers: dict[bool, list[Taker]] = field(default_factory=dict)
    claims: dict[bytes, KnownClaim] = field(default_factory=dict)
    claims_due_ms: int = _NEVER_MS
    """No claim is in doubt before this time."""
    users: int = 0
    """The number of running commands and passes. A list that has any is not forgotten."""

    is_counted: bool = False
    """Whether a pass has ended since the memory was last invalidated."""
    has_length: bool = False
    """Whether a pass or a measurement (kvnode.redis.typed.lists.lengths) has found the length."""
    measuring: asyncio.Event | None = None
    """Exists while a measurement runs, and is set when it ends."""
    measured_ms: int = 0
    invalidations: int = 0
    is_suspect: bool = False
    """Whether the length may be wrong, so that the next pass should come soon."""
    may_lack_pushes: bool = False
    """Whether a push took the list over, and so may have overlapped with another home's pushes."""
    is_takeover_unwritten: bool = False
    """Whether the write of this home's takeover failed, so the previous home may not know of it."""
    is_covered: bool = False
    """Until `is_counted`, whether the stretches contain all items."""
    surveyed: set[bool] = field(default_factory=set)
    """Until `is_counted`, the ends whose claims are known. Right is True."""
    recounted_ms: int = 0
    """When another home's changes last made this one start its count over."""
    passing: asyncio.Event | None = None
    """Exists while a pass runs, and is set when it ends."""
    pass_error: CommandError | None = None
    pass_began_ms: int = 0
    passed_ms: int = 0
    pass_took_ms: int = 0
    pass_pages: int = 0
    """The number of pages that the latest pass has requested."""

    loan: Loan | None = None
    """Set while a command of any node works with a copy (kvnode.redis.typed.lists.loans)."""
    changes: Counter[bytes] | None = None
    """Set in such a copy. For each name, it has the change of the length."""

    @property
    def is_empty(self) -> bool:
        """Whether the list is known to have no item."""
        if self.is_counted:
            return not self.length
        return self.is_covered and not self.stretches.ranges

    def knows_claims(self, is_right: bool) -> bool:
        """Return whether a scan has looked for the claims at one end."""
        return self.is_counted or is_right in self.surveyed

    def end_loan(self) -> None:
        """Let a pass go on."""
        if self.loan is not None:
            self.loan.ended.set()
            self.loan = None

    def invalidate(self) -> None:
        """Have the list counted again. The stretches stay, because a pass only adds some."""
        self.is_counted = self.has_length = self.is_covered = False
        self.invalidations += 1
        self.surveyed.clear()
        self.last_pushed.clear()

    def cover_uncounted(self) -> None:
        """Let scans look everywhere, if no pass has found out yet where the items are."""
        if not (self.is_counted or self.is_covered):
            self.stretches.cover(FIRST, LAST)
            self.is_covered = True

    def cover_since(self, stamp: int) -> None:
        """Let scans find the items that another home has pushed since a timestamp."""
        self.stretches.cover(FIRST, position(stamp, False, b""))
        self.stretches.cover(position(stamp, True, b""), LAST)
        self.surveyed.clear()

    def clear(self) -> None:
        """Note that the list has no items."""
        self.length, self.stretches.ranges, self.is_covered = 0, [], False
        self.last_pushed.clear()

    @contextmanager
    def watch(self) -> Iterator[Watch]:
        """Record the changes that are in flight, or that are made during the block."""
        self.watches.append(watch := Watch(dict.fromkeys(self.in_flight, False)))
        try:
            yield watch
        finally:
            self.watches.remove(watch)

    @contextmanager
    def pushing(self, first: bytes, count: int, watermark: int) -> Iterator[Push]:
        """Order a push among those in flight, which can arrive and end in any order."""
        push, is_right = Push(first, watermark, count, self.length + count), offset_of(first) > 0
        for other in self.pushes:
            if other.watermark != watermark:
                continue
            if (other.first > first) == is_right:
                other.length += count
            else:
                push.length += other.uncounted
        self.pushes.append(push)
        try:
            yield push
        finally:
            self.pushes.remove(push)

    def begin_add(self, name: bytes) -> None:
        """Note that an item is about to be written."""
        self.in_flight[name] = None
        self._note(name, False, 0)

    def begin_removal(self, name: bytes) -> None:
        """Reserve an item that a scan has found, so that no other command of this home takes it."""
        self.in_flight[name] = None
        self.is_suspect |= self.is_counted and not self.length
        self._note(name, False, -1)
        if stretch := self.stretches.around(name):
            for end, pushed in list(self.last_pushed.items()):
                if stretch[0] <= pushed < stretch[1]:
                    del self.last_pushed[end]
            if stretch == (name, after(name)):
                self.stretches.cut(*stretch)

    def end_as_item(self, name: bytes, *, is_pushed: bool = False) -> None:
        """Count an item whose write has succeeded, or whose removal has had no effect."""
        self.in_flight.pop(name, None)
        self._note(name, True, 1)
        other = name
        if is_pushed:
            is_right = offset_of(name) > 0
            other, self.last_pushed[is_right] = self.last_pushed.get(is_right, name), name
        self.stretches.cover(min(name, other), after(max(name, other)))

    def end_as_gone(self, name: bytes) -> None:
        """Note that an item has been removed, or has not been written."""
        self.in_flight.pop(name, None)

    def end_as_unknown(self, name: bytes) -> None:
        """Leave it to the next scan whether a name holds an item."""
        self.in_flight.pop(name, None)
        self.stretches.cover(name, after(name))
        self.is_suspect = True
        for watch in self.watches:
            if name > watch.counted_to:
                watch.changed[name] = True  # A scan that has skipped it must not cut it out.

    def cut(self, start: bytes, end: bytes, watch: Watch) -> None:
        """Note that a scan has found no item in a range, apart from the names that it skipped."""
        if start >= end:
            return
        self.stretches.cut(start, end)
        for name, is_item in watch.changed.items():
            if is_item and start <= name < end:
                self.stretches.cover(name, after(name))

    def note_claim(self, name: bytes, command: bytes, due_ms: int) -> None:
        """Remember a claim, if there is room."""
        if name in self.claims or len(self.claims) < CLAIMS_REMEMBERED_MAX:
            self.claims[name] = KnownClaim(command, due_ms)
            self.claims_due_ms = min(self.claims_due_ms, due_ms)

    def take_due_claims(self, now_ms: int, most: int, again_ms: int) -> list[bytes]:
        """Return claims that are in doubt. They are due again at `again_ms` unless they end."""
        if now_ms < self.claims_due_ms:
            return []
        due = [*islice((name for name, each in self.claims.items() if each.due_ms <= now_ms), most)]
        for name in due:
            self.claims[name] = self.claims[name]._replace(due_ms=again_ms)
        self.claims_due_ms = min([each.due_ms for each in self.claims.values()], default=_NEVER_MS)
        return due

    def note_change(self, name: bytes, change: int) -> None:
        """Note that the borrower of the memory has added an item or removed one."""
        self._note(name, change > 0, change)

    def _note(self, name: bytes, is_item: bool, change: int) -> None:
        self.length = max(0, self.length + change)
        if self.changes is not None:
            self.changes[name] += change
        for watch in self.watches:
            if name <= watch.counted_to:
                watch.count += change
            else:
                watch.changed[name] = is_item


class ListMemories:
    """The memories of a node's lists, by keyspace and key."""

    def __init__(self) -> None:
        self._used: dict[Hashable, ListMemory] = {}
        self._idle: dict[Hashable, ListMemory] = {}

    def __len__(self) -> int:
        return len(self._used) + len(self._idle)

    @contextmanager
    def use(self, keyspace: str, key: bytes) -> Iterator[ListMemory]:
        """Return a list's memory, and keep it for the duration of the block."""
        name = keyspace, key
        memory = self._used.get(name) or self._idle.pop(name, None) or ListMemory()
        self._used[name] = memory
        memory.users += 1
        try:
            yield memory
        finally:
            memory.users -= 1
            if not memory.users:
                self._idle[name] = self._used.pop(name)
                if len(self._idle) > LISTS_REMEMBERED_MAX:
                    del self._idle[next(iter(self._idle))]
