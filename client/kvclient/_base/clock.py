"""The client's clock: hybrid logical time of the cluster, never of this machine.

Decides what a write is stamped with. A node tells two times with all that it says: the physical
one, which this clock follows, and the hybrid one, which stamps must be above. In between, time
passes as the monotonic clock says, and also while the machine is suspended, when that stands still:
else the first put afterwards would lose to what was acknowledged meanwhile.

Laws: no two ticks are equal; a tick is above everything given and observed before, but for what is
further ahead of the nodes' physical time than they accept. What was told long ago does not count: a
monotonic clock that runs fast, or a time that nodes had for a moment, would else be handed on, by
stamps, from client to node to client, and never go away.
Tests: tests/unit/client/base/test_clock.py.
Source: Kulkarni et al., "Logical Physical Clocks" (2014); docs/client.md.
Left out: refusing what is stamped too far ahead; nodes do that (`max_skew`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from kvclient.bounds import BOUNDS, Bounds

LOGICAL_BITS = 16
_A_SECOND = 1000 << LOGICAL_BITS


_AWAKE_OR_NOT = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""Goes on while the machine is suspended: on Linux the one, on macOS the other."""


def slept_s() -> float:
    """Return for how long the clock of event loops has stood still so far."""
    return time.clock_gettime(_AWAKE_OR_NOT) - time.monotonic()


def hlc_of_ms(ms: int) -> int:
    """Return the first HLC of a millisecond since 1970."""
    return ms << LOGICAL_BITS


def ms_of_hlc(hlc: int) -> int:
    """Return the milliseconds since 1970 of an HLC."""
    return hlc >> LOGICAL_BITS


def middle_of(times: Iterable[int]) -> int:
    """Return the median; of two in the middle the later: a stamp too far ahead is refused, one too
    far behind may lose to what it should replace."""
    ordered = sorted(times, reverse=True)
    return ordered[(len(ordered) - 1) // 2]


class HybridClock:
    """The physical time that most nodes have, and the greatest stamp, if that is ahead of it.

    Times are seconds of a monotonic clock, handed in. 64 bits: milliseconds since 1970, then 16
    bits within one.
    """

    __slots__ = (
        "_ahead_ms",
        "_before",
        "_far",
        "_fresh_ms",
        "_last",
        "_slept_s",
        "_told",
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
        """How far the nodes' time is ahead of ours, which begins anywhere."""
        self._told: dict[int, int] = {}
        """The same by node, at most: what is less came late."""
        self._until = 0
        """When these become what was told before."""
        self._before: dict[int, int] = {}

    @property
    def is_set(self) -> bool:
        """Whether the cluster has told the time at least once."""
        return bool(self._told)

    def set_max_skew(self, skew_ms: float) -> None:
        """Adopt the cluster's limit on how far a stamp may be ahead of the physical time."""
        self._far = hlc_of_ms(int(skew_ms))

    def hear(self, hlc: int, wall_ms: int, now: float, node: int = 0) -> None:
        """A node told its time.

        Args:
            hlc: the hybrid one.
            wall_ms: the physical one, ms since 1970.
            now: when it came.
            node: the number of the node; 0: somebody's.
        """
        at_ms = int((now + self._slept_s()) * 1000)
        if at_ms >= self._until:
            self._before = self._told if at_ms < self._until + self._fresh_ms else {}
            self._told, self._until = {}, at_ms + self._fresh_ms
        ahead_ms = wall_ms - at_ms
        known_ms = self._told.get(node, ahead_ms - 1)
        # No answer is under way for so long that this would be why it tells so much less.
        if ahead_ms > known_ms or hlc_of_ms(known_ms - ahead_ms) > self._far:
            self._told[node] = ahead_ms
            self._ahead_ms = middle_of({**self._before, **self._told}.values())
        latest = hlc_of_ms(at_ms + self._ahead_ms) + self._far
        if self._last > latest:
            self._last = 0  # the clocks by which that was stamped were wrong
        if self._last < hlc <= latest:
            self._last = hlc

    def wall_ms(self, now: float) -> int:
        """Return the nodes' physical time, by which they judge what has expired."""
        return int((now + self._slept_s()) * 1000) + self._ahead_ms

    def tick(self, now: float, *, above: int = 0, count: int = 1) -> int:
        """Return a stamp above every one before it, and above one that the caller knows of; of
        `count` that follow each other, the first."""
        assert self._told, "a stamp before the cluster told the time"
        # With its fraction of a millisecond: hardly two clients give the same stamp.
        stamp = int((now + self._slept_s()) * _A_SECOND) + hlc_of_ms(self._ahead_ms)
        if stamp <= self._last:
            stamp = self._last + 1
        if stamp <= above:
            stamp = above + 1
        self._last = stamp + count - 1
        return stamp
