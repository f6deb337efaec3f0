"""Decides which wall clocks are wrong, by comparing those of this node and its reachable peers.

Two clocks *disagree* if they differ by more than `max_skew_ms`. A node whose clock is wrong
coordinates no requests. Counting the clocks on each side cannot decide an even split, so each node
also remembers the *agreed times*: those that it has seen a majority of all members show. They
advance with its monotonic clock, so a jump of a wall clock does not move them. Every heartbeat
response carries the peer's time and its agreed times, which a restarted node has no other way to
learn.

- If only one side of a disagreement shows an agreed time, the other side is wrong.
- Otherwise a clock is wrong if it disagrees with more than half of the other reachable clocks. In
  an even split, both sides then count as wrong.

A clock that is not wrong is good enough to serve clients. Irreversible work, such as reaping, waits
until a majority of all members confirm the time now, because an isolated node cannot know whether
its clock has jumped or was corrected.

All clocks are stored as offsets from this node's monotonic time, so the node notices a jump of its
own clock in the very next turn. See docs/decisions/0021-majority-of-clocks.md.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvnode.core.messages.events import Instant, NodeNumber, PeerClock
from kvnode.core.ring.topology import Topology
from kvproto.text.formatting import FEW, listed

NEWS_MS = 50
"""Clock skew is re-evaluated when a wall clock's offset changes by more than this many ms."""
AGREED_TIMES_MAX = 8
"""The most agreed times that a node remembers. There are several after most clocks have jumped."""


class PeerClockReport:
    """Filters out the readings of one peer's clock that bring nothing new."""

    __slots__ = ("_node", "_reported_ms")

    def __init__(self, node: NodeNumber) -> None:
        self._node = node
        self._reported_ms: list[int] = []

    def on_clock(
        self, wall_ms: int, now: Instant, agreed_ms: tuple[int, ...] = ()
    ) -> PeerClock | None:
        """Handle a reading of the peer's wall clock and its agreed times, in ms since 1970.

        Returns an event if an offset has changed since the last event, and otherwise None. It is no
        news that a peer has begun to remember the time that its clock shows.
        """
        now_ms, reported = now // 1_000, self._reported_ms
        times = (wall_ms, *(agreed_ms or (wall_ms,)))
        if len(times) == len(reported):
            for time_ms, offset_ms in zip(times, reported, strict=True):
                if abs(time_ms - now_ms - offset_ms) > NEWS_MS:
                    break
            else:
                return None
        self._reported_ms = [time_ms - now_ms for time_ms in times]
        return PeerClock(self._node, wall_ms, now, agreed_ms)

    def forget(self) -> None:
        """Forget the clock offset of a peer that has gone down, so that `on_clock` reports the
        peer's next reading.
        """
        self._reported_ms = []


