"""The node's clocks and timers.

`now_us` never goes back and is for measuring durations. `wall_ms` may jump, so it never orders
events by itself; the core's hybrid clock does that. It is the machine's clock plus a correction
(kvnode.core.membership.liveness.cluster_time). Tests can skew the machine's clock
(kvnode.lifecycle.faults).

The parts of the runtime that the simulator runs get their time and timers from a `Clock`. A real
node passes a `LoopClock`, and the simulator passes a clock with virtual time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Protocol
from weakref import WeakMethod

from kvnode.core.membership.liveness.clock_skew import NEWS_MS
from kvnode.core.messages.events import Instant


class _Wall:
    skew_ms = correction_ms = 0
    offset_ms = 0
    """The machine's wall-clock time minus its monotonic time, as of the last jump."""
    on_jump: WeakMethod[Callable[[], None]] | None = None


def now_us() -> Instant:
    """Return the monotonic time in microseconds."""
    # Calling Instant() would cost as much as reading the clock.
    return time.monotonic_ns() // 1_000  # type: ignore[return-value]


def wall_ms() -> int:
    """Return the corrected wall-clock time in milliseconds since 1970."""
    shown_ms = time.time_ns() // 1_000_000 + _Wall.skew_ms
    offset_ms = shown_ms - time.monotonic_ns() // 1_000_000
    if not -NEWS_MS <= offset_ms - _Wall.offset_ms <= NEWS_MS:
        _Wall.offset_ms = offset_ms
        if _Wall.on_jump is not None and (correct := _Wall.on_jump()) is not None:
            correct()
    return shown_ms + _Wall.correction_ms


def watch_for_jumps(correct: Callable[[], None]) -> None:
    """Let `correct` run before anyone reads a clock that has jumped, as a TTL must not use it."""
    _Wall.on_jump = WeakMethod(correct)


def machine_ms() -> int:
    """Return the time on the machine's wall clock, without the correction."""
    return time.time_ns() // 1_000_000 + _Wall.skew_ms


def set_wall_offset(offset_ms: int) -> None:
    """Skew this process's wall clock by `offset_ms`. 0 removes the skew."""
    _Wall.skew_ms = offset_ms


class Timer(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None:
        """Prevent the callback from running."""


class Clock(Protocol):
    """A source of time that also schedules callbacks, all of which run on one thread."""

    def now_us(self) -> Instant:
        """Return the monotonic time in microseconds."""

    def wall_ms(self) -> int:
        """Return the corrected wall-clock time in milliseconds since 1970."""

    def machine_ms(self) -> int:
        """Return the time on the machine's wall clock, without the correction."""

    def correct(self, correction_ms: int, /) -> None:
        """Set the difference between `wall_ms` and `machine_ms`."""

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
        self.machine_ms = machine_ms
        self.call_soon = loop.call_soon
        self.call_soon_threadsafe = loop.call_soon_threadsafe
        self.call_later = loop.call_later

    def correct(self, correction_ms: int) -> None:
        """Set the correction for the whole process."""
        _Wall.correction_ms = correction_ms
