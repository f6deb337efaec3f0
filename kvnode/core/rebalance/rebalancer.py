"""What one member does for partitions that move: it tells the others how it stands, hears how they
do, and has the steps that are due decided when it is the first in line.

Laws: what is told is durable here first; nothing is told more often than once in 200 ms; while
nothing moves a member tells of itself now and then, so that plans know of room.
Tests: tests/unit/core/rebalance/test_rebalancer.py; as whole clusters: tests/sim/test_transfers.py.
Left out: which steps are due (kvnode.core.rebalance.steps), copying (kvnode.core.antientropy).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from kvnode.core.keys import Partition
from kvnode.core.messages import Instant, NodeNumber, Outbox
from kvnode.core.paxos.proposer import Proposer
from kvnode.core.rebalance.driver import RebalanceDriver
from kvnode.core.rebalance.steps import is_moving
from kvnode.core.ring.member_status import ClusterView, MemberStatus, to_prove
from kvnode.core.ring.topology import Topology
from kvnode.core.timer_wheel import earliest

_LOOK_US = 200_000
"""Between two looks whether there is news to tell, while anything moves."""
_TELL_US = 1_000_000
"""While anything moves all is told again so often: frames get lost."""
_QUIET_US = 10_000_000
"""And so often while nothing does."""


class DiskUsage(NamedTuple):
    """What a node has on its disk, and what is free there."""

    bytes: int = 0
    free_bytes: int = 0


_ROOM = DiskUsage()._asdict()
"""Which is no news."""


class Rebalancer:
    """One member's part in moving copies."""

    __slots__ = (
        "_agreement", "_driver", "_is_proven", "_keeps", "_look_at", "_near", "_number",
        "_standings", "_tell_at", "_to_prove", "_told", "_topology", "room",
    )  # fmt: skip

    def __init__(
        self,
        number: NodeNumber,
        topology: Topology,
        agreement: Proposer,
        *,
        is_proven: Callable[[Partition], bool],
        keeps: Callable[[], bool],
    ) -> None:
        """Begin with nobody heard.

        Args:
            number: this member's.
            topology: in force.
            agreement: has steps decided.
            is_proven: says whether what this node holds of a partition counts.
            keeps: says whether it has anything that others may need, and that it does not own.
        """
        self._number = number
        self._topology = topology
        self._to_prove = to_prove(topology, number)
        self._agreement = agreement
        self._is_proven = is_proven
        self._keeps = keeps
        self._driver = RebalanceDriver(number)
        self._standings: dict[NodeNumber, MemberStatus] = {}
        self._near: dict[NodeNumber, None] = {number: None}
        """Members that can be reached, this one among them."""
        self.room: Callable[[], DiskUsage] = DiskUsage
        """Says how full the disk is. Asked a few times a second at most."""
        self._told: MemberStatus | None = None
        self._look_at = self._tell_at = Instant(0)

    @property
    def view(self) -> ClusterView:
        """All members, as this one sees them."""
        return ClusterView(self._standings, self._near)

    def follow(self, topology: Topology) -> None:
        """Another topology is in force."""
        self._topology = topology
        self._to_prove = to_prove(topology, self._number)  # asked several times a second
        self._look_at = Instant(0)
        gone = [number for number in self._standings if topology.by_number(number) is None]
        for number in gone:
            del self._standings[number]

    def on_up(self, node: NodeNumber) -> None:
        """A member can be reached: it has yet to hear how this one stands."""
        self._near[node] = None
        self._look_at = self._tell_at = Instant(0)

    def on_down(self, node: NodeNumber) -> None:
        """A member cannot be reached."""
        self._near.pop(node, None)
        self._driver.look_soon()

    def on_standing(self, sender: NodeNumber, standing: MemberStatus) -> None:
        """A member tells how it stands."""
        self._standings[sender] = standing
        self._agreement.on_life(sender, standing.voter)

    def on_time(self, now: Instant, out: Outbox) -> None:
        """Tell what is news, and have a step decided if it is this member's to take."""
        if now >= self._look_at:
            self._tell(now, out)
        due_at = self._driver.next_wake(self._topology)
        if due_at is not None and now >= due_at:
            following = self._driver.take(self._topology, self.view, now)
            if following is not None:
                self._agreement.propose(following)

    def next_wake(self) -> Instant | None:
        """Return when `on_time` has something to do."""
        due_at = self._driver.next_wake(self._topology)
        return earliest(self._look_at, None if due_at is None else Instant(due_at))

    def _tell(self, now: Instant, out: Outbox) -> None:
        topology, is_busy = self._topology, is_moving(self._topology)
        self._look_at = Instant(now + (_LOOK_US if is_busy else _QUIET_US))
        if topology.is_planned:
            return
        asked = map(Partition, self._to_prove)
        proven = frozenset([partition for partition in asked if self._is_proven(partition)])
        standing = MemberStatus(
            topology.epoch,
            proven,
            *self.room(),
            keeps=self._keeps(),
            voter=self._agreement.voter.life,
        )
        self._standings[self._number] = standing
        news = standing._replace(**_ROOM)
        if now < self._tell_at and self._told == news:
            return
        self._told = news
        self._tell_at = Instant(now + (_TELL_US if is_busy else _QUIET_US))
        for node in self._near:
            if node != self._number:
                # Durable: who has told of an epoch never goes back behind it.
                out.send(node, standing, durable=True)
