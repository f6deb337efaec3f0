"""The background jobs of a node. Each class connects the components of one job to `Job`."""

from __future__ import annotations

from collections.abc import Sequence, Set
from dataclasses import dataclass

from kvnode.core.antientropy.exchange_runner import EXCHANGE_ID
from kvnode.core.antientropy.key_repair import MEND_ID, KeyRepairer
from kvnode.core.antientropy.responder import ANSWER_ID, ExchangeResponder
from kvnode.core.antientropy.schedule import ExchangeSchedule
from kvnode.core.antientropy.tree_rebuild import REBUILD_ID, TreeRebuilder
from kvnode.core.background import Background
from kvnode.core.background_messages import (
    ExchangeRequest,
    ExchangeResponse,
    KeepLosers,
    LoggedResponse,
    LogLosers,
    Prune,
    SettleRequest,
    SettleResponse,
    StateRequest,
    TakeOver,
)
from kvnode.core.conflicts.log_handoff import LogHandoff, is_log_handoff
from kvnode.core.conflicts.pruning import Pruner
from kvnode.core.conflicts.settler import SETTLE_ID, Settler
from kvnode.core.handoff.delivery import HANDOFF_ID, Handoff
from kvnode.core.integrity.damaged import Integrity
from kvnode.core.integrity.disputes import DISPUTE_ID
from kvnode.core.integrity.recovery import RECOVERY_ID
from kvnode.core.integrity.scrub import SCRUB_ID
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.interface import Conditions, Job, Tick
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.keyspace_cleanup import CLEAN_ID, KeyspaceCleanup
from kvnode.core.messages import Instant, NodeNumber, ReplicaReadReply, ReplicaWriteReply, Scanned
from kvnode.core.reaping.reaper import REAP_ID, Reaper
from kvnode.core.rebalance.rebalancer import Rebalancer
from kvnode.core.replica.replica import Replica
from kvnode.core.request_ids import prefix_of
from kvnode.core.timer_wheel import earliest


def all_jobs(
    replica: Replica,
    integrity: Integrity,
    moving: Rebalancer,
    handoff: Handoff,
    background: Background,
) -> list[Job]:
    """Return every background job of a node."""
    return [
        _ScrubbingJob(integrity),
        _RebalancingJob(replica, moving),
        _HandoffJob(handoff),
        _AntiEntropyJob(replica, background.schedule, background.responder, background.repairer),
        _ReapingJob(background.reaper),
        _SettlingJob(background.settler, background.pruner, background.log_handoff),
        _CleanupJob(background.cleanup),
        _TreeRebuildJob(background.rebuilder),
    ]


@dataclass
class _ScrubbingJob(Job):
    """Verifies stored records, and replaces damaged ones with copies from other replicas."""

    name = JobName.SCRUBBING
    scan_prefixes = (SCRUB_ID,)
    request_prefixes = (RECOVERY_ID, DISPUTE_ID)

    integrity: Integrity

    def on_time(self, tick: Tick, conditions: Conditions) -> Instant | None:
        self.integrity.end()
        return self.integrity.next_wake()

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        self.integrity.on_scanned(event.id, event.pairs)

    def on_read_reply(self, sender: NodeNumber, reply: ReplicaReadReply, tick: Tick) -> None:
        self.integrity.on_read_reply(sender, reply)


@dataclass
class _RebalancingJob(Job):
    """Reports this member's status to the others, and proposes the next step of a data move."""

    name = JobName.REBALANCING

    replica: Replica
    moving: Rebalancer

    def on_time(self, tick: Tick, conditions: Conditions) -> Instant | None:
        self.moving.on_time(tick.now, tick.out)
        return self.moving.next_wake()

    def on_up(self, peer: NodeNumber, tick: Tick) -> None:
        self.moving.on_up(peer)

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        self.moving.on_down(peer)

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        self.moving.follow(self.replica.topology)


@dataclass
class _HandoffJob(Job):
    """Delivers hints to the replicas that missed the writes."""

    name = JobName.HANDOFF
    scan_prefixes = request_prefixes = (HANDOFF_ID,)

    handoff: Handoff

    def on_time(self, tick: Tick, conditions: Conditions) -> Instant | None:
        self.handoff.on_time(tick.now, tick.wall_ms, tick.out, is_busy=conditions.is_busy)
        return self.handoff.next_wake()

    def on_up(self, peer: NodeNumber, tick: Tick) -> None:
        self.handoff.on_up(peer)

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        self.handoff.on_down(peer)

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        self.handoff.on_topology()

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        self.handoff.on_scanned(event.id, event.pairs, tick.now, tick.wall_ms, tick.out)

    def on_read_reply(self, sender: NodeNumber, reply: ReplicaReadReply, tick: Tick) -> None:
        self.handoff.on_read_reply(sender, reply)

    def on_write_reply(self, sender: NodeNumber, reply: ReplicaWriteReply, tick: Tick) -> None:
        self.handoff.on_write_reply(sender, reply)


