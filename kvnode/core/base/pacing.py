"""Throttles background work: after each step it pauses for a multiple of the step's duration.

A step takes longer when any part of it is busy, whether that is this node, its disk, a peer or a
shared machine. The throttle therefore adapts without knowing the bottleneck. With the default
settings, background work takes at most a quarter of the time, and no pause exceeds a second.
"""

from __future__ import annotations

from kvnode.core.base.instants import Instant
from kvnode.core.constants import PAGE_REST_TIMES, PAGE_REST_US, REST_TIMES, REST_US_MAX


def rests_until(
    began: Instant, now: Instant, *, times: int = REST_TIMES, most_us: int = REST_US_MAX
) -> Instant:
    """Return when background work may resume after a step that ran from `began` until `now`."""
    return Instant(now + min(times * (now - began), most_us))


def page_rests_until(began: Instant, now: Instant) -> Instant:
    """Return when a client's scan may take its next step, after a step from `began` until `now`.

    The pause is shorter than for background work, because a client is waiting.
    """
    return rests_until(began, now, times=PAGE_REST_TIMES, most_us=PAGE_REST_US)


class RateLimit:
    """Spaces out work so that it stays within a rate, apart from a short burst after a pause."""

    __slots__ = ("_burst_us", "_free_at")

    def __init__(self, burst_us: float) -> None:
        """`burst_us` is how much unused time can be saved up."""
        self._burst_us = burst_us
        self._free_at = -burst_us

    def reserve(self, now: Instant, count: int, per_s: float) -> Instant:
        """Charge `count` units at a rate, and return the time from which they may be used."""
        self._free_at = max(self._free_at, now - self._burst_us) + 1e6 * count / per_s
        return Instant(max(now, round(self._free_at)))