class ClockSkews:
    """Compares the clocks of this node and its peers."""

    __slots__ = (
        "_agreed_ms", "_agreeing", "_heard_ms", "_is_agreed_borrowed", "_max_skew_ms", "_members",
        "_number", "_offsets_ms", "_up", "behind_ms", "is_off", "own_ms", "wrong",
    )  # fmt: skip

    def __init__(self, number: NodeNumber, *, members: int, max_skew_ms: int) -> None:
        self._number = number
        self._members = members
        self._max_skew_ms = max_skew_ms
        self.own_ms = 0
        """This node's clock offset: its wall-clock time minus its monotonic time, in ms. It is 0
        before the first turn.
        """
        self._offsets_ms: dict[NodeNumber, int] = {}
        """Each peer's clock offset: its wall-clock time minus this node's monotonic time, in ms."""
        self._agreed_ms: list[int] = []
        """The offsets of the agreed times, oldest first."""
        self._is_agreed_borrowed = False
        """Whether `_agreed_ms` came from a peer, because this node has seen no majority yet."""
        self._heard_ms: dict[NodeNumber, list[int]] = {}
        """The offsets of each peer's agreed times."""
        self._up: set[NodeNumber] = set()
        self._agreeing = 0
        self.wrong: frozenset[NodeNumber] = frozenset()
        """The nodes whose clocks are considered wrong, which may include this one."""
        self.is_off = False
        """Whether this node's clock is considered wrong."""
        self.behind_ms = 0
        """How far this node's clock is behind the peers that show an agreed time, if it shows none
        itself. Otherwise 0.
        """

    def begin(self, now: Instant, wall_ms: int) -> bool:
        """Return whether this node's wall clock has jumped, and if so re-evaluate the skew."""
        own_ms = wall_ms - now // 1_000
        if abs(own_ms - self.own_ms) <= NEWS_MS:
            return False
        self.own_ms = own_ms
        self._evaluate()
        return True

    def agreed_times(self, now: Instant) -> tuple[int, ...]:
        """Return the present values of the agreed times, in ms since 1970."""
        return tuple(map((now // 1_000).__add__, self._agreed_ms))

    def is_confirmed(self) -> bool:
        """Return whether a majority of the members, counting this node, agree with this node's
        clock.
        """
        return 2 * (1 + self._agreeing) > self._members

    def is_confirmed_in_region(self, topology: Topology) -> bool:
        """Return whether a majority of this node's region agrees with its clock, and no reachable
        node of another region disagrees. A node that is alone in its region confirms nothing.
        """
        agreeing, own = 1, self._number
        for node in sorted(self._up & self._offsets_ms.keys()):
            agrees = abs(self._offsets_ms[node] - self.own_ms) <= self._max_skew_ms
            if not topology.is_remote(own, node):
                agreeing += agrees
            elif not agrees:
                return False
        size = sum(not topology.is_remote(own, node) for node in topology.region_of)
        return agreeing > 1 and 2 * agreeing > size

    def is_steady_in_split(self) -> bool:
        """Return whether other clocks are wrong, and this one is ahead of no agreed time.

        Such a clock has not jumped forward since a majority confirmed it, so it overstates no age.
        """
        if self.is_off or not (self.wrong and self._agreed_ms):
            return False
        return self.own_ms - min(self._agreed_ms) <= self._max_skew_ms

    def is_compared(self, node: NodeNumber) -> bool:
        """Return whether a node is this one, or a reachable peer whose clock is known."""
        return node in self._clocks()

    def describe(self, node: NodeNumber, topology: Topology) -> str:
        """Describe for an operator how a clock in `wrong` differs from the others."""
        clocks = self._clocks()
        rivals = self._rivals(clocks[node], clocks)
        right = [each for each in rivals if each not in self.wrong]
        others = right or rivals
        ahead_ms = clocks[node] - clocks[others[0]]
        names = [member.id for member in map(topology.by_number, others) if member is not None]
        return (
            f"{abs(ahead_ms) / 1_000:,.1f} s {'ahead of' if ahead_ms > 0 else 'behind'} "
            f"{listed(names or ['a former member'], FEW)}"
            f"{'' if right else ', and the nodes cannot determine which time is right'}"
        )

    def on_clock(self, clock: PeerClock) -> None:
        """Record a reading of a peer's wall clock. A reading can arrive before the peer is marked
        as up.
        """
        at_ms = clock.at // 1_000
        self._offsets_ms[clock.node] = clock.wall_ms - at_ms
        self._heard_ms[clock.node] = heard = [time_ms - at_ms for time_ms in clock.agreed_ms]
        if not self._agreed_ms:
            self._agreed_ms, self._is_agreed_borrowed = [*heard], True
        self._evaluate()

    def on_up(self, node: NodeNumber) -> None:
        """Include a peer that has come up in the comparison of clocks."""
        self._up.add(node)
        self._evaluate()

    def on_down(self, node: NodeNumber) -> None:
        """Exclude a peer that has gone down from the comparison of clocks."""
        self._up.discard(node)
        self._offsets_ms.pop(node, None)
        self._heard_ms.pop(node, None)
        self._evaluate()

    def on_members(self, members: int) -> None:
        """Follow a change in the number of the cluster's members."""
        self._members = members
        self._evaluate()

    def _clocks(self) -> dict[NodeNumber, int]:
        """Return the clock offsets of this node and the reachable peers."""
        peers = {node: ms for node, ms in self._offsets_ms.items() if node in self._up}
        return peers | {self._number: self.own_ms}

    def _rivals(self, offset_ms: int, clocks: dict[NodeNumber, int]) -> list[NodeNumber]:
        """Return the nodes whose clocks disagree with an offset, in order."""
        most_ms = self._max_skew_ms
        return sorted([node for node, ms in clocks.items() if abs(ms - offset_ms) > most_ms])

    def _evaluate(self) -> None:
        clocks = self._clocks()
        rivals = self._rivals(self.own_ms, clocks)
        self._agreeing = len(clocks) - 1 - len(rivals)
        for offset_ms in (self.own_ms, sorted(clocks.values())[len(clocks) // 2]):
            if 2 * (len(clocks) - len(self._rivals(offset_ms, clocks))) > self._members:
                self._remember(offset_ms)
                break
        self.wrong, self.behind_ms = frozenset(), 0
        if max(clocks.values()) - min(clocks.values()) > self._max_skew_ms:
            steady = self._showing_agreed_time(clocks)
            self.wrong = frozenset(node for node in clocks if self._is_wrong(node, clocks, steady))
            if self._number not in steady:
                right = [clocks[node] for node in rivals if node in steady - self.wrong]
                self.behind_ms = max(0, min(right, default=self.own_ms) - self.own_ms)
        self.is_off = self._number in self.wrong

    def _remember(self, offset_ms: int) -> None:
        """Record the time that a majority shows.

        Earlier times stay, because the majority may be the wrong side. A majority that returns to
        an earlier time has corrected its clocks, so the times in between are forgotten.
        """
        if self._is_agreed_borrowed:
            self._agreed_ms, self._is_agreed_borrowed = [], False
        agreed = self._agreed_ms
        for index, earlier_ms in enumerate(agreed):
            if abs(earlier_ms - offset_ms) <= self._max_skew_ms:
                del agreed[index + 1 :]
                return
        agreed.append(offset_ms)
        del agreed[:-AGREED_TIMES_MAX]

    def _showing_agreed_time(self, clocks: dict[NodeNumber, int]) -> set[NodeNumber]:
        """Return the nodes whose clocks show a time that this node or a peer remembers."""
        agreed = {*self._agreed_ms}.union(*(self._heard_ms.get(node, ()) for node in clocks))
        return {node for node, offset_ms in clocks.items() if self._is_among(offset_ms, agreed)}

    def _is_among(self, offset_ms: int, others: Iterable[int]) -> bool:
        return any(abs(offset_ms - other_ms) <= self._max_skew_ms for other_ms in others)

    def _is_wrong(
        self, node: NodeNumber, clocks: dict[NodeNumber, int], steady: set[NodeNumber]
    ) -> bool:
        rivals = self._rivals(clocks[node], clocks)
        has_steady_rival = not steady.isdisjoint(rivals)
        if has_steady_rival != (node in steady):
            return has_steady_rival
        return _is_outvoted(rivals, clocks)


def _is_outvoted(rivals: list[NodeNumber], clocks: dict[NodeNumber, int]) -> bool:
    """Return whether a clock's rivals are more than half of the other clocks."""
    return 2 * len(rivals) > len(clocks) - 1
