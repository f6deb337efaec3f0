"""How far apart turns are on a machine that is short of processors.

A turn costs much the same with one event as with ten. Where nodes crowd a machine, each wakes the
next for a few events, and all wait for a processor. So a node that waits for one lets events
gather, as a network card coalesces interrupts.

Laws: the gap grows only while the node waits for a processor for more than `STARVED_SHARE` of its
time, and shrinks while for less: it leaves no processor idle for long, and is 0 where there are
enough, or the system does not tell. It is never more than a fifth of what silence is borne for.
Tests: tests/unit/runtime/turns/test_coalescing.py.
Source: docs/decisions/0026-turns-are-coalesced.md.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.constants import STARVED_SHARE, TURN_GAP_MS_MOST, TURN_GAP_SHARE
from kvnode.core.settings import Limits

_POLL_S = 0.1
"""Between two questions to the system."""
_GAIN = 0.4
"""Seconds of gap for each of waiting too much: from none to the most in a third of a second."""


class Coalescing:
    """The gap between one node's turns.

    Args:
        waited_s: for how long the node has waited for a processor so far.
        limits: how soon peers go around a silent node.
    """

    def __init__(self, waited_s: Callable[[], float], limits: Limits) -> None:
        self._waited_s = waited_s
        self._most_s = min(TURN_GAP_MS_MOST, TURN_GAP_SHARE * limits.failover_ms) / 1_000
        self._gap_s = 0.0
        self._looked_at = -_POLL_S
        self._had_waited_s = waited_s()

    def gap_s(self, now: float) -> float:
        """Return how long after the last turn's beginning the next is to begin at the soonest."""
        if (passed_s := now - self._looked_at) >= _POLL_S:
            waited_s = self._waited_s()
            too_much_s = waited_s - self._had_waited_s - STARVED_SHARE * passed_s
            self._gap_s = min(max(self._gap_s + _GAIN * too_much_s, 0.0), self._most_s)
            self._looked_at, self._had_waited_s = now, waited_s
        return self._gap_s
