"""Detects nodes that have outstanding requests but send nothing at all.

A node with outstanding requests sends a frame at least every 100 ms, if only a heartbeat. A node
that has sent nothing for twice that long is suspected. The timeout grows while nodes are slow in
general: otherwise busy nodes would be suspected, receive each other's work, and become busier.

While a large message is in transit, any transferred bytes count as a sign of life (see
`_transport.progress`). Progress on the bulk stream excuses missing responses to small operations
only for a limited time, because the kernel of a stopped node keeps sending and receiving buffered
data, for seconds on a slow link.

Invariants:
- This module performs no I/O.
- A node without outstanding requests is never suspected.
- When this process itself was stalled, each node's timeout restarts, but only once until the node
  is next heard from. Otherwise a process that stalls repeatedly would never detect a failure.
- The timeout never exceeds `MAX_TIMEOUT_FACTOR` times the configured one.

See Hayashibara et al., "The phi accrual failure detector" (2004), for measuring the timeout instead
of configuring it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvclient._routing.operation import ConnectionState, NodeConnection
from kvclient.bounds import Bounds

PACES = 2.0
"""A node is suspected after this multiple of the longest recent gap between frames."""
PACE_HALVES_S = 2.0
"""The half-life of an observed gap, so that a node's brief pause is soon forgotten."""
MOST_PATIENCE = 5.0
"""The maximum multiple of the configured timeout. It also applies when all nodes are quiet, so that
there is no better node to use.
"""


class FailureDetector:
    """Tracks the responsiveness of all nodes for one client."""

    def __init__(self, bounds: Bounds) -> None:
        self._silence_s = bounds.silence_ms / 1000
        self._longest_s = self._silence_s * MOST_PATIENCE / PACES
        self._gap_s = 0.0
        self._gap_at = 0.0
        self._spared: set[NodeConnection] = set()
        """Nodes whose timeout was restarted after a local stall, since they were last heard
        from.
        """

    def on_heard(self, lane: NodeConnection, now: float) -> None:
        """Record that a node sent a frame of any kind."""
        lane.voice_at = now
        self._on_sign(lane, now)

    def _on_sign(self, lane: NodeConnection, at: float) -> None:
        if self._spared:
            self._spared.discard(lane)
        if lane.owes:
            gap_s = min(at - lane.heard_at, self._longest_s)
            if gap_s > self._pace_s(at):
                self._gap_s, self._gap_at = gap_s, at
        lane.heard_at = at

    def _listen(self, lane: NodeConnection, now: float) -> None:
        """Check for signs of life other than complete frames."""
        own_at, beside_at = lane.listen(now)
        lane.voice_at = max(lane.voice_at, own_at)
        if lane.owes_small:
            # Progress on the bulk stream does not help small operations that wait for a stopped
            # node.
            beside_at = min(beside_at, lane.voice_at + self._silence_s * MOST_PATIENCE)
        if (at := max(own_at, beside_at)) > lane.heard_at:
            self._on_sign(lane, at)

    def fallen(
        self, lanes: Sequence[NodeConnection], now: float, late_s: float
    ) -> list[NodeConnection]:
        """Return the nodes that have timed out since the last poll. `late_s` is this poll's
        delay.
        """
        for lane in lanes:
            if lane.owes and lane.state < ConnectionState.SUSPECTED:
                self._listen(lane, now)
        if late_s > self._silence_s / 2:
            self._spare(lanes, now)
        patience = self._patience(lanes, now)
        return [
            lane
            for lane in lanes
            if lane.state < ConnectionState.SUSPECTED and lane.is_silent(now, patience)
        ]

    def _spare(self, lanes: Sequence[NodeConnection], now: float) -> None:
        """Restart the timeouts after this process was stalled, since responses may be waiting
        unread.
        """
        for lane in lanes:
            if lane.owes and lane not in self._spared:
                self._spared.add(lane)
                lane.heard_at = now

    def _patience(self, lanes: Sequence[NodeConnection], now: float) -> float:
        """Return the factor by which to stretch the timeout, given how slow the nodes currently
        are.
        """
        quiet = [lane.is_silent(now, 0.5) for lane in lanes if lane.owes]
        if len(quiet) > 1 and all(quiet) and not any(map(_is_free, lanes)):
            return MOST_PATIENCE
        return max(1.0, PACES * self._pace_s(now) / self._silence_s)

    def _pace_s(self, now: float) -> float:
        """Return the longest recent gap between frames, decayed by its age."""
        return self._gap_s * math.exp2((self._gap_at - now) / PACE_HALVES_S)


def _is_free(lane: NodeConnection) -> bool:
    """Return whether a node is ready and has no outstanding requests."""
    return lane.state is ConnectionState.READY and not lane.owes
