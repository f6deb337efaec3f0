"""The client's hybrid logical clock (HLC), which follows the cluster's time and not this machine's.

Every frame from a node carries two times: the physical time, which this clock follows, and the
hybrid time, which new timestamps must exceed. Between frames the clock advances with the monotonic
clock, plus any time for which the machine was suspended. Otherwise the first put after a suspension
would lose to writes acknowledged during it.

Invariants:
- A tick is above every earlier tick and observed time, except for times that are further ahead of
  the nodes' physical time than the nodes accept (`max_skew`).
- Old observations expire. Otherwise the error of a fast monotonic clock, or of a briefly wrong node
  clock, would be passed between clients and nodes through timestamps forever.

See Kulkarni et al., "Logical Physical Clocks" (2014).
"""

from __future__ import annotations

from asyncio import AbstractEventLoop
from collections.abc import Callable, Iterable

from kvclient.bounds import BOUNDS, Bounds
from kvproto.formats.timestamps import LOGICAL_BITS
from kvproto.process.real_time import since_boot

_STEP_MS = 1_000
_A_SECOND = 1000 << LOGICAL_BITS


def slept_s(loop: AbstractEventLoop) -> float:
    """Return the seconds that an event loop's clock has not counted, because the machine was
    suspended or a test has frozen that clock.
    """
    return since_boot() - loop.time()


