"""Decides which turns run the timers of the background jobs and of the topology agreement.

Polling all of them costs several times as much as a client's operation. A turn therefore polls them
only if it brings an event for one of them, or if a timer is due. A client's operation can leave
work for them too, so they are also polled every few milliseconds while operations arrive.

Work that an operation leaves behind starts within `2 * UPKEEP_US`, and an idle node is woken only
when a timer is due.
"""

from __future__ import annotations

from kvnode.core.constants import UPKEEP_US
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.interface import Conditions, Tick
from kvnode.core.jobs.supervisor import Supervisor
from kvnode.core.messages import Instant
from kvnode.core.paxos.proposer import Proposer
from kvnode.core.replica.replica import Replica
from kvnode.core.timer_wheel import earliest

_ALWAYS_RUN = (JobName.SCRUBBING, JobName.REBALANCING)
_NEED_DISK_SPACE = tuple(name for name in JobName if name not in _ALWAYS_RUN)
_DISK_POLL_US = 1_000_000
"""How often an idle node with a full disk checks whether there is space again."""


class BackgroundScheduler:
    """The timer for everything that a node does on its own initiative."""

    __slots__ = ("_is_wanted", "_jobs", "_latest", "_proposer", "_replica", "_wakes_at")

    def __init__(self, replica: Replica, proposer: Proposer, jobs: Supervisor) -> None:
        self._replica = replica
        self._proposer = proposer
        self._jobs = jobs
        self._is_wanted = True
        """This turn has brought an event for a job."""
        self._latest = Instant(0)
        """When the jobs were last polled."""
        self._wakes_at: Instant | None = None

    def want(self) -> None:
        """Make this turn poll the jobs, however recently they were polled."""
        self._is_wanted = True

    def is_due(self, now: Instant) -> bool:
        """Return whether this turn, which has handled its events, should poll the jobs."""
        if self._is_wanted or self._replica.damaged or self._replica.disputed:
            return True
        if now >= self._latest + UPKEEP_US or (self._wakes_at and now >= self._wakes_at):
            return True
        # While operations keep arriving, one of their turns polls before this timer fires.
        self._wakes_at = earliest(self._wakes_at, Instant(self._latest + 2 * UPKEEP_US))
        return False

    def on_time(self, tick: Tick, conditions: Conditions) -> None:
        """Run the timers that are due."""
        first = self._jobs.on_time(_ALWAYS_RUN, tick, conditions)
        self._proposer.on_time(tick.now, tick.out)
        if self._replica.has_reserve:
            rest = self._jobs.on_time(_NEED_DISK_SPACE, tick, conditions)
        else:
            # These jobs write. A batch that finds the disk full would block every later turn,
            # including those that only serve reads.
            rest = Instant(tick.now + _DISK_POLL_US)
        self._is_wanted, self._latest = False, tick.now
        self._wakes_at = earliest(first, self._proposer.next_wake(), rest)

    def next_wake(self) -> Instant | None:
        """Return when the next timer is due."""
        return self._wakes_at
