"""Corrects a wall clock that is wrong, but not wrong enough to be refused.

A clock that is ahead ends leases and TTLs early. A node therefore uses the median of its own clock
and those of its reachable peers whenever its own differs from that by more than `TOLERANCE_MS`.

Invariants:
- Only a proven difference counts (kvnode.core.membership.liveness.clock_difference), so no delay
  can make a node correct a right clock.
- Nodes report their machines' clocks, never the corrected ones, so corrections cannot accumulate.
- The correction never exceeds `max_skew_ms`. kvnode.core.membership.liveness.clock_skew judges
  clocks that differ by more.

All clocks are stored as offsets from this node's monotonic time.
"""

from __future__ import annotations

from kvnode.core.membership.liveness.clock_skew import NEWS_MS
from kvnode.core.messages.events import NodeNumber

TOLERANCE_MS = 1_000
"""A clock is corrected if it is off by more than this, until it is off by less than half."""


class ClusterTime:
    """Decides how many ms to add to this machine's wall clock."""

    __slots__ = ("_max_skew_ms", "_peers_ms", "correction_ms", "offset_ms")

    def __init__(self, max_skew_ms: int) -> None:
        self._max_skew_ms = max_skew_ms
        self._peers_ms: dict[NodeNumber, int] = {}
        self.correction_ms = 0
        self.offset_ms = 0
        """The offset of the corrected clock. It is 0 before the first call of `decide`."""

    def on_reading(self, node: NodeNumber, offset_ms: int) -> bool:
        """Record the offset of a peer's clock, and return whether `decide` should run again."""
        known_ms = self._peers_ms.get(node)
        if known_ms is not None and abs(offset_ms - known_ms) <= NEWS_MS:
            return False
        self._peers_ms[node] = offset_ms
        return True

    def forget(self, node: NodeNumber) -> None:
        """Leave out a peer that has gone down."""
        self._peers_ms.pop(node, None)

    def decide(self, own_ms: int) -> int:
        """Return the correction, given the present offset of this machine's clock."""
        clocks = [ms for ms in self._peers_ms.values() if abs(ms - own_ms) <= self._max_skew_ms]
        clocks.append(own_ms)
        if len(clocks) % 2 == 0:
            # The time that was in use decides an even split, against the side that has jumped.
            clocks.append(self.offset_ms or own_ms)
        error_ms = sorted(clocks)[len(clocks) // 2] - own_ms
        tolerance_ms = TOLERANCE_MS // 2 if self.correction_ms else TOLERANCE_MS
        self.correction_ms = error_ms if abs(error_ms) > tolerance_ms else 0
        self.offset_ms = own_ms + self.correction_ms
        return self.correction_ms