def middle_of(times: Iterable[int]) -> int:
    """Return the median of the nodes' times. With an even count, return the later of the two middle
    values.

    Erring late is safer: a write whose timestamp is too far ahead is only rejected, but one whose
    timestamp is too far behind may lose to the write that it should replace.
    """
    ordered = sorted(times, reverse=True)
    return ordered[(len(ordered) - 1) // 2]


class HybridClock:
    """A hybrid logical clock that generates the timestamps of the client's writes.

    It follows the median wall-clock time of the nodes, or the highest timestamp seen if that is
    later. Callers pass `now` in seconds of a monotonic clock. A timestamp has 64 bits: milliseconds
    since 1970, followed by 16 bits that order events within a millisecond.
    """

    __slots__ = (
        "_ahead_ms",
        "_before",
        "_fresh_ms",
        "_hybrid_ms",
        "_last",
        "_max_skew_ms",
        "_offsets",
        "_reported_ms",
        "_slept_s",
        "_until",
    )

    def __init__(
        self, bounds: Bounds = BOUNDS, *, slept_s: Callable[[], float] = lambda: 0.0
    ) -> None:
        self._max_skew_ms = int(bounds.skew_ms)
        self._fresh_ms = int(bounds.time_ms)
        self._slept_s = slept_s
        self._last = 0
        self._ahead_ms = 0
        """The offset of the nodes' physical time from the local monotonic clock."""
        self._offsets: dict[int, int] = {}
        """By node, the largest offset (ms) of its wall clock from the local clock seen in the
        current sampling period. The largest is the most accurate, since network delay lowers a
        sample.
        """
        self._until = 0
        """The local time (ms) at which the current sampling period ends and `_offsets` moves to
        `_before`.
        """
        self._before: dict[int, int] = {}
        self._reported_ms = self._hybrid_ms = 0
        """The offsets of the physical and the hybrid time in the latest report of any node."""

    @property
    def is_set(self) -> bool:
        """Whether a node has reported the time at least once."""
        return self._until > 0

    @property
    def max_skew_ms(self) -> int:
        """How far, in ms, the cluster allows clocks to differ."""
        return self._max_skew_ms

    def set_max_skew(self, skew_ms: float) -> None:
        """Set how far, in ms, a timestamp may be ahead of the nodes' wall-clock time."""
        self._max_skew_ms = int(skew_ms)

    def observe(self, hlc: int, wall_ms: int, now: float, node: int = 0) -> None:
        """Observe the time that a node reported.

        Args:
            hlc: The node's hybrid time.
            wall_ms: The node's physical time, in milliseconds since 1970.
            now: When the report arrived.
            node: The node's number; 0 if unknown.
        """
        at_ms = int((now + self._slept_s()) * 1000)
        if at_ms >= self._until:
            self._before = self._offsets if at_ms < self._until + self._fresh_ms else {}
            self._offsets, self._until = {}, at_ms + self._fresh_ms
        self._reported_ms = ahead_ms = wall_ms - at_ms
        self._hybrid_ms = (hlc >> LOGICAL_BITS) - at_ms
        known_ms = self._offsets.get(node, ahead_ms - 1)
        if ahead_ms - self._ahead_ms > _STEP_MS and self._has_stepped(node, ahead_ms):
            self._offsets, self._before = {}, {}
        # Also accept an offset that is much smaller than the known one: network delay cannot
        # explain it, so the node's clock was set back.
        if ahead_ms > known_ms or known_ms - ahead_ms > self._max_skew_ms:
            self._offsets[node] = ahead_ms
            self._ahead_ms = middle_of({**self._before, **self._offsets}.values())
        latest = (at_ms + self._ahead_ms + self._max_skew_ms) << LOGICAL_BITS
        if self._last > latest:
            self._last = 0  # The last timestamp is too far ahead, so it came from a wrong clock.
        if self._last < hlc <= latest:
            self._last = hlc

    def _has_stepped(self, node: int, ahead_ms: int) -> bool:
        """Return whether a node's time has stepped forward, as after a pause of this machine.

        The other nodes' earlier times are then outdated too, and must not outvote this one.
        """
        known_ms = self._offsets.get(node, self._before.get(node))
        return known_ms is not None and ahead_ms - known_ms > _STEP_MS

    def forget(self, node: int, now: float) -> None:
        """Discard the times that a node reported before it found that its clock is wrong."""
        self._offsets.pop(node, None)
        self._before.pop(node, None)
        if offsets := {**self._before, **self._offsets}:
            self._ahead_ms = middle_of(offsets.values())
            if self.is_too_far(self._last, now):
                self._last = 0

    def is_too_far(self, stamp: int, now: float) -> bool:
        """Return whether a timestamp is further ahead of the nodes' time than they accept."""
        return stamp >> LOGICAL_BITS > self.wall_ms(now) + self._max_skew_ms

    def wall_ms(self, now: float) -> int:
        """Return the nodes' estimated wall-clock time in Unix ms, by which they expire values."""
        return int((now + self._slept_s()) * 1000) + self._ahead_ms

    @property
    def unconfirmed_step_ms(self) -> int:
        """A step of the nodes' time that the latest response shows, but `wall_ms` does not yet."""
        step_ms = self._reported_ms - self._ahead_ms
        return step_ms if abs(step_ms) > _STEP_MS else 0

    def latest(self, now: float) -> int:
        """Return the nodes' estimated hybrid time, which follows the fastest of their clocks."""
        reported_ms = int((now + self._slept_s()) * 1000) + self._hybrid_ms
        return max(self.tick(now), reported_ms << LOGICAL_BITS)

    def tick(self, now: float, *, above: int = 0, count: int = 1) -> int:
        """Return a timestamp above all earlier ones and above `above`.

        This reserves `count` consecutive timestamps and returns the first. If `above` came from a
        wrong clock, later ticks do not follow it, because the nodes would refuse their writes.
        """
        assert self._until, "a timestamp was requested before any node reported the time"
        # Include the fraction of a millisecond, so that two clients rarely produce the same
        # timestamp.
        stamp = int((now + self._slept_s()) * _A_SECOND) + (self._ahead_ms << LOGICAL_BITS)
        if stamp <= self._last:
            stamp = self._last + 1
        if stamp <= above:
            if self.is_too_far(above, now):
                return above + 1
            stamp = above + 1
        self._last = stamp + count - 1
        return stamp
