"""Decides which member proposes the next rebalancing step.

The reachable voter with the lowest number proposes the step, so no election is needed. If that
voter does not, each later voter steps in after a further delay. Concurrent proposals are harmless,
because only one topology is decided for each epoch. At most two epochs are created per second.
"""

from __future__ import annotations

from kvnode.core.constants import EPOCH_US, STEP_LATE_US
from kvnode.core.jobs.rebalance.steps import due, is_moving
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import TransferStage

_POLL_US_MAX = 1_000_000
"""The longest interval, in microseconds, between checks for a due rebalancing step. The interval
doubles up to this value while no step is due.
"""
_STANDBY_US = 5_000_000
"""Microseconds between checks for a due rebalancing step, on members that only act as backup
proposers. The checks are rare because each costs a few milliseconds.
"""
_GATHER_US = 10_000_000
"""How many microseconds a due rebalancing step waits for other partitions to finish streaming, so
that one topology change (epoch) covers them all.

Every epoch delays clients briefly, because all nodes sync it to disk and refuse requests of the old
epoch. This wait keeps that delay below 1 % of a long rebalancing.
"""
_AGAIN_US = 5_000_000
"""Microseconds to wait before proposing a rebalancing step again if it was not decided."""


class RebalanceDriver:
    """Decides when this member proposes a rebalancing step."""

    __slots__ = (
        "_due_since", "_epoch", "_followed_at", "_is_moving", "_number", "_poll_at", "_poll_us",
        "_topology",
    )  # fmt: skip

    def __init__(self, number: int) -> None:
        """Create the driver of the member with this number."""
        self._number = number
        self._topology: Topology | None = None
        self._is_moving = False
        self._epoch = 0
        self._followed_at = 0
        """When this member first saw the current epoch."""
        self._due_since: int | None = None
        self._poll_at = 0
        self._poll_us = EPOCH_US

    def next_wake(self, topology: Topology) -> int | None:
        """Return when `take` must be called next, or None if nothing is moving."""
        # Cache `is_moving` per topology, because the node's loop calls this method very often.
        if topology is not self._topology:
            self._topology, self._is_moving = topology, is_moving(topology)
        if not self._is_moving:
            return None
        return self._poll_at if topology.epoch == self._epoch else 0

    def poll_soon(self) -> None:
        """Check for a due rebalancing step soon, because a member has gone down and this member may
        now be the one that must propose it.
        """
        self._poll_at = min(self._poll_at, self._followed_at + EPOCH_US)

    def take(self, topology: Topology, view: ClusterView, now: int) -> Topology | None:
        """Return the next topology if this member should propose it now, or else None.

        Times are in microseconds. A check costs O(partitions), and happens once or twice a second
        while anything is moving.
        """
        if topology.epoch != self._epoch:
            self._epoch, self._due_since = topology.epoch, None
            self._followed_at, self._poll_us = now, EPOCH_US
            self._poll_at = now + EPOCH_US
        if now < self._poll_at:
            return None
        place = sum(
            each.number in view.up for each in topology.voters if each.number < self._number
        )
        rest_us = _STANDBY_US if place else 0
        following = due(topology, view)
        if following is None:
            self._due_since = None
            self._poll_us = min(2 * self._poll_us, _POLL_US_MAX)
            self._poll_at = now + max(self._poll_us, rest_us)
            return None
        self._due_since = now if self._due_since is None else self._due_since
        if now < self._due_since + _GATHER_US and _is_filling(topology, following, view):
            self._poll_at = now + max(EPOCH_US, rest_us)
            return None
        is_late = now >= self._due_since + place * STEP_LATE_US
        self._poll_at = now + (_AGAIN_US if is_late else max(_POLL_US_MAX, rest_us))
        return following if is_late else None


def _is_filling(topology: Topology, following: Topology, view: ClusterView) -> bool:
    """Return whether a partition is still being streamed to reachable nodes, and would still be in
    the next topology, `following`.
    """
    left = {each for each in topology.transfers if each.stage is TransferStage.FILLING}
    return any(
        all(map(view.is_reporting, view.unproven(topology, each.partition)))
        for each in left.intersection(following.transfers)
    )
