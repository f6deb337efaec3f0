"""The node's monotonic clock and wall clock.

`now_us` never goes back and is for measuring durations. `wall_ms` may jump, so it never orders
events by itself; the core's hybrid clock does that. Tests can skew one node's wall clock
(kvnode.runtime.lifecycle.faults).
"""

from __future__ import annotations

import time

from kvnode.core.messages import Instant


class _Wall:
    offset_ms = 0


def now_us() -> Instant:
    """Return the monotonic time in microseconds."""
    return Instant(time.monotonic_ns() // 1_000)


def wall_ms() -> int:
    """Return the wall-clock time in milliseconds since 1970."""
    return time.time_ns() // 1_000_000 + _Wall.offset_ms


def set_wall_offset(offset_ms: int) -> None:
    """Skew this process's wall clock by `offset_ms`. 0 removes the skew."""
    _Wall.offset_ms = offset_ms