@dataclass
class _AntiEntropyJob(Job):
    """Compares partitions with other replicas, and repairs the keys that differ."""

    name = JobName.ANTI_ENTROPY
    scan_prefixes = (EXCHANGE_ID, ANSWER_ID)
    request_prefixes = (MEND_ID,)

    replica: Replica
    schedule: ExchangeSchedule
    responder: ExchangeResponder
    repairer: KeyRepairer

    def on_time(self, tick: Tick, conditions: Conditions) -> Instant | None:
        self.responder.is_busy = conditions.is_busy
        self.schedule.on_time(tick.now, tick.out, is_busy=conditions.is_busy)
        self.repairer.on_time(tick.now, tick.out)
        return earliest(self.schedule.next_wake(), self.repairer.next_wake(tick.now))

    def on_up(self, peer: NodeNumber, tick: Tick) -> None:
        self.schedule.on_up(peer, tick.now)

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        self.schedule.on_down(peer)
        self.repairer.on_down(peer, tick.now, tick.out)

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        self.schedule.follow(changed, tick.now)
        self.responder.follow(changed)

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        if prefix_of(event.id) == ANSWER_ID:
            self.responder.on_scanned(event.id, event.pairs, tick.out)
        else:
            self.schedule.on_scanned(event.id, event.pairs, tick.now, tick.out)

    def on_request(
        self, sender: NodeNumber, request: ExchangeRequest | SettleRequest, tick: Tick
    ) -> None:
        assert isinstance(request, ExchangeRequest)
        # A peer's floors take disk space. Without any, a later exchange takes them over.
        if self.replica.has_reserve or not isinstance(request, TakeOver):
            self.responder.on_request(sender, request, tick.out)

    def on_response(
        self, sender: NodeNumber, response: ExchangeResponse | SettleResponse, tick: Tick
    ) -> None:
        assert isinstance(response, ExchangeResponse)
        self.schedule.on_response(sender, response, tick.now, tick.out)

    def on_read_reply(self, sender: NodeNumber, reply: ReplicaReadReply, tick: Tick) -> None:
        self.repairer.on_read_reply(sender, reply, tick.now, tick.out)

    def on_write_reply(self, sender: NodeNumber, reply: ReplicaWriteReply, tick: Tick) -> None:
        self.repairer.on_write_reply(sender, reply, tick.now, tick.out)


@dataclass
class _ReapingJob(Job):
    """Removes tombstones and expired records that no replica needs any more."""

    name = JobName.REAPING
    scan_prefixes = (REAP_ID,)

    reaper: Reaper

    def on_time(self, tick: Tick, conditions: Conditions) -> Instant | None:
        self.reaper.on_time(*tick, is_busy=conditions.is_busy, is_allowed=conditions.is_time_sure)
        return self.reaper.next_wake()

    def on_up(self, peer: NodeNumber, tick: Tick) -> None:
        # A report from the peer's previous incarnation may have arrived after that one went down.
        self.reaper.proof.on_down(peer)

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        self.reaper.proof.on_down(peer)

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        self.reaper.follow(changed)

    def records_needed(self, event: Scanned) -> Sequence[StorageKey]:
        return self.reaper.wanted(event)

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        self.reaper.on_scanned(event, tick.now)

    def on_response(
        self, sender: NodeNumber, response: ExchangeResponse | SettleResponse, tick: Tick
    ) -> None:
        assert isinstance(response, ExchangeResponse)
        self.reaper.on_response(sender, response)


@dataclass
class _SettlingJob(Job):
    """Moves the losers of conflicts to the conflict log, and hands that log over before leaving."""

    name = JobName.SETTLING
    scan_prefixes = request_prefixes = (SETTLE_ID,)

    settler: Settler
    pruner: Pruner
    log_handoff: LogHandoff

    def on_time(self, tick: Tick, conditions: Conditions) -> Instant | None:
        self.settler.on_time(*tick, is_busy=conditions.is_busy, is_allowed=conditions.is_time_sure)
        self.log_handoff.on_time(tick.now, tick.out)
        return earliest(self.settler.next_wake(), self.log_handoff.next_wake())

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        self.settler.on_down(peer)

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        self.settler.follow(changed)
        self.log_handoff.follow()

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        if is_log_handoff(event.id):
            self.log_handoff.on_scanned(event, tick.now, tick.out)
        else:
            self.settler.on_scanned(event.id, event.pairs, tick.now)

    def on_request(
        self, sender: NodeNumber, request: ExchangeRequest | SettleRequest, tick: Tick
    ) -> None:
        if isinstance(request, KeepLosers):
            self.log_handoff.on_request(sender, request, tick.out)
        else:
            assert isinstance(request, StateRequest | LogLosers | Prune)
            self.pruner.on_request(sender, request, tick.wall_ms, tick.out)

    def on_response(
        self, sender: NodeNumber, response: ExchangeResponse | SettleResponse, tick: Tick
    ) -> None:
        assert isinstance(response, SettleResponse)
        if isinstance(response, LoggedResponse) and is_log_handoff(response.id):
            self.log_handoff.on_response(sender, response, tick.now)
        else:
            self.settler.on_response(sender, response, *tick)

    def on_write_reply(self, sender: NodeNumber, reply: ReplicaWriteReply, tick: Tick) -> None:
        self.settler.on_write_reply(sender, reply, tick.now, tick.out)


@dataclass
class _CleanupJob(Job):
    """Removes the data of dropped keyspaces, and data that this node no longer replicates."""

    name = JobName.CLEANUP
    scan_prefixes = (CLEAN_ID,)

    cleanup: KeyspaceCleanup

    def on_time(self, tick: Tick, conditions: Conditions) -> Instant | None:
        self.cleanup.on_time(tick.now, tick.out, is_busy=conditions.is_busy)
        return self.cleanup.next_wake()

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        self.cleanup.on_scanned(event, tick.now)


@dataclass
class _TreeRebuildJob(Job):
    """Rebuilds hash trees, and the chunk digests of large collections, from the stored records."""

    name = JobName.TREE_REBUILD
    scan_prefixes = (REBUILD_ID,)

    rebuilder: TreeRebuilder

    def on_time(self, tick: Tick, conditions: Conditions) -> Instant | None:
        self.rebuilder.on_time(tick.now, tick.out, is_busy=conditions.is_busy)
        return self.rebuilder.next_wake()

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        self.rebuilder.on_scanned(event, tick.now)
