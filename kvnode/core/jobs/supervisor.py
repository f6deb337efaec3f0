"""Routes events to background jobs, attributes exceptions to them, and keeps failed jobs paused.

Every step of a job runs through `Supervisor.run`, and so does the work that this node does for the
same job on a peer, such as storing a repair. An exception leaves as `JobFailed`. The turn is then
abandoned: nothing it wrote or sent takes effect, and the node's memory must not be used again.

A pause always begins when the process starts, so a paused job has nothing in flight. It receives no
events, and peers' requests to it are refused. When it resumes, it is given the current topology and
the reachable peers, just as if the node had only now started.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence, Set
from typing import ParamSpec, TypeVar

from kvnode.core.background_messages import (
    SETTLE_REQUESTS,
    SETTLE_RESPONSES,
    ExchangeRequest,
    ExchangeResponse,
    SettleRequest,
    SettleResponse,
    refuse,
)
from kvnode.core.jobs.failures import JobFailed, JobFailures, JobName
from kvnode.core.jobs.interface import Conditions, Job, Tick
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import Instant, NodeNumber, ReplicaReadReply, ReplicaWriteReply, Scanned
from kvnode.core.reaping.reaper import REAP_ID
from kvnode.core.replica.replica import Replica
from kvnode.core.request_ids import prefix_of
from kvnode.core.timer_wheel import earliest

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class Supervisor:
    """The only caller of a node's background jobs."""

    __slots__ = ("_by_request", "_by_scan", "_jobs", "_paused", "_peers", "_replica", "failures")

    def __init__(self, replica: Replica, jobs: Sequence[Job], failures: JobFailures) -> None:
        """Pause the jobs that `failures` names, each until its `resumes_at`."""
        self.failures = failures
        self._replica = replica
        self._jobs = {job.name: job for job in jobs}
        self._by_scan = {prefix: job for job in jobs for prefix in job.scan_prefixes}
        self._by_request = {prefix: job for job in jobs for prefix in job.request_prefixes}
        self._paused = {name: failure.resumes_at for name, failure in failures.items()}
        self._peers: dict[NodeNumber, None] = {}
        """The peers that are reachable."""

    def is_paused(self, name: JobName) -> bool:
        """Return whether a job is paused after a failure."""
        return name in self._paused

    def owner_of_scan(self, scan_id: int) -> JobName | None:
        """Return the job that requested a scan, or None if a client's listing did."""
        job = self._by_scan.get(prefix_of(scan_id))
        return None if job is None else job.name

    def owner_of_request(self, request_id: int) -> JobName:
        """Return the job that sent a background read or write, on this node or on a peer.

        A job that only a later release has counts as anti-entropy.
        """
        job = self._by_request.get(prefix_of(request_id))
        return JobName.ANTI_ENTROPY if job is None else job.name

    def run(
        self,
        name: JobName,
        step: Callable[_Arguments, _Result],
        *args: _Arguments.args,
        **kwargs: _Arguments.kwargs,
    ) -> _Result | None:
        """Run one step of a job and return its result. Return None if the job is paused.

        Raises:
            JobFailed: The step raised an exception.
        """
        if name in self._paused:
            return None
        # A job must see trees that agree with the turn's earlier writes. Its own writes reach the
        # trees inside the `try`, so that an exception there is not blamed on the next job.
        self._replica.note_changes()
        try:
            result = step(*args, **kwargs)
            self._replica.note_changes()
        except Exception as exc:
            raise JobFailed(name) from exc
        return result

    # ---- timers --------------------------------------------------------------------------

    def on_time(
        self, names: Iterable[JobName], tick: Tick, conditions: Conditions
    ) -> Instant | None:
        """Let these jobs do the work that is due, in order. Return when more work will be due."""
        wakes = []
        for name in names:
            job = self._jobs[name]
            if name in self._paused and tick.now >= self._paused[name]:
                self._resume(job, tick)
            wakes += [self.run(name, job.on_time, tick, conditions), self._paused.get(name)]
        return earliest(*wakes)

    def _resume(self, job: Job, tick: Tick) -> None:
        del self._paused[job.name]
        everything = frozenset(map(Partition, range(self._replica.topology.partitions)))
        self.run(job.name, job.on_topology, everything, tick)
        for peer in self._peers:
            self.run(job.name, job.on_up, peer, tick)

    # ---- events for every job --------------------------------------------------------------

    def on_up(self, peer: NodeNumber, tick: Tick) -> None:
        """Notify the jobs that a peer has become reachable."""
        self._peers[peer] = None
        for name, job in self._jobs.items():
            self.run(name, job.on_up, peer, tick)

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        """Notify the jobs that a peer has become unreachable."""
        self._peers.pop(peer, None)
        for name, job in self._jobs.items():
            self.run(name, job.on_down, peer, tick)

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        """Notify the jobs of a new topology, in which `changed` have different replicas."""
        for name, job in self._jobs.items():
            self.run(name, job.on_topology, changed, tick)

    # ---- events for one job ----------------------------------------------------------------

    def records_needed(self, event: Scanned) -> Sequence[StorageKey]:
        """Return the keys whose records must be loaded for the turn that handles a scan."""
        job = self._by_scan.get(prefix_of(event.id))
        return () if job is None else self.run(job.name, job.records_needed, event) or ()

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Pass the result of a scan to the job that requested it."""
        job = self._by_scan[prefix_of(event.id)]
        self.run(job.name, job.on_scanned, event, tick)

    def on_request(
        self, sender: NodeNumber, request: ExchangeRequest | SettleRequest, tick: Tick
    ) -> None:
        """Pass a peer's request to the job that serves it, or refuse it if that job is paused."""
        name = JobName.SETTLING if isinstance(request, SETTLE_REQUESTS) else JobName.ANTI_ENTROPY
        if name not in self._paused:
            self.run(name, self._jobs[name].on_request, sender, request, tick)
        elif (refusal := refuse(request)) is not None:
            tick.out.send(sender, refusal)

    def on_response(
        self, sender: NodeNumber, response: ExchangeResponse | SettleResponse, tick: Tick
    ) -> None:
        """Pass a peer's response to the job that sent the request."""
        if isinstance(response, SETTLE_RESPONSES):
            name = JobName.SETTLING
        else:
            name = JobName.REAPING if prefix_of(response.id) == REAP_ID else JobName.ANTI_ENTROPY
        self.run(name, self._jobs[name].on_response, sender, response, tick)

    def on_read_reply(self, sender: NodeNumber, reply: ReplicaReadReply, tick: Tick) -> None:
        """Pass a replica's reply to the job that sent the read."""
        if (job := self._by_request.get(prefix_of(reply.id))) is not None:
            self.run(job.name, job.on_read_reply, sender, reply, tick)

    def on_write_reply(self, sender: NodeNumber, reply: ReplicaWriteReply, tick: Tick) -> None:
        """Pass a replica's reply to the job that sent the write."""
        if (job := self._by_request.get(prefix_of(reply.id))) is not None:
            self.run(job.name, job.on_write_reply, sender, reply, tick)
