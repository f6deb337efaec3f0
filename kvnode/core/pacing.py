"""How the background yields to clients: after each stretch of work it rests several times as long.

A stretch takes longer the busier any part in it is: this node, its disk, a peer, or the machine
that they share. So nobody needs to know which it is, or how many of these there are.

Laws: at most a quarter of the time is spent on what rests as long as is usual; no rest exceeds a
second.
Tests: tests/unit/core/test_pacing.py. Left out: whether clients are served (kvnode.core.node).
"""

from __future__ import annotations

from kvnode.core.constants import PAGE_REST_TIMES, PAGE_REST_US, REST_TIMES, REST_US_MAX
from kvnode.core.messages import Instant


def rests_until(
    began: Instant, now: Instant, *, times: int = REST_TIMES, most_us: int = REST_US_MAX
) -> Instant:
    """Return until when to rest after a stretch that began then and has ended now: so many times as
    long as it took."""
    return Instant(now + min(times * (now - began), most_us))


def page_rests_until(began: Instant, now: Instant) -> Instant:
    """Return the same after a step of a listing, for which a client waits."""
    return rests_until(began, now, times=PAGE_REST_TIMES, most_us=PAGE_REST_US)
