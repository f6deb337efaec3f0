"""Spaces out a node's turns when its machine is short of CPU.

A turn costs about as much with one event as with ten. When several nodes share too few CPUs, each
wakes the next for a few events, and all of them wait in the run queue. A node that is starved of
CPU therefore lets events accumulate between turns, as a network card coalesces interrupts.

The gap does not follow the response time, because slow disks and links delay responses too, and a
gap then only adds latency.

Invariants:
- The gap grows only while the node waits for a CPU for more than `STARVED_SHARE` of the time, and
  shrinks otherwise. It therefore never leaves a CPU idle for long.
- The gap is 0 if there are enough CPUs, or if the operating system does not report waiting time.
- The gap never exceeds a fifth of `failover_ms`, after which peers suspect the node.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.constants import STARVED_SHARE, TURN_GAP_MS_MOST, TURN_GAP_SHARE
from kvnode.core.messages.events import Instant
from kvnode.core.settings import Limits

_POLL_S = 0.1
"""The minimum interval between two readings of the time spent waiting for a CPU."""
_GAIN = 0.4
"""The growth of the gap per second of excess waiting.

At this rate a starved node reaches the maximum gap in about a third of a second.
"""


class GapController:
    """Adjusts the minimum gap between one node's turns.

    Args:
        waited_s: Returns the total time that the node has waited for a CPU, in seconds.
        limits: The node's limits, of which `failover_ms` bounds the gap.
    """

    def __init__(self, waited_s: Callable[[], float], limits: Limits) -> None:
        self._waited_s = waited_s
        self._max_s = min(TURN_GAP_MS_MOST, TURN_GAP_SHARE * limits.failover_ms) / 1_000
        self._gap_s = 0.0
        self._polled_at = Instant(0)
        self._last_waited_s = waited_s()

    def gap_us(self, now: Instant) -> int:
        """Return the minimum time between a turn that starts `now` and the next one."""
        if (elapsed_s := (now - self._polled_at) / 1e6) >= _POLL_S:
            waited_s = self._waited_s()
            excess_s = waited_s - self._last_waited_s - STARVED_SHARE * elapsed_s
            self._gap_s = min(max(self._gap_s + _GAIN * excess_s, 0.0), self._max_s)
            self._polled_at, self._last_waited_s = now, waited_s
        return round(1e6 * self._gap_s)
