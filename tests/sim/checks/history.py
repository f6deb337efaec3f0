"""The history of client operations: each key's writes in order, and what they require of reads.

This module determines which write supersedes which, as far as clients can know. A value identifies
its write. It never inspects a store; the checker passes in the dots that a write was given.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import reduce
from typing import NamedTuple

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import NodeNumber
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context, Dot, covers, join

OK, NOT_APPLIED, UNCERTAIN, FAILED = "ok", "not applied", "uncertain", "failed"
ABSENT = "absent"


class Level(NamedTuple):
    """A call's consistency level and region; see tests/sim/checks/levels.py."""

    name: str = ""
    """The level that the caller chose, or "" for the keyspace's."""
    region: str = ""
    first_epoch: int = 0
    """The oldest topology under which the call may have run."""
    last_epoch: int = 0
    """The newest one, or 0 if the call has not ended."""

    MOVED = "?"
    """The region of a call whose session moved before it ended."""


@dataclass(slots=True, eq=False)
class Write:
    """One put or delete as its caller sees it, over all its attempts."""

    key: StorageKey
    value: bytes | None
    """None for a delete."""
    is_explicit: bool
    seen: Context
    began_us: int
    write_ids: list[bytes] = field(default_factory=list)
    """The write's ids. It gets a new one with each new timestamp."""
    stamps: list[int] = field(default_factory=list)
    attempts: int = 0
    """The number of requests that reached a node."""
    ended_us: int | None = None
    outcome: str | None = None
    acked_us: int | None = None
    """When it was first acknowledged. It may have been repeated with a new timestamp afterwards."""
    may_lose: bool = False
    """Whether it was acknowledged despite a newer concurrent version, and kept its timestamp."""
    w: int = 0
    """The requested write quorum, or 0 for the keyspace's."""
    acked_dot: Dot | None = None
    """The dot of the version that was acknowledged, if that is unambiguous."""
    acked_context: Context = NOTHING_SEEN
    """The context in its acknowledgement: versions that it is known to have replaced."""
    client: int | None = None
    unseen: frozenset[Dot] = frozenset()
    """The siblings that the read on which this write is based did not return to its caller."""
    used_fallback: bool = False
    """An attempt reached its quorum only with the help of a fallback node."""
    level: Level = field(default_factory=Level)
    is_weak: bool = False
    """It was acknowledged with a lower w than its keyspace has, or has ever had."""

    def precedes(self, later: Write) -> bool:
        """Return whether this write was acknowledged before a plain put or delete began."""
        return (
            self.outcome == OK and not later.is_explicit and (self.ended_us or 0) < later.began_us
        )


@dataclass(slots=True, eq=False)
class Read:
    """One get as its caller sees it."""

    key: StorageKey
    began_us: int
    outcome: str | None = None
    value: bytes | None = None
    context: Context = NOTHING_SEEN
    """The merged context of all replica responses."""
    values: frozenset[bytes | None] = frozenset()
    """The values of all siblings in the response."""
    repaired: tuple[NodeNumber, ...] = ()
    r: int = 0
    """The requested read quorum, or 0 for the keyspace's."""
    ended_us: int | None = None
    client: int | None = None
    """The client's number, or None if the read was observed at the responding node."""
    shown: Context = NOTHING_SEEN
    """The context of the returned versions, which a put with this read's context replaces."""
    hidden: frozenset[Dot] = frozenset()
    """The siblings with other values. Empty if the keyspace returns siblings to the caller."""
    level: Level = field(default_factory=Level)
    has_overflowed: bool = False
    """Its session has exceeded its bounds and may have dropped what it knew of this key."""
    reset_us: int = -1
    """When its session last gave up writes of this key that no node holds any more."""


@dataclass(slots=True, eq=False)
class Touch:
    """One touch as its caller sees it."""

    began_us: int
    stamp: int = 0
    """The timestamp of the latest attempt."""
    expires_ms: int = 0
    outcome: str | None = None
    """The outcome. ABSENT means that the last attempt found no value to touch."""
    ended_us: int | None = None
    attempts: int = 0
    ended_ms: int = 0
    """An upper bound on the cluster's clock when the touch completed."""
    earlier: list[tuple[int, int]] = field(default_factory=list)
    """The timestamp and expiry of each attempt before the latest. Any of them may have applied."""

    @property
    def has_met_nothing(self) -> bool:
        """Whether it certainly changed no expiry.

        After a retry, ABSENT does not prove that: an earlier attempt may have touched the value.
        """
        return self.outcome == NOT_APPLIED or (self.outcome == ABSENT and self.attempts < 2)

    def is_surely_of(self, write: Write, before_us: int) -> bool:
        """Return whether it began after a write was acknowledged, and succeeded by `before_us`."""
        is_over = self.outcome == write.outcome == OK and (self.ended_us or 0) < before_us
        return is_over and (write.ended_us or 0) < self.began_us


