"""The node's clocks and timers.

`now_us` never goes back and is for measuring durations. `wall_ms` may jump, so it never orders
events by itself; the core's hybrid clock does that. Tests can skew one node's wall clock
(kvnode.lifecycle.faults).

The parts of the runtime that the simulator runs get their time and timers from a `Clock`. A real
node passes a `LoopClock`, and the simulator passes a clock with virtual time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Protocol

from kvnode.core.messages import Instant


class _Wall:
    offset_ms = 0


def now_us() -> Instant:
    """Return the monotonic time in microseconds."""
    # Calling Instant() would cost as much as reading the clock.
    return time.monotonic_ns() // 1_000  # type: ignore[return-value]


def wall_ms() -> int:
    """Return the wall-clock time in milliseconds since 1970."""
    return time.time_ns() // 1_000_000 + _Wall.offset_ms


def set_wall_offset(offset_ms: int) -> None:
    """Skew this process's wall clock by `offset_ms`. 0 removes the skew."""
    _Wall.offset_ms = offset_ms


class Timer(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None:
        """Prevent the callback from running."""


class Clock(Protocol):
    """A source of time that also schedules callbacks, all of which run on one thread."""

    def now_us(self) -> Instant:
        """Return the monotonic time in microseconds."""

    def wall_ms(self) -> int:
        """Return the wall-clock time in milliseconds since 1970."""

    def call_soon(self, callback: Callable[[], None], /) -> object:
        """Run a callback on the event loop's next pass."""

    def call_soon_threadsafe(self, callback: Callable[[], None], /) -> object:
        """Like `call_soon`, but any thread may call this."""

    def call_later(self, delay_s: float, callback: Callable[[], None], /) -> Timer:
        """Run a callback after a delay in seconds."""


class LoopClock:
    """The `Clock` of a real node: the system's clocks and the running asyncio loop."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        # These are bound directly, because a forwarding method would add a call to every use.
        self.now_us = now_us
        self.wall_ms = wall_ms
        self.call_soon = loop.call_soon
        self.call_soon_threadsafe = loop.call_soon_threadsafe
        self.call_later = loop.call_later
