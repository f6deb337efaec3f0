"""Shares a node's time between clients and bulk work, such as scans, hints and streaming.

Each request of a client reserves some time (`ClientLoad`). Outside the reserved time, bulk work
runs at full speed. Within it, bulk work pauses after each step for a multiple of its duration.

A step takes longer when any part of it is busy, whether that is this node, its disk, a peer or a
shared machine. The throttle therefore adapts without knowing the bottleneck. Background work takes
at most a quarter of the reserved time, and no pause exceeds a second.
"""

from __future__ import annotations

from kvnode.core.base.instants import Instant
from kvnode.core.constants import (
    PAGE_REST_TIMES,
    PAGE_REST_US,
    RESERVED_US,
    REST_TIMES,
    REST_US_MAX,
    SERVED_US,
)


class ClientLoad:
    """The time that clients' requests have reserved on this node.

    Reservations add up, so the reserved share of the time is proportional to the request rate.
    """

    __slots__ = ("reserved_until", "served_at")

    def __init__(self) -> None:
        self.served_at = self.reserved_until = -SERVED_US

    def add(self, now: Instant, requests: int) -> None:
        """Record requests that have arrived from clients, directly or through another node."""
        until = max(now, self.reserved_until) + requests * RESERVED_US
        self.served_at, self.reserved_until = now, min(until, now + SERVED_US)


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
