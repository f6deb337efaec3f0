"""Estimates when a node's disk will be full, from its free space over the last hours."""

from __future__ import annotations

from kvnode.core.messages import Instant

_STEP_US = 300_000_000
"""The shortest time between two samples, and the shortest from which a rate is computed."""
_SPAN_US = 6 * 3_600_000_000
_DAY_US = 86_400_000_000


class DiskForecast:
    """Takes a sample at startup and whenever it is consulted, so it needs no timer."""

    def __init__(self, free_bytes: int, now: Instant) -> None:
        self._samples = [(now, free_bytes)]
        """Two threads use this list, so it is replaced and never modified."""

    def days_left(self, free_bytes: int, now: Instant) -> float | None:
        """Return the days until no space is free, or None unless the free space is shrinking."""
        samples = self._samples
        if now - samples[-1][0] >= _STEP_US:
            old = sum(now - at >= _SPAN_US for at, _ in samples)
            self._samples = samples = [*samples[max(0, old - 1) :], (now, free_bytes)]
        since, before = samples[0]
        if now - since < _STEP_US or before <= free_bytes:
            return None
        return max(0, free_bytes) / (before - free_bytes) * (now - since) / _DAY_US