class Acknowledged(NamedTuple):
    """What a set of acknowledged writes requires of a read."""

    seen: Context = NOTHING_SEEN
    """The versions that their writers had seen, and have therefore replaced."""
    tops: Mapping[int, int] = {}
    """The highest acknowledged counter of each actor."""

    def plus(self, write: Write) -> Acknowledged:
        """Return the requirements with one more write."""
        tops = self.tops
        if write.acked_dot is not None:
            actor, counter = write.acked_dot
            tops = {**tops, actor: max(counter, tops.get(actor, 0))}
        return Acknowledged(join(self.seen, write.seen), tops)

    def has_replaced(self, dots: list[Dot]) -> bool:
        """Return whether the writers had seen all versions of another write."""
        return bool(dots) and all(covers(self.seen, dot) for dot in dots)


class KeyHistory:
    """The writes of one key."""

    def __init__(self) -> None:
        self.writes: list[Write] = []
        """All writes, in the order in which they began."""
        self.of_value: dict[bytes | None, list[Write]] = {}
        self.expiring: dict[Write, None] = {}
        """The writes that have an expiry time."""
        self.touches: list[Touch] = []
        self.unsynced_lost: set[Write] = set()
        """Writes that a replica lost in a crash, in a keyspace with periodic durability."""
        self.losses_us: list[int] = []
        """The times at which a replica was found to have lost durable data of this key."""
        self.fallback_read_us = -1
        """When a coordinator last sent a read of this key to a fallback node."""
        self.acknowledged: list[Write] = []
        """The acknowledged writes, in the order of their acknowledgement."""
        self.unsettled: list[Write] = []
        """The acknowledged writes that had no successor at the last check."""
        self._ended_us: list[int] = []
        self._required = [Acknowledged()]
        """The requirements of the first zero, one, two ... acknowledged writes."""

    def add(self, write: Write) -> None:
        """Record a write that has begun."""
        self.writes.append(write)
        self.of_value.setdefault(write.value, []).append(write)

    def on_acknowledged(self, write: Write) -> None:
        """Record a write that was acknowledged."""
        assert write.ended_us is not None
        self.acknowledged.append(write)
        self._ended_us.append(write.ended_us)
        self._required.append(self._required[-1].plus(write))
        self.unsettled.append(write)

    def expiries(
        self, write: Write, own_ms: int, *, known_by_us: int = 0, may_miss: bool = True
    ) -> set[int]:
        """Return the expiry times that a reader may see for a write, in ms since 1970 (0: never).

        Args:
            write: The write.
            own_ms: The expiry that it was written with.
            known_by_us: The reader must see the touches that completed before this time.
            may_miss: Whether a touch may have renewed only a sibling, as this write had expired.
        """
        later = [
            touch
            for touch in self.touches
            if not touch.has_met_nothing and touch.stamp > write.stamps[-1]
        ]
        found = [(write.stamps[-1], own_ms)]
        for touch in sorted(later, key=lambda touch: touch.stamp):
            found += [each for each in touch.earlier if each[0] > write.stamps[-1]]
            may_be_over = any(0 < at_ms <= touch.ended_ms for _, at_ms in found)
            may_have_missed = may_miss and may_be_over and self._has_rival(write, touch)
            if touch.is_surely_of(write, known_by_us) and not may_have_missed:
                found = [each for each in found if each[0] == touch.stamp]
            found.append((touch.stamp, touch.expires_ms))
        return {at_ms for _, at_ms in found}

    def _has_rival(self, write: Write, touch: Touch) -> bool:
        """Return whether a touch may have found a sibling of this write."""
        is_plain = not (
            write.is_explicit or write.may_lose or write.used_fallback or self.losses_us
        )
        return any(
            not (is_plain and other.precedes(write))
            for other in self.writes
            if other is not write
            and other.value is not None
            and other.began_us <= (touch.ended_us or 0)
        )

    def before(
        self, instant_us: int, is_exempt: Callable[[Write], bool] | None = None
    ) -> tuple[list[Write], Acknowledged]:
        """Return the writes that were acknowledged before an instant, and their requirements.

        Writes for which `is_exempt` returns True are left out.
        """
        count = bisect_left(self._ended_us, instant_us)
        writes = self.acknowledged[:count]
        if is_exempt is not None:
            writes = [write for write in writes if not is_exempt(write)]
        if len(writes) == count:
            return writes, self._required[count]
        return writes, reduce(Acknowledged.plus, writes, Acknowledged())

    def has_lost_disk_between(self, first: Write, later: Write | Touch) -> bool:
        """Return whether a replica lost data in time to acknowledge `later` without `first`."""
        return any(first.began_us < at_us <= (later.ended_us or 0) for at_us in self.losses_us)


def is_seen_by(writes: Iterable[Write], dots: list[Dot]) -> bool:
    """Return whether the writer of any of these writes had seen one of these versions."""
    return any(covers(write.seen, dot) for write in writes for dot in dots)
