"""Runs background services, attributes exceptions to their jobs, and keeps failed jobs paused.

Every step of a service runs through `Supervisor.run`. So does the work that this node does on
behalf of a peer's job, such as storing a repair. An exception is re-raised as `JobFailed`. The
current iteration of the node's main loop is then abandoned: none of its writes or messages take
effect, and the node's in-memory state must not be used again.

A pause always begins when the process starts, so a paused job has nothing in flight. The job's
services receive no events, and peers' requests to those services are refused. When the job resumes,
its services are given the current topology and the reachable peers, just as if the node had only
now started.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from typing import TypeVar, TypeVarTuple

from kvnode.core.jobs.failures import JobFailed, JobFailures, JobName
from kvnode.core.jobs.service import Registry, Tick
from kvnode.core.keys import Partition
from kvnode.core.messages import Instant, NodeNumber
from kvnode.core.replica.replica import Replica

_DISK_POLL_US = 1_000_000
"""Microseconds between checks whether a full disk has space again, so that background services can
resume.
"""
_NEVER = Instant(1 << 62)

_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")


class Supervisor:
    """Makes all calls to a node's background services, in order to skip the services of paused jobs
    and to attribute each exception to a job.
    """

    __slots__ = ("_paused", "_peers", "_registry", "_replica", "failures")

    def __init__(self, replica: Replica, registry: Registry, failures: JobFailures) -> None:
        """Create the supervisor. Each job in `failures` stays paused until its `resumes_at`
        time.
        """
        self.failures = failures
        self._replica = replica
        self._registry = registry
        self._paused = {name: failure.resumes_at for name, failure in failures.items()}
        self._peers: dict[NodeNumber, None] = {}
        """The peers that are reachable."""

    def is_paused(self, job: JobName) -> bool:
        """Return whether a job is paused after a failure."""
        return job in self._paused

    def owner_of_scan(self, scan_id: int) -> JobName | None:
        """Return the job that requested a scan, or None if the scan serves a client."""
        service = self._registry.owner_of(scan_id)
        return None if service is None else service.job

    def run(
        self, job: JobName, step: Callable[[*_Arguments], _Result], *arguments: *_Arguments
    ) -> _Result | None:
        """Run one step of a job and return its result. Return None if the job is paused.

        Raises:
            JobFailed: The step raised an exception.
        """
        if job in self._paused:
            return None
        try:
            return step(*arguments)
        except Exception as exc:
            raise JobFailed(job) from exc

    def on_time(self, tick: Tick) -> None:
        """Let every service do the work that is due, and set the registry's timer again."""
        for job in [job for job, resumes_at in self._paused.items() if tick.now >= resumes_at]:
            self._resume(job, tick)
        services, wakes = self._registry.services, [*self._paused.values()]
        if not tick.has_disk_space:
            services = [service for service in services if not service.needs_disk_space]
            wakes.append(Instant(tick.now + _DISK_POLL_US))
        for service in services:
            self.run(service.job, service.on_time, tick)
        # One service can leave work for another, so the timers are read after all have run.
        timers = [self.run(service.job, service.next_wake) for service in services]
        self._registry.due_at = min(wakes + [at for at in timers if at is not None], default=_NEVER)

    def _resume(self, job: JobName, tick: Tick) -> None:
        del self._paused[job]
        everything = frozenset(map(Partition, range(self._replica.topology.partitions)))
        for service in self._registry.services:
            if service.job is job:
                self.run(job, service.on_topology, everything, tick)
                for peer in self._peers:
                    self.run(job, service.on_up, peer, tick)

    def on_up(self, peer: NodeNumber, tick: Tick) -> None:
        """Notify the services that a peer has become reachable."""
        self._peers[peer] = None
        for service in self._registry.services:
            self.run(service.job, service.on_up, peer, tick)

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        """Notify the services that a peer has become unreachable."""
        self._peers.pop(peer, None)
        for service in self._registry.services:
            self.run(service.job, service.on_down, peer, tick)

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        """Notify the services of a new topology, in which the `changed` partitions have different
        replicas.
        """
        for service in self._registry.services:
            self.run(service.job, service.on_topology, changed, tick)
