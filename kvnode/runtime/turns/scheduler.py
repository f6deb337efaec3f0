"""Schedules a node's turns, either because events have arrived or because a core timer is due.

Invariants:
- At most one turn is scheduled at a time. It handles all events that arrive before it starts.
- A turn runs on the event loop's next pass, or once the minimum gap since the previous turn has
  passed (kvnode.runtime.turns.coalescing).
- Work that did not fit into the previous turn does not wait for the gap.
- There is one timer, which fires no later than the core's next wake-up time.

kvnode.runtime.pump defines what a turn does.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.messages.events import Instant
from kvnode.runtime.clock import Clock, Timer

_TICK_US = 1_000
"""The resolution of the event loop's timers."""
_LONG_US = 100_000
"""A timer that has run for this long need not be more precise than `_TICK_US`."""


def no_gap(_now: Instant) -> int:
    """Return 0, so that turns may follow each other at once."""
    return 0


class Scheduler:
    """Starts the turns of one node.

    Args:
        clock: The source of time and timers.
        turn: Runs one turn, given the time at which it starts.
        next_wake: Returns the time at which the core needs a turn even without events, or None.
        gap_us: Returns the minimum time between a turn that starts now and the next one.
    """

    def __init__(
        self,
        clock: Clock,
        turn: Callable[[Instant], None],
        next_wake: Callable[[], Instant | None],
        gap_us: Callable[[Instant], int] = no_gap,
    ) -> None:
        self._clock = clock
        self._turn = turn
        self._next_wake = next_wake
        self.gap_us = gap_us
        self.is_scheduled = False
        self._gap_ends_at = 0
        """The earliest start of the next turn, or 0 if there is no gap."""
        self._gap_timer: Timer | None = None
        self._timer: Timer | None = None
        self._timer_at = Instant(0)
        self._is_timer_long = False

    def wake(self) -> None:
        """Schedule a turn, unless one is already scheduled."""
        if self.is_scheduled:
            return
        self.is_scheduled = True
        if self._gap_ends_at and (left_us := self._gap_ends_at - self._clock.now_us()) >= _TICK_US:
            self._gap_timer = self._clock.call_later(left_us / 1e6, self._run)
        else:
            self._clock.call_soon(self._run)

    def wake_without_gap(self) -> None:
        """Schedule a turn for the event loop's next pass, even if the gap has not passed."""
        if self._gap_timer is not None:
            self._gap_timer.cancel()
            self._gap_timer, self.is_scheduled = None, False
        self._gap_ends_at = 0
        self.wake()

    def rearm(self) -> None:
        """Set the timer to the core's next wake-up time, unless it already fires earlier."""
        due = self._next_wake()
        if due is None or (self._timer is not None and self._timer_at <= due):
            return
        self.disarm()
        self._timer_at = due
        delay_us = max(0, due - self._clock.now_us())
        self._is_timer_long = delay_us >= _LONG_US
        self._timer = self._clock.call_later(delay_us / 1e6, self._on_timer)

    def disarm(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        self._timer = None
        if self.is_scheduled:
            return  # The scheduled turn sets the timer again.
        due = self._next_wake()
        if due is not None and due <= self._clock.now_us():
            self._run()
        elif due == self._timer_at and self._is_timer_long:
            # The timer has fired early, and one for less than a tick would fire again at once.
            self._timer = self._clock.call_later(_TICK_US / 1e6, self._on_timer)
        else:
            self.rearm()  # The core no longer needs a turn at this time.

    def _run(self) -> None:
        self._gap_timer, self.is_scheduled = None, False
        now = self._clock.now_us()
        gap_us = self.gap_us(now)
        self._gap_ends_at = now + gap_us if gap_us else 0
        self._turn(now)
