"""The core of a node: each turn takes a batch of events and decides what must be done.

    plan(events)                     -> the keys of the records and hints that the turn needs
    apply(events, records, now, ...) -> one write batch, and messages by destination

The runtime fetches the records with one multi-get and writes the batch. It sends most messages at
once, and the `held` ones when the write-ahead log is durable.
Messages to this node itself come back as events, so the local replica is a replica like any other.

Invariants:
- Nothing here performs I/O, apart from scans through `LocalStore` and commits that leave through
  the `Uplink`. The same events, stored data and times give the same result.
- Turns are applied in the order in which they were planned.
- A turn that only serves gets and puts calls no background service and no scan coordinator.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import partial
from typing import TypeVar, assert_never

from kvnode.core.base.batch import WriteBatch
from kvnode.core.base.commits import has_commit
from kvnode.core.base.local_store import LocalStore, ScanFunction
from kvnode.core.base.pacing import ClientLoad
from kvnode.core.base.request_ids import CLIENT_SCAN_TAG, TAG_MASK
from kvnode.core.constants import SERVED_US, SERVICE_DELAY_US
from kvnode.core.jobs.background import Background
from kvnode.core.jobs.conflicts.restoring import restore
from kvnode.core.jobs.eviction.evictor import EVICTION_DELAY_US
from kvnode.core.jobs.journal.responder import JournalResponder
from kvnode.core.jobs.rebalance.rebalancer import DiskUsage
from kvnode.core.jobs.rejoin.contact import ContactCheck
from kvnode.core.jobs.rejoin.progress import RejoinProgress
from kvnode.core.keys import StorageKey
from kvnode.core.membership.liveness.active_peers import ActivePeers, PeerChange
from kvnode.core.membership.liveness.clock_skew import ClockSkews
from kvnode.core.membership.paxos.enabling import ConditionalWritesSwitch
from kvnode.core.membership.paxos.proposal import Proposal
from kvnode.core.membership.paxos.proposer import Proposer
from kvnode.core.messages.background import (
    BackgroundRequests,
    BackgroundResponses,
    ContactRequest,
    SpaceReport,
)
from kvnode.core.messages.events import (
    ClientOps,
    ConflictsRestored,
    ContactLost,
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
    PeerRoundTrip,
    PeerStatus,
    PeerSuspect,
    PeerUp,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Resume,
    Status,
    SyncedUpTo,
    TopologyChanged,
    WriteKind,
)
from kvnode.core.messages.feed import ChangesAbandoned, ClientChanges
from kvnode.core.messages.journal import JournalRequest, JournalResponse, JournalWake
from kvnode.core.messages.scans import ClientLists, SliceRequest, SliceResponse
from kvnode.core.replica.ack_ranges import apply_ordinary_puts
from kvnode.core.replica.conflict_log import ConflictLog
from kvnode.core.replica.fallback import Fallback
from kvnode.core.replica.future_members import newest_member
from kvnode.core.replica.hash_trees import HashTrees
from kvnode.core.replica.hints import Hints
from kvnode.core.replica.journal_origin import JournalOrigin
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.paxos_marks import PaxosMarks
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.space import REPORT_INTERVAL_US, Space
from kvnode.core.requests.conditional.acceptor import KeyAcceptor
from kvnode.core.requests.conditional.eligibility import Eligibility
from kvnode.core.requests.feed.coordinator import FeedCoordinator
from kvnode.core.requests.feed.local_requests import LocalRequests
from kvnode.core.requests.hint_relay import HintRelay
from kvnode.core.requests.latches.requester import Latches
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.requests.quorum.operations import INTERNAL_MARK, OPERATION_ID_MAX
from kvnode.core.requests.quorum.own_copy import OwnCopy
from kvnode.core.requests.quorum.refusals import CLOCK_IS_OFF
from kvnode.core.requests.scan.coordinator import ScanCoordinator
from kvnode.core.requests.scan.slices import SliceReader
from kvnode.core.ring.features import PeerLevels
from kvnode.core.ring.topology import Topology
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobFailures, JobName
from kvnode.core.tasks.request_tags import job_of_request
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.steps import Tick
from kvnode.core.turns.misrouted_writes import reject_misrouted
from kvnode.core.turns.prefetch import PrefetchPlanner
from kvnode.core.turns.refused_commits import reject_commits
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded

_ClusterEvent = (
    PeerChange
    | ContactLost
    | PeerClock
    | PeerRoundTrip
    | PeerBallots
    | PeerStatus
    | TopologyChanged
    | ConflictsRestored
)
_Request = TypeVar("_Request", ReplicaWrite, ReplicaRead)
_NOTHING = Encoded(b"")


@dataclass(slots=True)
class Turn:
    """The output of one iteration of the node's loop: a write batch to store and messages to
    send.
    """

    number: int
    batch: WriteBatch
    out: Outbox


class Node:
    """The state and logic of one node process, without I/O."""

    def __init__(
        self,
        *,
        number: NodeNumber,
        actor: int,
        topology: Topology,
        limits: Limits,
        cluster_key: bytes,
        node_clock: NodeClock,
        hints: Hints,
        scan: ScanFunction,
        trees: HashTrees | None = None,
        proofs: UnprovenPartitions | None = None,
        marks: PaxosMarks | None = None,
        conflicts: ConflictLog | None = None,
        proposer: Proposer | None = None,
        job_failures: JobFailures | None = None,
        disk_usage: Callable[[], DiskUsage] = DiskUsage,
    ) -> None:
        self.limits, self.cluster_key = limits, cluster_key
        self.peer_levels = PeerLevels(number, lambda: self.replica.topology)
        self.clock = HybridClock(max_skew_ms=limits.max_skew_ms)
        self.proposer = proposer or Proposer(number, actor, topology)
        proofs = proofs or UnprovenPartitions(number, topology, self.proposer.voter.store_id)
        self.replica = Replica(
            number, actor, topology, self.clock, node_clock,
            trees=trees, proofs=proofs, conflicts=conflicts,
            marks=marks,
        )  # fmt: skip
        self.replica.journal.origin = JournalOrigin(self.proposer.voter.store_id)
        store = LocalStore(scan, lambda: self.replica.batch)
        self.replica.newest_member = partial(newest_member, store)
        self.runner = Runner(self.replica.request_ids, store)
        self.journal_responder = JournalResponder(self.replica, self.runner)
        self.hints = hints
        self.fallback = Fallback(self.replica, hints)
        first_id = actor & 0xFFFF_FFFF
        eligibility = Eligibility(
            self.replica, self.proposer.awaits_peers, self.proposer.awaiting_recovery
        )
        self.acceptor = KeyAcceptor(self.replica, eligibility)
        switch = ConditionalWritesSwitch(
            self.proposer.obstacle, self.propose, self.proposer.why_undecidable
        )
        self.coordinator = Coordinator(
            self.replica, self.fallback, limits, cluster_key=cluster_key, first_id=first_id,
            acceptor=self.acceptor, enable_conditional=switch.enable,
            levels=self.peer_levels,
        )  # fmt: skip
        own_copy = OwnCopy(self.replica, self.coordinator.direct)
        self.latches = Latches(number, lambda: self.replica.topology, own_copy)
        self.space: Space = self.replica.space
        self.space.is_healthy = self.coordinator.is_healthy
        self.hint_relay = HintRelay(
            self.runner, self.fallback, hints, limits, is_healthy=self.coordinator.is_healthy
        )
        self.slices = SliceReader(self.replica, self.runner, self.hint_relay, self.latches.table)
        self.pages = ScanCoordinator(
            self.replica, self.coordinator, self.slices, self.latches, limits,
            cluster_key=cluster_key,
        )  # fmt: skip
        self.feed = FeedCoordinator(
            LocalRequests(self.replica, self.coordinator, self._on_page_request)
        )
        self.background = background = Background(
            self.runner, self.replica, self.fallback, hints, self.proposer, limits,
            coordinator=self.coordinator, latches=self.latches, disk_usage=disk_usage,
            failures=job_failures or {},
        )  # fmt: skip
        self.handoff, self.integrity = background.handoff, background.integrity
        self.rebalancer, self.jobs = background.rebalancer, background.supervisor
        self.evictor = background.evictor
        self.contact = ContactCheck(self.runner, self.replica, self.coordinator, hints)
        self.rejoin = RejoinProgress(
            self.replica, self.coordinator, self.contact, self.proposer, background.schedule.copies
        )
        self.skews = ClockSkews(
            number, members=len(topology.members), max_skew_ms=limits.max_skew_ms
        )
        self._active_peers = ActivePeers(number, topology)
        self.why_clock_is_off = ""
        """How this node's clock is wrong, or "" if it is not. Any thread may read this."""
        self.plan = PrefetchPlanner(
            self.coordinator, self.fallback, self.jobs, self.replica.heads
        ).plan
        """Returns the keys that must be fetched from the store before `apply` handles these
        events.
        """
        self._now, self._wall_ms, self._out = Instant(0), 0, Outbox()
        self._clients = ClientLoad()
        self._pages_due_at: Instant | None = None
        """When the scan coordinator must run next, or None if no client's scan is in progress."""
        self._conflict_changes = 0
        """The value of `ConflictLog.changes` when the background services last ran."""

    @property
    def number(self) -> NodeNumber:
        """This node's number in the topology."""
        return self.replica.number

    @property
    def topology(self) -> Topology:
        """The current topology."""
        return self.replica.topology

    def take_alarms(self) -> list[str]:
        """Return the messages for the operator that have accumulated since the last call."""
        # The list is emptied in place, because the background services hold references to it.
        alarms = self.replica.alarms[:]
        self.replica.alarms.clear()
        return alarms

    def is_serving(self, now: Instant) -> bool:
        """Return whether the node is serving clients, as a coordinator or as a replica."""
        return now < self._clients.served_at + SERVED_US or self.coordinator.in_flight > 0

    def is_reserved(self, now: Instant) -> bool:
        """Return whether bulk work must yield to clients (kvnode.core.base.pacing)."""
        is_awaited = self.coordinator.in_flight > len(self.coordinator.internal.callbacks)
        return is_awaited or now < self._clients.reserved_until

    def time_for_clients(self, now: Instant, wall_ms: int) -> int:
        """Return the hybrid clock time that a client may adopt, or 0 while this node's clock seems
        wrong.

        If a client adopted a time in the future, other nodes would refuse its writes. A clock
        that has jumped since the last turn has not been compared with the others yet.
        """
        own_ms = self.skews.own_ms
        has_jumped = own_ms and abs(wall_ms - now // 1_000 - own_ms) > self.limits.max_skew_ms
        return 0 if has_jumped or self.skews.is_off else self.clock.read(wall_ms)

    def reset_store_id(self, store_id: int, batch: WriteBatch) -> None:
        """Adopt a new store id, because the store may have lost Paxos promises.

        This affects the promises for topology changes and those for conditional writes. The store
        may also have lost journal entries, which the new id reveals to consumers.
        """
        self.proposer.reset(store_id, batch)
        self.replica.proofs.fences.on_new_store_id(store_id)
        self.replica.journal.origin.on_lost(store_id, batch)

    def propose(self, proposal: Proposal) -> None:
        """Queue a topology change. The next call of `apply` starts a Paxos round for it."""
        self.proposer.submit(proposal)
        self.runner.wake()

    def next_wake(self) -> Instant | None:
        """Return when the next timer is due, at which time `apply` must run even without events."""
        due_at = self.runner.due_at
        for at in (self.coordinator.next_wake(), self._pages_due_at, self.feed.due_at):
            if at is not None and at < due_at:
                due_at = at
        return due_at

    def on_own_reads(self, count: int, now: Instant) -> None:
        """Count reads that were served from the own copy, outside a turn. See `next_wake` then."""
        self._clients.add(now, count)
        if self.coordinator.usage.unreported:
            self.runner.wake(Instant(now + EVICTION_DELAY_US))

    def apply_acks(self, event: PeerReplies, now: Instant, wall_ms: int) -> Outbox | None:
        """Count write acknowledgements without the cost of `apply`, if they need no stored data.

        The caller must have no earlier event queued and no batch left to write. Returns the
        messages to send, or None if the event was not handled and must go through `apply`.
        """
        if event.reads or event.forwards or self.coordinator.internal.callbacks:
            return None
        out = Outbox()
        is_done = self.coordinator.on_plain_acks(event.sender, event.writes, out, now, wall_ms)
        return out if is_done else None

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
        """Run one turn: handle a batch of events, and return the resulting writes and messages.

        Args:
            events: The events, in order.
            records: The stored record, or None, for each key that `plan` returned.
            hints: The same for the planned keys of Family.HINTS.
            tombstones: The same for the planned keys of Family.TOMBSTONES.
            unreadable: The planned keys whose read failed. They are never treated as absent.
            now: The time in monotonic microseconds.
            wall_ms: The wall-clock time in ms since 1970.

        Raises:
            JobFailed: A background job raised an exception. This node must not be used again.
        """
        replica, out = self.replica, Outbox()
        self._now, self._wall_ms, self._out = now, wall_ms, out
        replica.begin(records, unreadable, wall_ms, tombstones=tombstones)
        if hints or unreadable or self.hints.is_active:
            self.hints.begin(hints, unreadable, replica.batch, wall_ms)
        self.coordinator.begin(out, now, wall_ms)
        if self._pages_due_at is not None:
            self._begin_pages()
        if self.skews.begin(now, wall_ms):
            self._follow_clocks()
        for event in events:
            match event:
                case SyncedUpTo():
                    replica.on_synced(event.turn)
                    if self.fallback.is_syncing:
                        self.fallback.on_synced(event.turn)
                case ClientOps():
                    self._on_client_ops(event)
                case PeerRequests():
                    self._on_requests(event, out, now)
                case PeerReplies():
                    self._on_replies(event)
                case ClientLists() | ClientChanges() | ChangesAbandoned():
                    self._on_page_request(event)
                case BackgroundRequests():
                    self._on_background_requests(event)
                case BackgroundResponses():
                    self._on_background_responses(event)
                case Resume():
                    self.runner.on_resume(event)
                case _:
                    self._on_cluster_event(event)
        if replica.journal.pending and self.background.trimmer.is_needed():
            self.runner.wake()
        self._end_turn(now)
        if replica.live_bytes.is_changed or self.coordinator.usage.unreported:
            self.runner.wake(Instant(now + EVICTION_DELAY_US))
        if hints or replica.conflicts.changes != self._conflict_changes:
            # These events may have stored a hint or created a conflict. Wake the background
            # services after a delay, so that they handle many such changes together.
            self.runner.wake(Instant(now + SERVICE_DELAY_US))
        if self.journal_responder.subscriptions.count and replica.journal.pending:
            self.journal_responder.wake(now, out)
        turn = Turn(replica.turn, replica.end(), out)
        if replica.refuses or replica.live_bytes.keyspaces or self.space.has_been_full:
            self.space.report(out, now)
            if replica.refuses:  # Only a turn notices that the disk has room again.
                self.runner.wake(Instant(now + REPORT_INTERVAL_US))
        return turn

    def _end_turn(self, now: Instant) -> None:
        """Let the coordinators and the tasks continue, until neither has work for the other."""
        has_run_services, replica = False, self.replica
        while True:
            self.coordinator.end()
            if self._pages_due_at is not None:
                self.pages.end(is_busy=self.is_reserved(now))
                self._pages_due_at = self.pages.next_wake()
            if self.feed.due_at is not None:
                self.feed.run(self._out, now, self._wall_ms if self._is_time_sure() else 0)
            if replica.damaged or replica.disputed:
                self.jobs.run(self.integrity.job, self.integrity.on_found, *replica.take_damage())
            if not (self.runner.has_new_results if has_run_services else now >= self.runner.due_at):
                return
            self._run_services()
            has_run_services = True

    # ---- client operations, and reads and writes between replicas ------------------------

    def _begin_pages(self) -> None:
        self.pages.begin(self._out, self._now, self._wall_ms, is_busy=self.is_reserved(self._now))
        self._pages_due_at = self._now

    def _on_page_request(self, event: ClientLists | ClientChanges | ChangesAbandoned) -> None:
        match event:
            case ClientLists():
                self._begin_pages()
                self.pages.on_lists(event)
            case ClientChanges():
                self.feed.on_call(event, self._out, self._now)
            case ChangesAbandoned():
                self.feed.on_abandoned(event)
            case _:
                assert_never(event)

    def _on_client_ops(self, event: ClientOps) -> None:
        coordinator = self.coordinator
        self._clients.add(self._now, len(event.digests) + len(event.puts) + len(event.gets))
        if event.digests:
            coordinator.direct.on_digests(event.session, event.digests)
        if event.puts:
            coordinator.on_writes(event.session, event.puts)
        for get in event.gets:
            coordinator.on_get(event.session, get)

    def _on_requests(self, event: PeerRequests, out: Outbox, now: Instant) -> None:
        replica, sender = self.replica, event.sender
        for requests in (event.writes, event.reads):
            for request in requests:
                if request.id < INTERNAL_MARK:
                    self._clients.add(now, len(requests))
                    break
        if replica.narrow:
            event = reject_misrouted(replica, event, out)
        if event.writes and has_commit(event.writes):
            event = reject_commits(replica, event, out, now)
        for write in apply_ordinary_puts(replica, event, now, out):
            if write.id <= OPERATION_ID_MAX:
                self._serve_write(sender, write, out, now)
            elif not self._serve_job(self._serve_write, sender, write, out, now):
                out.send(sender, ReplicaWriteReply(write.id, Status.REFUSED_LOAD, _NOTHING))
        for read in event.reads:
            if read.id <= OPERATION_ID_MAX:
                self._serve_read(sender, read, out, now)
            elif not self._serve_job(self._serve_read, sender, read, out, now):
                out.send(sender, ReplicaReadReply(read.id, Status.REFUSED_LOAD, _NOTHING, False))
        if event.forwards:
            self._clients.add(now, len(event.forwards))
            self.coordinator.on_writes(-sender, event.forwards)

    def _serve_job(
        self,
        serve: Callable[[NodeNumber, _Request, Outbox, Instant], None],
        sender: NodeNumber,
        request: _Request,
        out: Outbox,
        now: Instant,
    ) -> bool:
        """Serve a request from a peer's background job as a step of the same job on this node.

        An exception then counts as a failure of that job, which can be paused. Otherwise a faulty
        repair would crash this node every time the peer sends it. Returns False, without serving
        the request, if the job is paused.
        """
        name = job_of_request(request.id)
        self.jobs.run(name, serve, sender, request, out, now)
        return not self.jobs.is_paused(name)

    def _serve_write(
        self, sender: NodeNumber, write: ReplicaWrite, out: Outbox, now: Instant
    ) -> None:
        if write.fallback_for:
            self.hint_relay.on_write(sender, write, out, now)
            return
        if write.kind is WriteKind.PROPOSAL:
            reply = self.acceptor.on_accept(write, now)
            durable = reply.status is Status.DONE
        else:
            reply = self.replica.on_write(write, now)
            durable = reply.status is Status.DONE and self.replica.is_dirty(write.key)
            if self.replica.proofs.is_missed and self.replica.may_lack_writes(write.key):
                reply = reply._replace(is_unproven=True)
            if write.kind is WriteKind.HANDOFF and job_of_request(write.id) is JobName.HANDOFF:
                self.contact.on_hint(sender)
        if write.id:
            out.send(sender, reply, durable=durable)

    def _serve_read(self, sender: NodeNumber, read: ReplicaRead, out: Outbox, now: Instant) -> None:
        if read.ballot:
            reply = self.acceptor.on_prepare(read, now)
            out.send(sender, reply, durable=self.acceptor.is_unsynced(read.key))
        elif read.is_fallback:
            reply = self.hint_relay.on_read(sender, read, now)
            out.send(sender, reply, durable=self.fallback.is_dirty(read.key))
        else:
            reply = self.replica.on_read(read, now)
            out.send(sender, reply, durable=self.replica.is_dirty(read.key))

    def _on_replies(self, event: PeerReplies) -> None:
        coordinator, sender = self.coordinator, event.sender
        for write in event.writes:
            if write.id <= OPERATION_ID_MAX:
                coordinator.on_write_reply(sender, write)
            else:
                self.runner.on_response(sender, write)
        for read in event.reads:
            if read.id <= OPERATION_ID_MAX:
                coordinator.on_read_reply(sender, read)
            else:
                self.runner.on_response(sender, read)
        for forward in event.forwards:
            coordinator.on_forward_reply(sender, forward)

    # ---- background services, and the scans of clients, which use the same events --------

    def _on_background_requests(self, event: BackgroundRequests) -> None:
        sender = event.sender
        for request in event.requests:
            if isinstance(request, SliceRequest):
                self.slices.on_request(sender, request, self._out)
            elif isinstance(request, JournalRequest):
                self.journal_responder.on_request(sender, request, self._out)
            elif isinstance(request, SpaceReport):
                self.space.on_report(sender, request)
            elif isinstance(request, ContactRequest):
                self.contact.on_request(sender, request, self._out)
            else:
                self._wake_services()
                self.jobs.on_request(sender, request)

    def _on_background_responses(self, event: BackgroundResponses) -> None:
        for response in event.responses:
            if isinstance(response, JournalWake):
                self.feed.on_response(event.sender, response)
            elif response.id & TAG_MASK != CLIENT_SCAN_TAG:
                self.runner.on_response(event.sender, response)
            elif isinstance(response, JournalResponse):
                self.feed.on_response(event.sender, response)
            elif isinstance(response, SliceResponse):
                self.pages.on_response(event.sender, response)

    def _wake_services(self) -> None:
        """Prepare the services for an event, and have their tasks run at the end of the turn."""
        self.runner.tick = self._tick()
        self.runner.wake()

    def _run_services(self) -> None:
        # The lag must grow even while the anti-entropy job is paused.
        self.background.holdings.lag.follow(self.replica.topology, self._now)
        self.runner.tick = self._tick()
        self.runner.run()
        # The Paxos proposer is not a background service, because it must never be paused. It runs
        # after the services, so that it can propose the rebalancer's new steps at once.
        self.proposer.on_time(self._now, self._out)
        if (proposes_at := self.proposer.next_wake()) is not None:
            self.runner.wake(proposes_at)
        self._conflict_changes = self.replica.conflicts.changes

    def _is_time_sure(self) -> bool:
        # A region that is cut off keeps serving, so the work that depends on the time must go on.
        topology, skews = self.replica.topology, self.skews
        return skews.is_confirmed() or (
            topology.is_multi_region and skews.is_confirmed_in_region(topology)
        )

    def _tick(self) -> Tick:
        is_sure = self._is_time_sure()
        is_busy, has_space = self.is_reserved(self._now), self.replica.has_reserve
        is_steady = not is_sure and self.skews.is_steady_in_split()
        return Tick(self._now, self._wall_ms, self._out, is_busy, is_sure, has_space, is_steady)

    # ---- the state of the cluster --------------------------------------------------------

    def _on_cluster_event(self, event: _ClusterEvent) -> None:
        self._wake_services()
        match event:
            case PeerUp() | PeerDown() | PeerSuspect() | PeerResponsive():
                self._on_link(event)
            case ContactLost():
                self.contact.on_contact_lost()
            case PeerClock():
                self.skews.on_clock(event)
            case PeerRoundTrip(node, microseconds):
                self.replica.round_trips_us[node] = microseconds
            case PeerBallots(sender, ballots):
                self.proposer.on_ballots(sender, ballots, self.replica.batch, self._out)
            case PeerStatus(sender, status):
                self.jobs.run(self.rebalancer.job, self.rebalancer.on_status, sender, status)
            case ConflictsRestored():
                restore(self.replica, event, self._out)
            case TopologyChanged(topology) if topology.epoch < self.topology.epoch:
                # A newer topology has been applied meanwhile, and the event for that one comes
                # next.
                pass
            case TopologyChanged(topology):
                self.skews.on_members(len(topology.members))
                self.proposer.follow(topology)
                self.replica.follow(topology)
                self.coordinator.follow()
                self.pages.follow()
                self.feed.on_members_changed()
                self.background.on_topology()
                self.contact.on_topology()
                for change in self._active_peers.follow(topology):
                    self._on_peer(change)
            case _:
                assert_never(event)
        self._follow_clocks()

    def _follow_clocks(self) -> None:
        """Pass the latest comparison of the clocks on to the parts that act on it."""
        skews, why = self.skews, ""
        self.coordinator.on_wrong_clocks(skews.wrong)
        self.replica.behind_ms = skews.behind_ms
        if skews.is_off:
            why = f"{CLOCK_IS_OFF} (it is {skews.describe(self.number, self.topology)})"
        self.why_clock_is_off = why

    def _on_link(self, event: PeerChange) -> None:
        if isinstance(event, PeerUp):
            self.skews.on_up(event.node)
            self.proposer.on_up(event.node)
        elif isinstance(event, PeerDown):
            self.skews.on_down(event.node)
            self.proposer.on_down(event.node)
        if self._active_peers.admits(event):
            self._on_peer(event)

    def _on_peer(self, event: PeerChange) -> None:
        self.feed.on_members_changed()
        match event:
            case PeerUp(node):
                self.space.on_peer_changed(node, is_up=True)
                self.journal_responder.has_met_peer = True
                self.coordinator.on_peer_up(node)
                self.jobs.on_up(node)
                self.contact.on_up(node)
            case PeerDown(node):
                self.space.on_peer_changed(node, is_up=False)
                self.coordinator.on_peer_down(node)
                self.pages.on_peer_unavailable()
                self.jobs.on_down(node)
                self.contact.on_down(node)
            case PeerSuspect(node):
                self.coordinator.on_peer_suspect(node)
                self.pages.on_peer_unavailable()
            case PeerResponsive(node):
                self.coordinator.on_peer_responsive(node)
            case _:
                assert_never(event)
