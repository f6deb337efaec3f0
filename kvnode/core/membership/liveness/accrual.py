"""Tracks the heartbeat round-trip times of one link, so that its timeouts can adapt to them.

A round trip runs from sending a heartbeat to the first echo of it or of a later one, so a lost
frame appears as a longer round trip. This is a simplified phi accrual detector: it fits no
distribution, and uses the mean plus ten standard deviations. A single outlier is ignored.

See Hayashibara et al., "The phi accrual failure detector" (2004).
"""

from __future__ import annotations

from collections import deque
from itertools import islice

WINDOW = 256
"""The number of round-trip samples kept. They span 50 s at the normal heartbeat rate, or 13 s at
the faster rate that is used while a peer is slow to respond.
"""
_FEWEST = 4
"""The minimum number of round-trip samples needed for an estimate."""
_DEVIATIONS = 10
"""The number of standard deviations above the mean at which a round trip counts as abnormal.

On a link that loses frames, round-trip times are distributed geometrically, and one in 60,000
exceeds this threshold (a phi of 4.8). Normally distributed times practically never exceed it.
"""


class RoundTripWindow:
    """A sliding window of one link's round-trip times."""

    __slots__ = ("_longest_us", "_sum", "_sum_of_squares", "_window")

    def __init__(self) -> None:
        self._window: deque[int] = deque()
        self._sum = 0
        self._sum_of_squares = 0
        self._longest_us: int | None = None
        """The cached result of `longest_us`, which is read more often than the window changes."""

    def add(self, wait_us: int) -> None:
        """Add a round-trip time in microseconds."""
        self._longest_us = None
        self._window.append(wait_us)
        self._sum += wait_us
        self._sum_of_squares += wait_us * wait_us
        if len(self._window) > WINDOW:
            oldest = self._window.popleft()
            self._sum -= oldest
            self._sum_of_squares -= oldest * oldest

    def shortest_us(self) -> int:
        """Return the shortest of the latest round trips, which has the least queueing, or 0."""
        return min(islice(reversed(self._window), 2 * _FEWEST), default=0)

    def longest_us(self) -> int:
        """Return a round-trip time that this link practically never exceeds, or 0 if it is unknown.

        The longest sample is ignored, so that a single outlier has no effect.
        """
        if self._longest_us is None:
            self._longest_us = self._estimate()
        return self._longest_us

    def _estimate(self) -> int:
        n = len(self._window) - 1
        if n < _FEWEST:
            return 0
        longest = max(self._window)
        mean = (self._sum - longest) / n
        variance = max(0.0, (self._sum_of_squares - longest * longest) / n - mean * mean)
        return int(mean + _DEVIATIONS * variance**0.5)
