"""The client's hybrid logical clock (HLC), which follows the cluster's time and not this machine's.

Every frame from a node carries two times: the physical time, which this clock follows, and the
hybrid time, which new timestamps must exceed. Between frames the clock advances with the monotonic
clock, plus any time for which the machine was suspended. Otherwise the first put after a suspension
would lose to writes acknowledged during it.

Invariants:
- No two ticks are equal.
- A tick is above every earlier tick and observed time, except for times that are further ahead of
  the nodes' physical time than the nodes accept (`max_skew`).
- Old observations expire. Otherwise the error of a fast monotonic clock, or of a briefly wrong node
  clock, would be passed between clients and nodes through timestamps forever.

See Kulkarni et al., "Logical Physical Clocks" (2014).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from kvclient.bounds import BOUNDS, Bounds

LOGICAL_BITS = 16
_A_SECOND = 1000 << LOGICAL_BITS


_AWAKE_OR_NOT = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""A clock that keeps running during suspension: BOOTTIME on Linux, MONOTONIC on macOS."""


def slept_s() -> float:
    """Return the total time for which the event loop's clock has been suspended."""
    return time.clock_gettime(_AWAKE_OR_NOT) - time.monotonic()


def hlc_of_ms(ms: int) -> int:
    """Return the lowest HLC value of a time in milliseconds since 1970."""
    return ms << LOGICAL_BITS


def ms_of_hlc(hlc: int) -> int:
    """Return the milliseconds since 1970 of an HLC."""
    return hlc >> LOGICAL_BITS


def middle_of(times: Iterable[int]) -> int:
    """Return the median, or the later of two middle values.

    A timestamp too far ahead is merely refused, but one too far behind may lose to the write that
    it should replace.
    """
    ordered = sorted(times, reverse=True)
    return ordered[(len(ordered) - 1) // 2]


class HybridClock:
    """Follows the median physical time of the nodes, or the highest timestamp seen if that is
    later.

    Callers pass `now` in seconds of a monotonic clock. A timestamp has 64 bits: milliseconds since
    1970, followed by 16 bits that order events within a millisecond.
    """

    __slots__ = (
        "_ahead_ms",
        "_before",
        "_far",
        "_fresh_ms",
        "_last",
        "_offsets",
        "_slept_s",
        "_until",
    )

    def __init__(
        self, bounds: Bounds = BOUNDS, *, slept_s: Callable[[], float] = lambda: 0.0
    ) -> None:
        self._far = hlc_of_ms(int(bounds.skew_ms))
        self._fresh_ms = int(bounds.time_ms)
        self._slept_s = slept_s
        self._last = 0
        self._ahead_ms = 0
        """The offset of the nodes' physical time from the local monotonic clock."""
        self._offsets: dict[int, int] = {}
        """The largest offset observed for each node in this period. Smaller ones were delayed in
        transit.
        """
        self._until = 0
        """When the current period ends, and its offsets move to `_before`."""
        self._before: dict[int, int] = {}

    @property
    def is_set(self) -> bool:
        """Whether a node has reported the time at least once."""
        return bool(self._offsets)

    def set_max_skew(self, skew_ms: float) -> None:
        """Adopt the cluster's limit on how far a stamp may be ahead of the physical time."""
        self._far = hlc_of_ms(int(skew_ms))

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
        ahead_ms = wall_ms - at_ms
        known_ms = self._offsets.get(node, ahead_ms - 1)
        # Accept a much smaller offset too: network delay cannot explain it, so the clock was set
        # back.
        if ahead_ms > known_ms or hlc_of_ms(known_ms - ahead_ms) > self._far:
            self._offsets[node] = ahead_ms
            self._ahead_ms = middle_of({**self._before, **self._offsets}.values())
        latest = hlc_of_ms(at_ms + self._ahead_ms) + self._far
        if self._last > latest:
            self._last = 0  # that timestamp came from a wrong clock
        if self._last < hlc <= latest:
            self._last = hlc

    def wall_ms(self, now: float) -> int:
        """Return the nodes' physical time, which they use to decide expiry."""
        return int((now + self._slept_s()) * 1000) + self._ahead_ms

    def tick(self, now: float, *, above: int = 0, count: int = 1) -> int:
        """Return a timestamp above all earlier ones and above `above`.

        This reserves `count` consecutive timestamps and returns the first.
        """
        assert self._offsets, "a timestamp was requested before any node reported the time"
        # Include the fraction of a millisecond, so that two clients rarely produce the same
        # timestamp.
        stamp = int((now + self._slept_s()) * _A_SECOND) + hlc_of_ms(self._ahead_ms)
        if stamp <= self._last:
            stamp = self._last + 1
        if stamp <= above:
            stamp = above + 1
        self._last = stamp + count - 1
        return stamp
