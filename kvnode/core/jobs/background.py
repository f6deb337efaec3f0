"""Creates a node's background services, and connects them to each other.

To add a service, subclass `kvnode.core.tasks.service.Service` and create it in `Background`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from kvnode.core.jobs.antientropy.exchange import SharedRanges
from kvnode.core.jobs.antientropy.responder import ExchangeResponder, Holdings, PeerClocks
from kvnode.core.jobs.antientropy.schedule import ExchangeSchedule
from kvnode.core.jobs.antientropy.streamed_batch import store_batch
from kvnode.core.jobs.antientropy.tree_rebuild import TreeRebuilder
from kvnode.core.jobs.conflicts.log_handoff import LogHandoff
from kvnode.core.jobs.conflicts.pruning import Pruner
from kvnode.core.jobs.conflicts.settler import Settler
from kvnode.core.jobs.eviction.evictor import Evictor
from kvnode.core.jobs.handoff import Handoff
from kvnode.core.jobs.integrity.damaged import Integrity
from kvnode.core.jobs.integrity.rollback import RollbackCheck
from kvnode.core.jobs.integrity.scrub import Scrub
from kvnode.core.jobs.journal.backfill import TimerBackfill
from kvnode.core.jobs.journal.expiry import ExpiryScan
from kvnode.core.jobs.journal.handoff import JournalHandoff
from kvnode.core.jobs.journal.trimming import JournalTrimmer
from kvnode.core.jobs.keyspace_cleanup import KeyspaceCleanup
from kvnode.core.jobs.reaping.cleanup import RecordCleanup
from kvnode.core.jobs.reaping.reaper import Reaper
from kvnode.core.jobs.rebalance.expulsion import Expeller
from kvnode.core.jobs.rebalance.rebalancer import DiskUsage, Rebalancer
from kvnode.core.jobs.recount import MemberCount, Recount
from kvnode.core.jobs.replaced_parts import PartRemover
from kvnode.core.jobs.summaries.cache import SummaryCache
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.membership.paxos.proposer import Proposer
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.fallback import Fallback
from kvnode.core.replica.hints import Hints
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.latches.requester import Latches
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.ring.ownership_epochs import OwnershipEpochs
from kvnode.core.ring.types import JournalEnd
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobFailures, JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.supervisor import Supervisor


@dataclass(frozen=True, slots=True)
class Convergence:
    """This node's progress towards holding the same data as the other replicas."""

    unproven: tuple[Partition, ...]
    unknown: tuple[Partition, ...]
    """The partitions whose Merkle trees are being rebuilt, so that their root hashes are
    unknown.
    """
    in_flight: int
    """The amount of anti-entropy work in progress: this node's partition comparisons, its key
    repairs, the store scans that answer its peers' comparisons, and the partitions that it has yet
    to fence (kvnode.core.replica.fences).
    """
    roots: dict[tuple[NodeNumber, Partition], int] = field(default_factory=dict)
    """For each partition and each of its other replicas, this node's Merkle root hash of the data
    that both nodes replicate.
    """


