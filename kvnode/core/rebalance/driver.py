"""Who takes the steps that are due: the first in line of the voters that are up.

So nobody has to be chosen. Where that one does not, the next does after a while; two who do are
harmless, since the epoch is the lock (kvnode.core.paxos).

Laws: at most two epochs a second; a step that nobody takes is taken by another member, each later
than the one before it in line; nobody waits for who does not answer.
Tests: tests/unit/core/rebalance/test_driver.py. Left out: which steps are due
(kvnode.core.rebalance.steps).
"""

from __future__ import annotations

from kvnode.core.constants import EPOCH_US, STEP_LATE_US
from kvnode.core.rebalance.steps import due, is_moving
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import TransferStage

_LOOK_US_MAX = 1_000_000
"""While nothing is due, the next look comes later and later, and after so long at most."""
_BEHIND_US = 5_000_000
"""Between two looks of who is not the first in line: each costs a node some milliseconds."""
_GATHER_US = 10_000_000
"""For so long a step waits for partitions that still fill. Each epoch costs clients something: all
nodes sync it at once, and who has yet to hear of it is refused, and asks again. So a move that
takes minutes holds them up for less than a hundredth of its time."""
_AGAIN_US = 5_000_000
"""A step that was proposed and did not come into force is proposed again."""


class RebalanceDriver:
    """One member's part in having copies move."""

    __slots__ = (
        "_due_since", "_epoch", "_followed_at", "_is_moving", "_look_at", "_look_us", "_number",
        "_topology",
    )  # fmt: skip

    def __init__(self, number: int) -> None:
        """Begin with no step that is due; `number` is this member's."""
        self._number = number
        self._topology: Topology | None = None
        self._is_moving = False
        self._epoch = 0
        self._followed_at = 0
        """When the latest epoch was seen first."""
        self._due_since: int | None = None
        self._look_at = 0
        self._look_us = EPOCH_US

    def next_wake(self, topology: Topology) -> int | None:
        """Return when `take` has something to look at; None: nothing moves."""
        if topology is not self._topology:  # asked in every turn
            self._topology, self._is_moving = topology, is_moving(topology)
        if not self._is_moving:
            return None
        return self._look_at if topology.epoch == self._epoch else 0

    def look_soon(self) -> None:
        """A member is gone: this one may be the first in line."""
        self._look_at = min(self._look_at, self._followed_at + EPOCH_US)

    def take(self, topology: Topology, view: ClusterView, now: int) -> Topology | None:
        """Return the next topology if this member is to have it decided now.

        Times are in microseconds. Costs O(partitions) at each look, one or two of which there are
        in a second while anything moves.
        """
        if topology.epoch != self._epoch:
            self._epoch, self._due_since = topology.epoch, None
            self._followed_at, self._look_us = now, EPOCH_US
            self._look_at = now + EPOCH_US
        if now < self._look_at:
            return None
        place = sum(
            each.number in view.up for each in topology.voters if each.number < self._number
        )
        rest_us = _BEHIND_US if place else 0
        following = due(topology, view)
        if following is None:
            self._due_since = None
            self._look_us = min(2 * self._look_us, _LOOK_US_MAX)
            self._look_at = now + max(self._look_us, rest_us)
            return None
        self._due_since = now if self._due_since is None else self._due_since
        if now < self._due_since + _GATHER_US and _is_filling(topology, following, view):
            self._look_at = now + max(EPOCH_US, rest_us)
            return None
        is_late = now >= self._due_since + place * STEP_LATE_US
        self._look_at = now + (_AGAIN_US if is_late else max(_LOOK_US_MAX, rest_us))
        return following if is_late else None


def _is_filling(topology: Topology, following: Topology, view: ClusterView) -> bool:
    """Say whether any partition fills that the next step leaves as it is, at nodes that answer."""
    left = {each for each in topology.transfers if each.stage is TransferStage.FILLING}
    return any(
        all(map(view.is_here, view.unproven(topology, each.partition)))
        for each in left.intersection(following.transfers)
    )
