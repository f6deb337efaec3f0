"""Measures how far a peer's wall clock provably differs from this node's.

A peer reads its clock after a handshake or a heartbeat was sent, and before the response arrives.
A reading within that interval proves no difference, so neither a slow link nor an overloaded
process can fake one. The result names a clock for operators, and corrects it
(kvnode.core.membership.liveness.cluster_time).
"""

from __future__ import annotations

from kvnode.core.messages.events import Instant


class ClockDifference:
    """Times one heartbeat to a peer at a time."""

    __slots__ = ("_beat", "_sent_at", "ahead_ms")

    def __init__(self) -> None:
        self._beat = self._sent_at = 0
        self.ahead_ms = 0
        """This node's clock is at least this far ahead of the peer's, or behind it if negative."""

    def on_beat(self, number: int, now: Instant) -> None:
        """Note that a heartbeat is being sent."""
        if not self._beat:
            self._beat, self._sent_at = number, now

    def on_echo(self, number: int, now: Instant, *, own_ms: int, theirs_ms: int) -> bool:
        """Handle an echo, which also acknowledges all earlier heartbeats, and both clocks.

        Returns whether `ahead_ms` has been measured again.
        """
        if not (0 < self._beat <= number and theirs_ms):
            return False
        self._beat = 0
        self.on_round_trip(now - self._sent_at, own_ms=own_ms, theirs_ms=theirs_ms)
        return True

    def on_round_trip(self, took_us: int, *, own_ms: int, theirs_ms: int) -> None:
        """Measure `ahead_ms` from a response that carries the peer's time, and has just arrived."""
        most_ms = own_ms - theirs_ms
        self.ahead_ms = max(most_ms - took_us // 1_000, min(most_ms, 0))
