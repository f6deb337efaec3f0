"""Detects a stalled event loop, and a pause of the whole process.

A process that was paused (by SIGSTOP, or on a suspended machine) finds its sockets full
of old requests. Deadlines are sent as the time remaining, so those requests would look fresh. The
node drops one only if its caller has given up, or repeats it elsewhere (docs/internals/pauses.md).

Invariants:
- A stall longer than `STALL_S` is reported before any request that arrived during it is read,
  provided that code which reads requests outside a task calls `check` first.
- A stall is also a pause if it is longer than `away_s`, unless the loop was busy or had to share
  its CPU. The reaction to a pause discards work whose callers still wait, so a slow node would
  repeat that work and never finish it.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial

from kvnode.runtime.load import waited_seconds
from kvnode.runtime.ticker import PERIOD_S

_LIVE_S = 5.0
STALL_S = PERIOD_S + 0.1
"""The shortest gap that is a stall. An idle process runs only once in `PERIOD_S`."""
BACKLOG_S = 1.0
"""A connection that is accepted this soon after a stall may have waited through it."""
_LEAST_CPU_SHARE = 0.02
"""A process that gets less of a CPU than this counts as paused, even if it was ready to run."""


_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""CLOCK_BOOTTIME where available, because Linux's monotonic clock stops during a suspend."""
_now_s = partial(time.clock_gettime, _CLOCK)

CheckPause = Callable[[], float]
"""The type of `Watchdog.check`."""


def never_paused() -> float:
    """Stand in for `Watchdog.check` where there is no watchdog."""
    return math.inf


class Watchdog:
    """Detects stalls from the gaps between calls of `beat`. Any thread may read `is_alive`."""

    def __init__(
        self,
        on_away: Callable[[float], None],
        *,
        away_s: float,
        on_stalled: Callable[[], None] = lambda: None,
        on_silent: Callable[[], None] = lambda: None,
        now: Callable[[], float] = _now_s,
        busy: Callable[[], float] = time.process_time,
        waited: Callable[[], float] = waited_seconds,
    ) -> None:
        """Create the watchdog. Call `start`, and then `beat` on every tick of a `Ticker`.

        Args:
            on_away: Called with the length of a pause in seconds.
            away_s: Pauses up to this long are ignored.
            on_stalled: Called after any stall, in which callers may have given up.
            on_silent: Called after any gap above `away_s`, even if the loop was only busy.
            now: Returns the elapsed time.
            busy: Returns the CPU time of this process.
            waited: Returns how long the loop's thread has been ready to run, but without a CPU.
        """
        self._on_away, self._on_stalled, self._on_silent = on_away, on_stalled, on_silent
        self._away_s = away_s
        self._now = now
        self._busy = busy
        self._waited = waited
        self._last, self._last_busy, self._last_waited = now(), busy(), waited()
        self._resumed_at = self._checked_at = -math.inf

    @property
    def is_alive(self) -> bool:
        """Whether the event loop has run recently."""
        return self._now() - self._last < _LIVE_S

    def start(self) -> None:
        """Begin to measure. The time until now is no pause."""
        self._last, self._last_busy, self._last_waited = self._now(), self._busy(), self._waited()

    def check(self) -> float:
        """Report a stall that the timer has not noticed yet, and return the seconds since the last
        stall ended, or infinity. Cheap enough to call per frame.

        A process under a CPU quota can need seconds for one pass of its loop. These calls show that
        it has been running meanwhile.
        """
        if self._now() - self._last > PERIOD_S:
            self.beat()
        self._checked_at = self._now()
        return self._checked_at - self._resumed_at

    def beat(self) -> None:
        """Check the time since the last tick, and report a stall or a pause."""
        now, busy, waited = self._now(), self._busy(), self._waited()
        gone, ran = now - self._last, busy - self._last_busy
        ready = ran + waited - self._last_waited
        self._last, self._last_busy, self._last_waited = now, busy, waited
        is_silent = gone > self._away_s + PERIOD_S
        if not is_silent and min(gone, now - self._checked_at) <= STALL_S:
            return
        self._resumed_at = now
        if is_silent:
            self._on_silent()
        self._on_stalled()
        if is_silent and (2 * ready < gone or ran < _LEAST_CPU_SHARE * gone):
            self._on_away(gone)
        self._checked_at = self._now()  # Reacting to a stall must not count as the next one.
