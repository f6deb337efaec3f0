"""When a node's next turn runs: for events, or at the instant that the core has asked for.

Laws: one turn is scheduled at a time, for all that comes until it runs; it runs on the loop's next
pass, or when the gap since the last one is over (kvnode.runtime.turns.coalescing); what the last
turn had no room for waits for no gap; one timer stands at the core's next instant.
Tests: tests/unit/runtime/turns/test_scheduler.py. Left out: what a turn does (kvnode.runtime.pump).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from kvnode.core.messages import Instant
from kvnode.runtime.clock import now_us

_TICK_S = 0.001
"""The loop's timers tell no shorter times apart."""


class Scheduler:
    """Has turns run.

    Args:
        turn: runs one.
        next_wake: when the core wants one without events; None: never.
    """

    def __init__(self, turn: Callable[[], None], next_wake: Callable[[], Instant | None]) -> None:
        self._turn = turn
        self._next_wake = next_wake
        self._loop = asyncio.get_running_loop()
        self.gap_s: Callable[[float], float] = lambda _: 0.0
        """Tells, by the loop's time, how far apart turns are to be."""
        self.is_scheduled = False
        self._began_at = -math.inf
        self._gap: asyncio.TimerHandle | None = None
        """Of a turn that waits for the gap to be over."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = Instant(0)

    def wake(self) -> None:
        """Have a turn run soon."""
        if self.is_scheduled:
            return
        self.is_scheduled = True
        now = self._loop.time()
        left_s = self._began_at + self.gap_s(now) - now
        if left_s < _TICK_S:
            self._loop.call_soon(self._run)
        else:
            self._gap = self._loop.call_later(left_s, self._run)

    def hurry(self) -> None:
        """Have one run on the loop's next pass: more waits than the last could take."""
        if self._gap is not None:
            self._gap.cancel()
            self._gap, self.is_scheduled = None, False
        if not self.is_scheduled:
            self.is_scheduled = True
            self._loop.call_soon(self._run)

    def rearm(self) -> None:
        """Keep the timer at the core's next instant."""
        due = self._next_wake()
        if due is None or (self._timer is not None and self._timer_at <= due):
            return
        self.disarm()
        self._timer_at = due
        self._timer = self._loop.call_later(max(0, due - now_us()) / 1e6, self._on_timer)

    def disarm(self) -> None:
        """Have no turn run for the time's sake."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        self._timer = None
        due = self._next_wake()
        if due is None or due > now_us():
            self.rearm()  # what it was set for is over: a turn would do nothing
        elif not self.is_scheduled:
            self._run()

    def _run(self) -> None:
        self._gap, self.is_scheduled = None, False
        self._began_at = self._loop.time()
        self._turn()