class Background:
    """Holds one node's background services, such as anti-entropy, hinted handoff and
    rebalancing.
    """

    def __init__(
        self,
        runner: Runner,
        replica: Replica,
        fallback: Fallback,
        hints: Hints,
        proposer: Proposer,
        limits: Limits,
        *,
        coordinator: Coordinator,
        latches: Latches,
        disk_usage: Callable[[], DiskUsage],
        failures: JobFailures,
    ) -> None:
        """Create the services. The jobs that `failures` names start paused."""
        is_healthy = coordinator.is_healthy
        self._replica = replica
        self._hints = hints
        self._epochs = OwnershipEpochs(replica.topology)
        self.holdings = holdings = Holdings.of(replica)
        self.integrity = Integrity(runner, replica)
        self.scrub = Scrub(
            runner, self.integrity.on_scrub_damage, bytes_per_s=limits.scrub_bytes_per_s
        )
        self.rebalancer = Rebalancer(
            runner, replica.number, holdings.topology, proposer,
            is_proven=replica.proofs.has_all, keeps=self._keeps, disk_usage=disk_usage,
            journal_end=lambda: JournalEnd(replica.number, replica.journal.id, replica.journal.end),
            unproven=lambda: replica.proofs.unproven, min_free_bytes=limits.reserve_bytes,
        )  # fmt: skip
        replica.proofs.on_marked = self.rebalancer.report_changes
        self.handoff = Handoff(
            runner, hints, limits, fallback, number=replica.number, alarms=replica.alarms
        )
        self.responder = ExchangeResponder(
            runner, holdings,
            on_peer_floors=self._on_peer_clocks, keeps_for=self._keeps_for, alarms=replica.alarms,
        )  # fmt: skip
        self.schedule = ExchangeSchedule(
            runner, holdings, limits,
            on_peer_floors=self._on_peer_clocks, changed_after=self._epochs.changed_after,
            hints_for=hints.pending_for, has_hints=self._has_hints,
            store=partial(store_batch, replica, runner.store), give_up=self._give_up,
        )  # fmt: skip
        self.reaper = Reaper(runner, replica, holdings, limits, has_hints=self._has_hints)
        self.pruner = Pruner(runner, replica, limits)
        self.settler = Settler(runner, replica, limits, is_healthy)
        self.log_handoff = LogHandoff(runner, replica, is_healthy)
        self.cleanup = KeyspaceCleanup(runner, replica)
        self.rebuilder = TreeRebuilder(runner, replica)
        self.record_cleanup = RecordCleanup(
            runner, replica, limits, is_healthy=is_healthy, has_hints=self._has_hints
        )
        self.summaries = SummaryCache(runner, replica, limits.summary_bytes)
        self.expiry_scan = ExpiryScan(runner, replica)
        self.timer_backfill = TimerBackfill(runner, replica.journal)
        self.trimmer = JournalTrimmer(runner, replica)
        self.recount = Recount(runner, replica.live_bytes)
        self.evictor = Evictor(
            runner, replica, coordinator, latches, limits, lambda: disk_usage().bytes
        )
        self.journal_handoff = JournalHandoff(runner, replica, is_healthy)
        self.rollback_check = RollbackCheck(runner, replica, is_healthy)
        self.member_count = MemberCount(runner, replica.live_bytes)
        self.expeller = Expeller(runner, replica, proposer, self.rebalancer, limits)
        self.part_remover = PartRemover(runner, replica, fallback, coordinator, latches, limits)
        self.reaper.on_member_reaped = self.record_cleanup.check_typed_key
        self.scrub.on_scrubbed = self._on_scrubbed
        services = [each for each in vars(self).values() if isinstance(each, Service)]
        self.supervisor = Supervisor(runner, services, failures, replica.topology.partitions)

    def on_topology(self) -> None:
        """Notify the services that the replica has applied a new topology."""
        before = self._epochs.epoch
        self._epochs.follow(self._replica.topology)
        self.supervisor.on_topology(
            self._epochs.changed_after(before), self._replica.topology.partitions
        )

    def convergence(self) -> Convergence:
        """Return this node's pending anti-entropy work and Merkle roots. Costs O(partitions)."""
        replica, schedule = self._replica, self.schedule
        roots = {}
        for partition in replica.proofs.owned():
            for node in replica.topology.holders(partition, replica.topology.replicas):
                view = self.holdings.shared(node, partition)
                if view is not None:
                    roots[node, partition] = replica.trees.root(partition, view.least_n)
        busy = schedule.exchanges_in_flight + schedule.repairs_in_flight + self.responder.in_flight
        busy += replica.proofs.fences.pending
        return Convergence(replica.proofs.unproven, replica.trees.unknown, busy, roots)

    def _on_scrubbed(self, records: Sequence[tuple[StorageKey, bytes]]) -> None:
        cleanup = self.record_cleanup
        self.supervisor.run(cleanup.job, cleanup.on_scrubbed, records)

    def _has_hints(self) -> bool:
        return self._hints.pending > 0

    def _keeps(self) -> bool:
        """Return whether this node holds data that it must hand over to other nodes: hints,
        partitions that it no longer owns, conflict log entries, or journal entries.
        """
        # While the conflict resolution job is paused, nothing checks whether the conflict log must
        # be handed over, so assume that it must.
        keeps_log = self.log_handoff.keeps_any or self.supervisor.is_paused(JobName.SETTLING)
        if self.journal_handoff.keeps_any and not self.supervisor.is_paused(JobName.FEED):
            return True
        return self._hints.pending > 0 or self.schedule.former.keeps_any or keeps_log

    def _keeps_for(self, node: NodeNumber) -> bool:
        """Return whether this node holds data that another node may lack.

        Hints for any node count, because a hint goes to the nodes that own its key at delivery.
        """
        return self._hints.pending > 0 or self.schedule.former.keeps_for(node)

    def _on_peer_clocks(self, peer: NodeNumber, view: SharedRanges, clocks: PeerClocks) -> None:
        self.reaper.proof.on_report(peer, view.partition, clocks)

    def _give_up(self, partition: Partition) -> None:
        self.cleanup.give_up(partition)
        self.reaper.on_given_up(partition)
