"""Decides when a node sends a heartbeat to all its peers, including the quiet ones.

Quiet peers probe each other rarely, so they would learn late that a node hangs or that its clock
has jumped. A node therefore announces the peers that it has found silent, and asks to be probed
after a jump of its own clock. The receivers judge by their own heartbeats. These heartbeats also
probe every quiet peer, which soon reveals the full extent of a network partition.

Invariants:
- There is at most one announcement in `silence_ms`. Later news waits for the next one.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvnode.core.membership.liveness.cluster_time import TOLERANCE_MS
from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.settings import Limits
from kvproto import peer_pb2


class Announcements:
    """Collects the news that all of a node's peers must get."""

    def __init__(self, limits: Limits, now: Instant, machine_ms: int) -> None:
        self._gap_us = 1_000 * limits.silence_ms
        self._jump_ms = min(TOLERANCE_MS, limits.max_skew_ms) // 2
        self._offset_ms = machine_ms - now // 1_000
        """The offset of the machine's clock from monotonic time, as the peers know it."""
        self._silent: dict[NodeNumber, None] = {}
        self._next_at: int = now

    def take(
        self, silent: Iterable[NodeNumber], now: Instant, machine_ms: int
    ) -> peer_pb2.Heartbeat | None:
        """Add the peers that have just been found silent, and return the news if it is due."""
        for node in silent:
            self._silent[node] = None
        offset_ms = machine_ms - now // 1_000
        has_jumped = abs(offset_ms - self._offset_ms) > self._jump_ms
        if now < self._next_at or not (self._silent or has_jumped):
            return None
        news = peer_pb2.Heartbeat(silent=[*self._silent], probe_me=has_jumped)
        self._silent, self._next_at = {}, now + self._gap_us
        if has_jumped:
            self._offset_ms = offset_ms
        return news
