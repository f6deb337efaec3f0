"""Detects whether this node's wall clock is wrong, by comparing it with its peers' clocks.

Every heartbeat response carries the peer's time. `PeerClockReport` filters out the readings that
bring nothing new. `ClockSkews` considers this node's clock wrong if it differs by more than
`max_skew_ms` from those of more than half of the reachable peers. Such a node coordinates no
requests.

A clock that no peer contradicts is good enough to serve clients. Irreversible work, such as
reaping, waits until a majority of all members confirm the time, because an isolated node cannot
know whether its clock has jumped.

All clocks are stored relative to this node's monotonic time, so the node notices a jump of its own
clock in the very next turn. See docs/decisions/0021-whose-time-counts.md.
"""

from __future__ import annotations

from kvnode.core.messages import Instant, NodeNumber, PeerClock
from kvnode.core.ring.topology import Topology

NEWS_MS = 50
"""Clock skew is re-evaluated when a wall clock's offset changes by more than this many ms."""


class PeerClockReport:
    """Remembers the last reported offset of one peer's clock."""

    __slots__ = ("_node", "_reported_ms")

    def __init__(self, node: NodeNumber) -> None:
        self._node = node
        self._reported_ms: int | None = None

    def on_clock(self, wall_ms: int, now: Instant) -> PeerClock | None:
        """Handle a reading of the peer's wall clock, in ms since 1970.

        Returns an event if the clock's offset has changed since the last event, and otherwise None.
        """
        offset_ms, reported_ms = _offset_ms(wall_ms, now), self._reported_ms
        if reported_ms is not None and abs(offset_ms - reported_ms) <= NEWS_MS:
            return None
        self._reported_ms = offset_ms
        return PeerClock(self._node, wall_ms, now)

    def forget(self) -> None:
        """Forget the clock offset of a peer that has gone down, so that `on_clock` reports the
        peer's next reading.
        """
        self._reported_ms = None


class ClockSkews:
    """Compares this node's clock with those of its peers."""

    __slots__ = ("_agreeing", "_max_skew_ms", "_offsets_ms", "_own_ms", "_up", "is_off")

    def __init__(self, *, max_skew_ms: int) -> None:
        self._max_skew_ms = max_skew_ms
        self._own_ms = 0
        """This node's clock offset: its wall-clock time minus its monotonic time, in ms."""
        self._offsets_ms: dict[NodeNumber, int] = {}
        """Each peer's clock offset: its wall-clock time minus this node's monotonic time, in ms."""
        self._up: set[NodeNumber] = set()
        self._agreeing = 0
        self.is_off = False
        """Whether this node's clock is considered wrong."""

    def begin(self, now: Instant, wall_ms: int) -> bool:
        """Return whether this node's wall clock has jumped, and if so re-evaluate the skew."""
        own_ms = wall_ms - now // 1_000
        if abs(own_ms - self._own_ms) <= NEWS_MS:
            return False
        self._own_ms = own_ms
        self._evaluate()
        return True

    def is_confirmed(self, members: int) -> bool:
        """Return whether a majority of the members, counting this node, agree with this node's
        clock.
        """
        return 2 * (1 + self._agreeing) > members

    def is_confirmed_in_region(self, topology: Topology, own: NodeNumber) -> bool:
        """Return whether a majority of this node's region agrees with its clock, and no reachable
        node of another region disagrees. A node that is alone in its region confirms nothing.
        """
        agreeing = 1
        for node in sorted(self._up & self._offsets_ms.keys()):
            agrees = abs(self._offsets_ms[node] - self._own_ms) <= self._max_skew_ms
            if not topology.is_remote(own, node):
                agreeing += agrees
            elif not agrees:
                return False
        size = sum(not topology.is_remote(own, node) for node in topology.region_of)
        return agreeing > 1 and 2 * agreeing > size

    def on_clock(self, clock: PeerClock) -> None:
        """Record a reading of a peer's wall clock. A reading can arrive before the peer is marked
        as up.
        """
        self._offsets_ms[clock.node] = _offset_ms(clock.wall_ms, clock.at)
        self._evaluate()

    def on_up(self, node: NodeNumber) -> None:
        """Include a peer that has come up in the comparison of clocks."""
        self._up.add(node)
        self._evaluate()

    def on_down(self, node: NodeNumber) -> None:
        """Exclude a peer that has gone down from the comparison of clocks."""
        self._up.discard(node)
        self._offsets_ms.pop(node, None)
        self._evaluate()

    def _evaluate(self) -> None:
        offsets = [offset_ms for node, offset_ms in self._offsets_ms.items() if node in self._up]
        off = sum(abs(offset_ms - self._own_ms) > self._max_skew_ms for offset_ms in offsets)
        self.is_off = 2 * off > len(offsets)
        self._agreeing = len(offsets) - off


def _offset_ms(wall_ms: int, now: Instant) -> int:
    """Return a wall clock's offset from this node's monotonic time, in ms."""
    return wall_ms - now // 1_000
