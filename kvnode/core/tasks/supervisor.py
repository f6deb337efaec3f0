"""Runs background services, attributes exceptions to their jobs, and keeps failed jobs paused.

Every handler of a service runs through `Supervisor.run`. So does the work that this node does on
behalf of a peer's job, such as storing a repair. An exception, also in a task, is raised as
`JobFailed`. The current turn is then abandoned: none of its writes or messages take effect, and the
node's in-memory state must not be used again.

A pause always begins when the process starts, so a paused job has nothing in flight. The job's
services receive no events, and peers' requests to those services are refused. When the job resumes,
its services are given the current topology and the reachable peers, just as if the node had only
now started.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from typing import Any, TypeVar, TypeVarTuple

from kvnode.core.base.batch import StoreError
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.background import refuse
from kvnode.core.messages.events import NodeNumber
from kvnode.core.tasks.failures import JobFailed, JobFailures, JobName
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Sleep, Steps

_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")


class Supervisor:
    """Starts a node's background services, and passes events to those that are not paused."""

    __slots__ = (
        "_by_request", "_partitions", "_paused", "_peers", "_runner", "failures", "services",
    )  # fmt: skip

    def __init__(
        self, runner: Runner, services: Sequence[Service], failures: JobFailures, partitions: int
    ) -> None:
        """Start the services. Each job in `failures` stays paused until its `resumes_at` time."""
        self._runner, self.services, self.failures = runner, services, failures
        self._partitions = partitions
        self._by_request = {kind: service for service in services for kind in service.serves}
        self._peers: dict[NodeNumber, None] = {}
        """The peers that are reachable."""
        self._paused = {*failures}
        pauses: TaskGroup[JobName] = TaskGroup(runner)
        for job, failure in failures.items():
            pauses.start(job, self._resume(job, failure.resumes_at))
        for service in services:
            if service.job not in failures:
                service.restart()

    def is_paused(self, job: JobName) -> bool:
        """Return whether a job is paused after a failure."""
        return job in self._paused

    def run(
        self, job: JobName, step: Callable[[*_Arguments], _Result], *arguments: *_Arguments
    ) -> _Result | None:
        """Run code of a job and return its result. Return None if the job is paused.

        Raises:
            JobFailed: The code raised an exception.
        """
        if job in self._paused:
            return None
        try:
            return step(*arguments)
        except StoreError:
            raise
        except Exception as exc:
            raise JobFailed(job) from exc

    def _resume(self, job: JobName, at: int) -> Steps[None]:
        if self._runner.tick.now < at:
            yield Sleep(at)
        self._paused.remove(job)
        everything = frozenset(map(Partition, range(self._partitions)))
        for service in self.services:
            if service.job is job:
                service.restart()
                self.run(job, service.on_topology, everything)
                for peer in self._peers:
                    self.run(job, service.on_up, peer)

    def keys_for(self, request: Any) -> Sequence[StorageKey]:
        """Return the keys whose records are needed to handle a peer's request."""
        service = self._by_request.get(type(request))
        return (service and self.run(service.job, service.keys_for, request)) or ()

    def on_request(self, sender: NodeNumber, request: Any) -> None:
        """Pass a peer's request to its service, or refuse it if the service's job is paused."""
        service = self._by_request[type(request)]
        if service.job not in self._paused:
            self.run(service.job, service.on_request, sender, request)
        elif (refusal := refuse(request)) is not None:
            self._runner.tick.out.send(sender, refusal)

    def on_up(self, peer: NodeNumber) -> None:
        """Notify the services that a peer has become reachable."""
        self._peers[peer] = None
        for service in self.services:
            self.run(service.job, service.on_up, peer)

    def on_down(self, peer: NodeNumber) -> None:
        """Notify the services and their tasks that a peer has become unreachable."""
        self._peers.pop(peer, None)
        self._runner.on_down(peer)
        for service in self.services:
            self.run(service.job, service.on_down, peer)

    def on_topology(self, changed: Set[Partition], partitions: int) -> None:
        """Notify the services of a new topology, in which the `changed` partitions have different
        replicas.
        """
        self._partitions = partitions
        for service in self.services:
            self.run(service.job, service.on_topology, changed)
