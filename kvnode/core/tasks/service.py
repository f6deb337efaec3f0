"""The base class of background services, such as hinted handoff and the purging of tombstones.

A service works on its own initiative. It subclasses `Service`, writes its work as the generator
`run` (kvnode.core.tasks.steps), and is created in kvnode.core.jobs.background. Several services can
belong to one *job*, which is the unit that operators see and that is paused after a failure
(kvnode.core.tasks.supervisor).
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import Any, ClassVar

from kvnode.core.base.pacing import rests_until
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.steps import Sleep, Steps, Tick, Until

_CLOCK_POLL_US = 1_000_000


class Service:
    """A background service. Every handler does nothing unless it is overridden."""

    job: ClassVar[JobName]
    serves: ClassVar[tuple[type, ...]] = ()
    """The types of the peers' requests that `on_request` handles."""
    needs_disk_space: ClassVar[bool] = True
    """Whether the service's tasks wait while the disk is exhausted."""

    def __init__(self, runner: Runner) -> None:
        self.runner, self.store = runner, runner.store
        self._main: TaskGroup[None] = self.new_group()

    def run(self) -> Steps[None]:
        """Do the service's work, normally in an endless loop."""
        yield from ()

    def on_up(self, peer: NodeNumber) -> None:
        """Handle a peer that has become reachable."""

    def on_down(self, peer: NodeNumber) -> None:
        """Handle a peer that has become unreachable."""

    def on_topology(self, changed: Set[Partition]) -> None:
        """Handle a new topology, in which the `changed` partitions have different replicas."""

    def keys_for(self, request: Any) -> Sequence[StorageKey]:
        """Return the keys whose records `on_request` needs. This must have no side effects."""
        return ()

    def on_request(self, sender: NodeNumber, request: Any) -> None:
        """Handle a peer's request, which has one of the types in `serves`."""

    # ---- for subclasses ------------------------------------------------------------------

    @property
    def tick(self) -> Tick:
        """The current turn."""
        return self.runner.tick

    @property
    def now(self) -> Instant:
        """The monotonic time of the current turn."""
        return self.runner.tick.now

    def new_group(self) -> TaskGroup[Any]:
        """Return an empty group for further tasks of this service."""
        return TaskGroup(self.runner, self.job, needs_disk_space=self.needs_disk_space)

    def restart(self) -> None:
        """Abandon `run` wherever it waits, and begin it again."""
        self._main.cancel()
        self._main.start(None, self.run())

    def wake(self) -> None:
        """End the `Sleep` in which `run` waits, if it does."""
        self._main.wake(None)

    def rest(self, began: Instant, *, is_yielding: bool = True) -> Steps[None]:
        """Let other turns run. While the node serves clients, also pause in proportion to the work
        since `began` (kvnode.core.base.pacing), unless `is_yielding` is false.
        """
        yield Sleep()  # The time of the next turn shows how long this one has taken.
        if is_yielding and self.tick.is_busy and self.now > began:
            yield Sleep(rests_until(began, self.now))

    def await_sure_time(self) -> Steps[None]:
        """Wait until a majority of the members confirm this node's wall clock."""
        while not self.tick.is_time_sure:
            yield Until(lambda: self.tick.is_time_sure, self.now + _CLOCK_POLL_US)
