"""Whose clock is wrong: what is news of a peer's clock, and what all of them say of this node's.

`PeerClockReport` stands beside each link: every heartbeat's answer brings a time, and few are worth
a turn. `ClockSkews` is the node's: a clock that differs by more than `max_skew_ms` from most of the
peers that are up is taken to be wrong, and such a node coordinates nothing. A clock that nobody
says anything against serves clients, but what can be taken back by nobody waits until a majority of
all members has the same time: a node that is cut off cannot know whether its clock has jumped.

All clocks are held against this node's monotonic time. So a node sees in the very turn that its own
clock has jumped, and not when peers speak again.

Laws: what was told and what is so never differ by more than `NEWS_MS`; a peer that is not up has no
say; half of the peers are not most of them; without peers that tell, the clock is trusted; a clock
that is off is never confirmed. Tests: tests/unit/core/liveness/test_clock_skew.py. Source:
docs/decisions/0021-whose-time-counts.md.
"""

from __future__ import annotations

from kvnode.core.messages import Instant, NodeNumber, PeerClock

NEWS_MS = 50
"""A clock is looked at again when it differs by more than this from what was known last."""


class PeerClockReport:
    """What was told last of one peer's clock."""

    __slots__ = ("_node", "_told_ms")

    def __init__(self, node: NodeNumber) -> None:
        self._node = node
        self._told_ms: int | None = None

    def on_clock(self, wall_ms: int, now: Instant) -> PeerClock | None:
        """A peer said what time it has, in ms since 1970: return it if that is news."""
        at_zero_ms, told_ms = _at_zero(wall_ms, now), self._told_ms
        if told_ms is not None and abs(at_zero_ms - told_ms) <= NEWS_MS:
            return None
        self._told_ms = at_zero_ms
        return PeerClock(self._node, wall_ms, now)

    def forget(self) -> None:
        """The peer is down, and the node knows nothing of its clock now: the next time is news."""
        self._told_ms = None


class ClockSkews:
    """The clocks of peers beside that of one node."""

    __slots__ = ("_agreeing", "_max_skew_ms", "_own_ms", "_told_ms", "_up", "is_off")

    def __init__(self, *, max_skew_ms: int) -> None:
        self._max_skew_ms = max_skew_ms
        self._own_ms = 0
        """What this node's clock showed at the monotonic instant 0, or would have."""
        self._told_ms: dict[NodeNumber, int] = {}
        """Likewise of peers' clocks."""
        self._up: set[NodeNumber] = set()
        self._agreeing = 0
        self.is_off = False
        """Whether this node's clock is taken to be wrong."""

    def begin(self, now: Instant, wall_ms: int) -> None:
        """A turn begins at this instant, and at this time by the node's clock."""
        own_ms = _at_zero(wall_ms, now)
        if abs(own_ms - self._own_ms) > NEWS_MS:
            self._own_ms = own_ms
            self._judge()

    def is_confirmed(self, members: int) -> bool:
        """Say whether most of so many members, this node among them, have the same time."""
        return 2 * (1 + self._agreeing) > members

    def on_clock(self, clock: PeerClock) -> None:
        """A peer told its time; it may before it is up."""
        self._told_ms[clock.node] = _at_zero(clock.wall_ms, clock.at)
        self._judge()

    def on_up(self, node: NodeNumber) -> None:
        """A peer has a say."""
        self._up.add(node)
        self._judge()

    def on_down(self, node: NodeNumber) -> None:
        """A peer has none any more."""
        self._up.discard(node)
        self._told_ms.pop(node, None)
        self._judge()

    def _judge(self) -> None:
        told = [at_zero for node, at_zero in self._told_ms.items() if node in self._up]
        off = sum(abs(at_zero - self._own_ms) > self._max_skew_ms for at_zero in told)
        self.is_off = 2 * off > len(told)
        self._agreeing = len(told) - off


def _at_zero(wall_ms: int, now: Instant) -> int:
    """Return what a clock that shows this now would have shown at the monotonic instant 0."""
    return wall_ms - now // 1_000
