"""A node's mind: one turn takes a batch of events and says what must be done.

    plan(events)                     -> the keys whose records (and hints) the turn must see
    apply(events, records, now, ...) -> one write batch, messages by destination, and scans

The driver (the runtime, or a simulator) fetches the records with one multi-get, applies the
batch, sends what may leave at once, sends what is `held` once the log is durable, and answers
each scan with an event. Messages to
this node itself come back as events, so the local replica is a replica like any other.

Laws: nothing here acts; the same events, records and instants give the same result; turns are
applied in the order in which they were planned.
Tests: tests/unit/core/test_node.py; as whole clusters: tests/sim/.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import TypeVar, assert_never

from kvnode.core.background import Background
from kvnode.core.background_messages import (
    BackgroundRequest,
    BackgroundRequests,
    BackgroundResponse,
    BackgroundResponses,
)
from kvnode.core.batch import WriteBatch
from kvnode.core.conflicts.restoring import restore
from kvnode.core.constants import SERVED_US
from kvnode.core.features import FeatureLevel, PeerLevels
from kvnode.core.handoff.delivery import Handoff
from kvnode.core.handoff.fallback import Fallback
from kvnode.core.handoff.hints import Hints
from kvnode.core.integrity.damaged import Integrity
from kvnode.core.jobs.catalog import all_jobs
from kvnode.core.jobs.failures import JobFailures, JobName
from kvnode.core.jobs.interface import Conditions, Tick
from kvnode.core.jobs.supervisor import Supervisor
from kvnode.core.keys import StorageKey
from kvnode.core.liveness.clock_skew import ClockSkews
from kvnode.core.messages import (
    ClientOps,
    ConflictsRestored,
    Event,
    Instant,
    NodeNumber,
    Outbox,
    PeerBallots,
    PeerClock,
    PeerDown,
    PeerReplies,
    PeerRequests,
    PeerResponsive,
    PeerStatus,
    PeerSuspect,
    PeerUp,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Scanned,
    Status,
    SyncedUpTo,
    TopologyChanged,
)
from kvnode.core.paxos.proposer import Proposer
from kvnode.core.quorum.operations import OPERATION_ID_MAX
from kvnode.core.quorum.put_batch.coordinator import BatchingCoordinator
from kvnode.core.rebalance.rebalancer import Rebalancer
from kvnode.core.replica.conflict_log import ConflictLog
from kvnode.core.replica.fast_path.ack_ranges import take_common
from kvnode.core.replica.hash_trees import HashTrees
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Topology
from kvnode.core.scan.coordinator import ScanCoordinator, is_list
from kvnode.core.scan.slices import is_slice
from kvnode.core.scan_messages import ClientLists, SliceRequest, SliceResponse
from kvnode.core.settings import Limits
from kvnode.core.timer_wheel import earliest
from kvnode.core.turns.background_scheduler import BackgroundScheduler
from kvnode.core.turns.misrouted_writes import reject_misrouted
from kvnode.core.turns.prefetch import PrefetchKeys, PrefetchPlanner
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded

_News = (
    PeerUp | PeerDown | PeerSuspect | PeerResponsive | PeerClock
    | BackgroundRequests | BackgroundResponses | Scanned
    | PeerBallots | PeerStatus | TopologyChanged | ConflictsRestored
)  # fmt: skip
_Request = TypeVar("_Request", ReplicaWrite, ReplicaRead)
_NOTHING = Encoded(b"")


@dataclass(frozen=True, slots=True)
class Turn:
    """What one turn decided."""

    number: int
    batch: WriteBatch
    out: Outbox


class Node:
    """The deciding part of one life of a node."""

    def __init__(
        self,
        *,
        number: NodeNumber,
        actor: int,
        topology: Topology,
        limits: Limits,
        cluster_key: bytes,
        floors: NodeClock,
        hints: Hints,
        trees: HashTrees | None = None,
        proving: UnprovenPartitions | None = None,
        conflicts: ConflictLog | None = None,
        proposer: Proposer | None = None,
        job_failures: JobFailures | None = None,
        peer_levels: PeerLevels | None = None,
    ) -> None:
        self.limits = limits
        self.peer_levels = peer_levels or PeerLevels(number)
        self.clock = HybridClock(max_skew_ms=limits.max_skew_ms)
        self.replica = Replica(
            number, actor, topology, self.clock, floors,
            trees=trees, proving=proving, conflicts=conflicts, peer_levels=self.peer_levels,
        )  # fmt: skip
        self.hints = hints
        self.fallback = Fallback(self.replica, hints)
        self.handoff = handoff = Handoff(
            hints, limits, self.fallback.owners_of, self.replica.questions, number=number
        )
        handoff.is_dropped, handoff.is_moving = self.replica.is_dropped, self.fallback.is_moving
        self.integrity = Integrity(self.replica, limits)
        first_id = actor & 0xFFFF_FFFF
        self.coordinator = BatchingCoordinator(
            self.replica, self.fallback, limits, cluster_key=cluster_key, first_id=first_id
        )
        self.pages = ScanCoordinator(self.replica, self.coordinator, cluster_key=cluster_key)
        self.background = behind = Background(self.replica, limits, self.coordinator.is_healthy)
        behind.schedule.hints_for, behind.responder.keeps_for = hints.pending_for, self._keeps_for
        self.proposer = proposer or Proposer(number, actor, topology, self.peer_levels)
        is_proven = self.replica.proving.has_all
        self.rebalancer = Rebalancer(
            number, topology, self.proposer, is_proven=is_proven, keeps=self._keeps
        )
        jobs = all_jobs(self.replica, self.integrity, self.rebalancer, handoff, behind)
        self.jobs = Supervisor(self.replica, jobs, job_failures or {})
        self._upkeep = BackgroundScheduler(self.replica, self.proposer, self.jobs)
        self._skews = ClockSkews(max_skew_ms=limits.max_skew_ms)
        self._planner = PrefetchPlanner(
            self.coordinator, self.fallback, self.integrity, behind, self.jobs
        )
        self._now, self._served_at = Instant(0), Instant(-SERVED_US)
        """The latter: when a client last asked for something, here or through another node."""

    @property
    def number(self) -> NodeNumber:
        """This node's number in the topology."""
        return self.replica.number

    def _keeps(self) -> bool:
        """Say whether anything is kept here that others may need, and that is not this node's."""
        former, log = self.background.schedule.former, self.background.log_handoff
        # While settling is paused, nothing checks whether the conflict log must be handed over.
        keeps_log = log.keeps_any or self.jobs.is_paused(JobName.SETTLING)
        return self.hints.pending > 0 or former.keeps_any or keeps_log

    def _keeps_for(self, node: NodeNumber) -> bool:
        """Say whether anything is kept here that a node may lack: hints for others, too, since they
        go to whoever owns their keys by then."""
        return self.hints.pending > 0 or self.background.schedule.former.keeps_for(node)

    def take_alarms(self) -> list[str]:
        """Return what people should hear of the turns so far, once."""
        replica, handoff, answers = self.replica, self.handoff, self.background.responder
        if not (replica.alarms or handoff.alarms or answers.alarms):
            return []  # nearly always
        alarms = [*replica.alarms, *handoff.alarms, *answers.alarms]
        replica.alarms, handoff.alarms, answers.alarms = [], [], []
        return alarms

    @property
    def topology(self) -> Topology:
        """The topology in force."""
        return self.replica.topology

    def is_serving(self, now: Instant) -> bool:
        """Say whether it serves clients, its own or another node's: the background yields then."""
        return self.coordinator.in_flight > 0 or now < self._served_at + SERVED_US

    def next_wake(self) -> Instant | None:
        """Return the earliest instant at which a turn without events has something to do."""
        return earliest(
            self.coordinator.next_wake(), self.pages.next_wake(), self._upkeep.next_wake()
        )

    def plan(self, events: Sequence[Event]) -> PrefetchKeys:
        """Return the keys that the turn must see."""
        return self._planner.plan(events)

    def apply_acks(self, event: PeerReplies, now: Instant, wall_ms: int) -> Outbox | None:
        """Hear an event without a turn, if it needs none: it is about no record, and nothing comes
        of it but answers. For a driver with whom no event waits, nor a batch. Returns what is to be
        sent; None: it was not heard."""
        if event.reads or event.forwards:
            return None
        out = Outbox()
        is_heard = self.coordinator.hear_acks(event.sender, event.writes, out, now, wall_ms)
        return out if is_heard else None

    def apply(
        self,
        events: Sequence[Event],
        records: Mapping[StorageKey, bytes | None],
        *,
        hints: Mapping[bytes, bytes | None],
        tombstones: Mapping[StorageKey, bytes | None],
        unreadable: Set[bytes],
        now: Instant,
        wall_ms: int,
    ) -> Turn:
        """Decide.

        Args:
            events: what happened, in order.
            records: what is stored under each planned key.
            hints: what Family.HINTS holds under each planned key.
            tombstones: likewise of Family.TOMBSTONES.
            unreadable: planned keys whose read failed: never taken for absent.
            now: monotonic microseconds.
            wall_ms: physical time, ms since 1970.

        Raises:
            JobFailed: A background job raised an exception. This node must not be used again.
        """
        out = Outbox()
        self._now = now
        self.replica.begin(records, unreadable, wall_ms, tombstones=tombstones)
        self.hints.begin(hints, unreadable, self.replica.batch, wall_ms)
        self.coordinator.begin(out, now, wall_ms)
        self.pages.begin(out, now, wall_ms)
        self._skews.begin(now, wall_ms)
        self.coordinator.clock_is_off = self._skews.is_off
        self.integrity.begin(now, out)
        for event in events:
            self._on_event(event, out, now, wall_ms)
        self.coordinator.end()
        self.pages.end(is_busy=self.is_serving(now))
        if not events or self._upkeep.is_due(now):
            is_sure = self._skews.is_confirmed(len(self.topology.members))
            conditions = Conditions(is_busy=self.is_serving(now), is_time_sure=is_sure)
            self._upkeep.on_time(Tick(now, wall_ms, out), conditions)
        return Turn(self.replica.turn, self.replica.end(), out)

    def _on_event(self, event: Event, out: Outbox, now: Instant, wall_ms: int) -> None:
        match event:
            case ClientOps():
                self._on_client_ops(event)
            case PeerRequests():
                self._on_requests(event, out, now)
            case PeerReplies():
                self._on_replies(event, out, now, wall_ms)
            case ClientLists():
                self.pages.on_lists(event)
            case SyncedUpTo(turn):
                self.replica.on_synced(turn)
                self.fallback.on_synced(turn)
            case _:
                self._upkeep.want()
                self._on_news(event, Tick(now, wall_ms, out))

    def _on_news(self, event: _News, tick: Tick) -> None:
        """Handle an event that is not part of a client's operation."""
        out = tick.out
        match event:
            case PeerUp() | PeerDown() | PeerSuspect() | PeerResponsive():
                self._on_peer(event, tick)
            case PeerClock():
                self._skews.on_clock(event)
                self.coordinator.clock_is_off = self._skews.is_off
            case BackgroundRequests(sender, requests):
                self._on_background_requests(sender, requests, tick)
            case BackgroundResponses(sender, responses):
                self._on_background_responses(sender, responses, tick)
            case Scanned(number) if is_slice(number):
                self.pages.slices.on_scanned(event, out)
            case Scanned():
                self.jobs.on_scanned(event, tick)
            case PeerBallots(sender, ballots):
                self.proposer.on_ballots(sender, ballots, self.replica.batch, out)
            case PeerStatus(sender, standing):
                self.jobs.run(JobName.REBALANCING, self.rebalancer.on_status, sender, standing)
            case ConflictsRestored():
                restore(self.replica, event, out)
            case TopologyChanged(topology) if topology.epoch < self.topology.epoch:
                pass  # a newer one is in force since, and comes next
            case TopologyChanged(topology):
                self.proposer.follow(topology)
                self.replica.follow(topology)
                self.coordinator.follow()
                self.pages.follow()
                self.jobs.on_topology(self.background.note_topology(), tick)
            case _:
                assert_never(event)

    def _on_peer(self, event: PeerUp | PeerDown | PeerSuspect | PeerResponsive, tick: Tick) -> None:
        match event:
            case PeerUp(node):
                self._skews.on_up(node)
                self.coordinator.on_peer_up(node)
                self.jobs.on_up(node, tick)
                self.proposer.on_up(node)
            case PeerDown(node):
                self._skews.on_down(node)
                self.coordinator.on_peer_down(node)
                self.pages.on_silent()
                self.jobs.on_down(node, tick)
                self.proposer.on_down(node)
            case PeerSuspect(node):
                self.coordinator.on_peer_silent(node)
                self.pages.on_silent()
            case PeerResponsive(node):
                self.coordinator.on_peer_heard(node)
            case _:
                assert_never(event)
        self.coordinator.clock_is_off = self._skews.is_off

    def _on_background_requests(
        self, sender: NodeNumber, requests: Sequence[BackgroundRequest], tick: Tick
    ) -> None:
        for request in requests:
            if isinstance(request, SliceRequest):
                self.pages.slices.on_ask(sender, request, tick.out)
            else:
                self.jobs.on_request(sender, request, tick)

    def _on_background_responses(
        self, sender: NodeNumber, responses: Sequence[BackgroundResponse], tick: Tick
    ) -> None:
        for response in responses:
            if is_list(response.id) or isinstance(response, SliceResponse):
                self.pages.on_tell(sender, response)
            else:
                self.jobs.on_response(sender, response, tick)

    def _on_client_ops(self, event: ClientOps) -> None:
        coordinator = self.coordinator
        self._served_at = self._now
        if event.digests:
            coordinator.direct.on_digests(event.session, event.digests)
        coordinator.on_puts(event.session, event.puts)
        for get in event.gets:
            coordinator.on_get(event.session, get)

    def _on_requests(self, event: PeerRequests, out: Outbox, now: Instant) -> None:
        replica, sender = self.replica, event.sender
        if event.forwards or any(
            one.id <= OPERATION_ID_MAX for box in (event.writes, event.reads) for one in box
        ):
            self._served_at = now
        event = reject_misrouted(replica, event, out)
        as_ranges = len(event.writes) > 1 and self.peer_levels.supports(
            sender, FeatureLevel.ACK_RANGES
        )
        for write in take_common(replica, event, now, out, as_ranges=as_ranges):
            if write.id <= OPERATION_ID_MAX:
                self._serve_write(sender, write, out, now)
            elif not self._serve_job(self._serve_write, sender, write, out, now):
                out.send(sender, ReplicaWriteReply(write.id, Status.REFUSED_LOAD, _NOTHING))
        for read in event.reads:
            if read.id <= OPERATION_ID_MAX:
                self._serve_read(sender, read, out, now)
            elif not self._serve_job(self._serve_read, sender, read, out, now):
                out.send(sender, ReplicaReadReply(read.id, Status.REFUSED_LOAD, _NOTHING, False))
        for put in event.forwards:
            self.coordinator.on_put(-sender, put)

    def _serve_job(
        self,
        serve: Callable[[NodeNumber, _Request, Outbox, Instant], None],
        sender: NodeNumber,
        request: _Request,
        out: Outbox,
        now: Instant,
    ) -> bool:
        """Serve a request of a peer's background job as a step of the same job here.

        A repair that raises an exception on the receiving replica would otherwise crash it every
        time it is sent. Returns False, without serving the request, if the job is paused.
        """
        name = self.jobs.owner_of_request(request.id)
        self.jobs.run(name, serve, sender, request, out, now)
        return not self.jobs.is_paused(name)

    def _serve_write(
        self, sender: NodeNumber, write: ReplicaWrite, out: Outbox, now: Instant
    ) -> None:
        if write.stand_in_for:
            reply = self.fallback.on_write(write, now)
            durable = reply.status is Status.DONE
        else:
            reply = self.replica.on_write(write, now)
            durable = reply.status is Status.DONE and self.replica.is_dirty(write.key)
        if write.id:
            out.send(sender, reply, durable=durable)

    def _serve_read(self, sender: NodeNumber, read: ReplicaRead, out: Outbox, now: Instant) -> None:
        holder = self.fallback if read.is_stand_in else self.replica
        out.send(sender, holder.on_read(read, now), durable=holder.is_dirty(read.key))

    def _on_replies(self, event: PeerReplies, out: Outbox, now: Instant, wall_ms: int) -> None:
        coordinator, sender = self.coordinator, event.sender
        for write in event.writes:
            if write.id <= OPERATION_ID_MAX:
                coordinator.on_write_reply(sender, write)
            else:
                self._upkeep.want()
                self.jobs.on_write_reply(sender, write, Tick(now, wall_ms, out))
        for read in event.reads:
            if read.id <= OPERATION_ID_MAX:
                coordinator.on_read_reply(sender, read)
            else:
                self._upkeep.want()
                self.jobs.on_read_reply(sender, read, Tick(now, wall_ms, out))
        for forward in event.forwards:
            coordinator.on_forward_reply(sender, forward)

    def time_for_clients(self, wall_ms: int) -> int:
        """Return the hybrid time that a client may go by; 0 while this node's clock seems wrong.

        Other nodes would refuse the writes of a client whose clock was dragged ahead.
        """
        return 0 if self.coordinator.clock_is_off else self.clock.read(wall_ms)
