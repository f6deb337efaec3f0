"""Which nodes have fallen silent: they owe answers and nothing at all comes from them.

Nodes that owe a client something speak at least every tenth of a second, if only to say that they
live. So one from which nothing came for twice as long is taken for dead, or as good as dead. It is
given more time while nodes are slow in general: busy nodes taken for dead would be asked for each
other's work, and be busier.

Bytes count as much as words, while a large message is under way (`signs`). Those on the stream for
large ones say nothing, in the long run, to small ones: a stopped node's machine goes on sending and
taking what it has room for, on a slow line for seconds.

Laws: decides and never acts; a node that owes nothing is never silent; when this program itself was
held up nobody is, but once for each silence: one that is held up again and again would never notice
any; patience never exceeds `MOST_PATIENCE` times the usual.
Tests: tests/unit/client/routing/test_failure_detector.py, tests/unit/client/routing/test_engine.py.
Source: docs/client.md; Hayashibara et al., "The phi accrual failure detector" (2004), for
measuring rather than setting how long is too long.
Left out: what becomes of what a silent node owes (`attempts`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvclient._routing.operation import ConnectionState, NodeConnection
from kvclient.bounds import Bounds

PACES = 2.0
"""A node is silent after so many times the longest gap between frames seen lately."""
PACE_HALVES_S = 2.0
"""How soon a gap counts for half: a node that was stopped and goes on is soon forgotten."""
MOST_PATIENCE = 5.0
"""Times the usual silence; also what all get while none that could be asked instead is heard."""


class FailureDetector:
    """Listens to all nodes of one client."""

    def __init__(self, bounds: Bounds) -> None:
        self._silence_s = bounds.silence_ms / 1000
        self._longest_s = self._silence_s * MOST_PATIENCE / PACES
        self._gap_s = 0.0
        self._gap_at = 0.0
        self._spared: set[NodeConnection] = set()
        """Nodes that were given another chance since they were last heard."""

    def on_heard(self, lane: NodeConnection, now: float) -> None:
        """A node said something, whatever it was."""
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
        """Look for signs of life besides whole frames."""
        own_at, beside_at = lane.listen(now)
        lane.voice_at = max(lane.voice_at, own_at)
        if lane.owes_small:
            # What moves beside them is no help to those that wait for a node that was stopped.
            beside_at = min(beside_at, lane.voice_at + self._silence_s * MOST_PATIENCE)
        if (at := max(own_at, beside_at)) > lane.heard_at:
            self._on_sign(lane, at)

    def fallen(
        self, lanes: Sequence[NodeConnection], now: float, late_s: float
    ) -> list[NodeConnection]:
        """Return those that are silent since the last look. `late_s`: how late this look is."""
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
        """This program was held up: what came meanwhile has not been read."""
        for lane in lanes:
            if lane.owes and lane not in self._spared:
                self._spared.add(lane)
                lane.heard_at = now

    def _patience(self, lanes: Sequence[NodeConnection], now: float) -> float:
        """How much longer than usual a node may be silent: as much as nodes are slow just now."""
        quiet = [lane.is_silent(now, 0.5) for lane in lanes if lane.owes]
        if len(quiet) > 1 and all(quiet) and not any(map(_is_free, lanes)):
            return MOST_PATIENCE
        return max(1.0, PACES * self._pace_s(now) / self._silence_s)

    def _pace_s(self, now: float) -> float:
        """Return the longest gap seen lately, the less the longer ago it was."""
        return self._gap_s * math.exp2((self._gap_at - now) / PACE_HALVES_S)


def _is_free(lane: NodeConnection) -> bool:
    """Whether a node is well as far as anyone knows, and owes nothing."""
    return lane.state is ConnectionState.READY and not lane.owes
