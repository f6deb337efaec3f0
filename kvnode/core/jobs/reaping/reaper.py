"""Purges (reaps) tombstones and expired records once no replica can bring back older data.

A record is never reaped on a timer alone. All owners of its key must have reported node clocks
(summaries of the writes seen) that cover the record's whole causal context
(kvnode.core.jobs.reaping.reap_proof). Each owner then treats every version that the record covered
as superseded, and rejects such a version from any source: a hint, a former owner, a restored backup
or an old client context. No clock covers a write that the record superseded only by timestamp, so
the record's timestamp is kept for a while as a *trace* (kvnode.core.jobs.reaping.reaped_expiry).

Each partition gets one pass per `exchange_interval_ms`, and the partitions are staggered. A pass
has three steps:

1. Request all members' node clocks, and whether they hold hints for this node.
2. After all have replied, or after a second, scan the due part of each partition's tombstone index,
   and reap the records that are safe to remove.
3. Delete the traces that have expired.

Each owner reaps independently. All start a pass at the same wall-clock time and use that time as
the cutoff, so they normally remove the same records. A blocked record is not read again until the
node clock, or the closed ballot, that blocks it has advanced. A pass is throttled while the node
serves clients, unless the pass has fallen behind schedule.

The tombstone of a CRDT such as a counter comes from the cleanup job
(kvnode.core.jobs.reaping.cleanup). No trace can reject that type's older states, so it is reaped
only while no member holds hints.

See docs/internals/anti-entropy.md, and DottedDB (SRDS 2017), section 4.4.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import partial

from kvnode.core.base.batch import Family
from kvnode.core.jobs.antientropy.closing import PaxosReport
from kvnode.core.jobs.antientropy.responder import Holdings, PeerClocks
from kvnode.core.jobs.reaping.reap_proof import ReapBlocker as ReapBlocker
from kvnode.core.jobs.reaping.reap_proof import ReapProof
from kvnode.core.jobs.reaping.reaped_expiry import ReapedExpiry
from kvnode.core.keys import Partition, StorageKey, is_member, partition_bounds
from kvnode.core.messages.background import (
    PartitionRoot,
    RootComparison,
    RootsRequest,
    RootsResponse,
)
from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.replica.tombstones import CLEANUP, due_at, key_at
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import (
    Ask,
    Sleep,
    Steps,
    Until,
    for_each_record,
)
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.versions.paxos_note import Ballot
from kvnode.core.versions.types.table import has_header, type_of

_SLICE, _SLICE_BUSY = 512, 128
"""How many tombstone index entries one step of tombstone purging reads in total. The smaller number
applies while purging is throttled in favor of clients.
"""
_SHARES, _SHARE_MS = 8, 500
"""Tombstone purging spreads its work by handling one group of partitions at a time. These are the
maximum number of groups, and the minimum time in ms between two groups.
"""
_REQUESTS = 8
"""A pass sends a request to every member. For each further multiple of this many peers, the next
pass comes one group later, and handles the groups in between too.
"""
_LINES = 32
"""The maximum number of partitions in one request for a member's node clocks."""
_ANSWERS_US = 1_000_000
_LATE_ANSWERS_US = 30_000_000
"""A response that is too late for its own pass still counts for the next one, for this long."""


def may_reap_convergent(is_nothing_kept: bool, has_hints: bool) -> bool:
    """Return whether the tombstone of a CRDT may be purged, given whether all other members have
    reported that they hold no hints, and whether this node holds any.
    """
    return is_nothing_kept and not has_hints


def needs_check(key: StorageKey, record: Record) -> bool:
    """Return whether a typed key must be checked after this record has been purged.

    After a member, the key may be empty. After the header, it may have a member that was added
    through a replica which had missed the deletion.
    """
    return is_member(key) or has_header(record)


@dataclass(slots=True)
class _Left:
    """The tombstones of a partition that cannot be purged until some owner has seen more writes."""

    first: bytes
    """The lowest tombstone index key of these blocked records, where the next scan must start."""
    count: int = 0
    needs: dict[tuple[NodeNumber, int], int] = field(default_factory=dict)
    """For each pair of an owner and a writing node (actor): the lowest counter up to which the
    owner must have seen that actor's writes to unblock a record. Actor 0 means that the owner must
    first catch up and report which writes it has seen.
    """
    ballots: dict[NodeNumber, Ballot] = field(default_factory=dict)
    """For each owner, the lowest ballot that its `closed` must reach to unblock a record."""


class Reaper(Service):
    """Purges (reaps) one node's tombstones and expired records once that is safe."""

    job = JobName.REAPING

    def __init__(
        self,
        runner: Runner,
        replica: Replica,
        holdings: Holdings,
        limits: Limits,
        *,
        has_hints: Callable[[], bool] = lambda: False,
    ) -> None:
        """`has_hints` returns whether this node holds hints for any other."""
        super().__init__(runner)
        self._has_hints = has_hints
        self._replica = replica
        self._holdings = holdings
        self.proof = ReapProof(replica, holdings)
        self._of = max(1, min(_SHARES, limits.exchange_interval_ms // _SHARE_MS))
        self._share_ms = limits.exchange_interval_ms // self._of
        """The time in ms between two passes of tombstone purging. Each pass handles one group of
        partitions.
        """
        self._shares: frozenset[int] = frozenset()
        """The numbers of the partition groups that the current pass handles."""
        self._max_skew_ms = limits.max_skew_ms
        self.expiry = ReapedExpiry(replica)
        self._requests: TaskGroup[object] = self.new_group()
        self._left: dict[Partition, _Left] = {}
        self._next_pass = 0
        self._pass_began = -1_000 * limits.exchange_interval_ms
        self._wall_ms = 0
        """The wall-clock time in ms that this pass uses to decide whether records are old enough to
        purge. It is rounded down to the start of the pass's time slot, so that all owners use the
        same time.
        """
        self.reaped = self.reaped_counters = 0
        self.on_member_reaped: Callable[[StorageKey, int], None] = lambda *_: None
        """Gets the key of a member or a header that was reaped, and the wall-clock time in ms."""

    @property
    def tombstones(self) -> int:
        """The number of tombstones and expired records that are old enough to purge but are blocked
        by an owner, as of the latest pass.
        """
        return sum(left.count for left in self._left.values())

    def hint_holders(self) -> list[NodeNumber]:
        """Return the members that hold hints, or did not deny it in reply to the latest request."""
        return [*self.expiry.unconfirmed(), *([self._replica.number] if self._has_hints() else [])]

    # ---- events ----------------------------------------------------------------------------

    def on_topology(self, changed: Set[Partition]) -> None:
        """Discard the peers' reports for partitions whose owners have changed, and schedule a new
        scan of the tombstones in those partitions.
        """
        self.proof.forget(changed)
        self.expiry.follow(changed)
        for partition in sorted(changed):
            self._left.pop(partition, None)
            self._replica.tombstones.rescan(partition)

    def on_up(self, peer: NodeNumber) -> None:
        """Discard the node clocks (summaries of seen writes) that a reconnected peer reported
        earlier.

        A report from the peer's previous process may have arrived after `on_down` was called.
        """
        self.proof.on_down(peer)

    def on_down(self, peer: NodeNumber) -> None:
        """Discard the node clocks (summaries of seen writes) of a peer that has gone down, because
        the peer may return with an empty store.
        """
        self.proof.on_down(peer)

    def on_given_up(self, partition: Partition) -> None:
        """Stop tracking the tombstones of a partition whose local data this node has dropped."""
        self._left.pop(partition, None)
        self.expiry.on_given_up(partition)

    # ---- one pass over a group of partitions -----------------------------------------------

    def run(self) -> Steps[None]:
        """Run a pass in every time slot, while a majority of the members confirm the wall clock."""
        tombstones = self._replica.tombstones
        while True:
            yield Sleep(self._next_pass)
            yield from self.await_sure_time()
            self._choose_partitions()
            due = sorted({*self._due(), *filter(self._is_meant, self._left)})
            if not due and not any(map(self._is_meant, tombstones.remembered)):
                continue
            yield from self._collect_clocks(due)
            self.proof.clear_cache()
            for partition, left in [*self._left.items()]:
                if self._is_meant(partition) and self._may_be_unblocked(partition, left):
                    tombstones.rescan_from(partition, self._left.pop(partition).first)
            with_traces = [*filter(self._is_meant, self.expiry.due())]
            for partition in sorted(self._due()):
                yield from self._purge(partition)
            for partition in with_traces:
                yield from self._expire_traces(partition)

    def _choose_partitions(self) -> None:
        """Set the time and the partition groups of the pass that begins now."""
        now, wall_ms = self.now, self.tick.wall_ms
        since_ms = wall_ms % self._share_ms
        self._wall_ms = wall_ms - since_ms
        self._next_pass = now + 1_000 * (self._share_ms - since_ms)
        # Also handle the partition groups whose scheduled passes were missed. The first pass after
        # startup handles all groups.
        passed = max(1, round((now - self._pass_began) / 1_000 / self._share_ms))
        latest = self._wall_ms // self._share_ms
        self._shares = frozenset(
            (latest - each) % self._of for each in range(min(passed, self._of))
        )
        self._pass_began = now

    def _due(self) -> list[Partition]:
        """Return the partitions of this pass that have unexamined tombstones old enough to
        purge.
        """
        latest, first = self._wall_ms - self._max_skew_ms, self._replica.tombstones.first
        return [
            partition
            for partition, name in first.items()
            if due_at(name) <= latest and self._is_meant(partition)
        ]

    def _is_meant(self, partition: Partition) -> bool:
        """Return whether the current pass handles this partition."""
        return partition % self._of in self._shares

    def _collect_clocks(self, due: Sequence[Partition]) -> Steps[None]:
        """Request every member's node clocks, and whether it holds hints for this node."""
        for partition in due:
            self._holdings.closer.close(partition)  # An only replica has no exchange that does it.
        self._requests.cancel()
        self.expiry.on_requested(self._replica.request_ids.advance())
        holdings, topology = self._holdings, self._replica.topology
        owned = {*topology.partitions_of(self._replica.number)}
        due = [each for each in due if each in owned]
        for member in topology.active_members:
            if member.number == self._replica.number:
                continue
            # A digest of 0 requests the member's node clock without starting an anti-entropy
            # comparison.
            lines = [
                PartitionRoot(each, 0, 0, holdings.proofs.is_proven(each))
                for each in due
                if holdings.shared(member.number, each) is not None
            ]
            for at in range(0, max(1, len(lines)), _LINES):
                request = RootsRequest(0, tuple(lines[at : at + _LINES]))
                self._requests.start(object(), self._ask(member.number, request))
        self._next_pass += 1_000 * self._share_ms * (max(0, len(topology.members) - 2) // _REQUESTS)
        yield Until(lambda: not self._requests, self.now + _ANSWERS_US)

    def _ask(self, member: NodeNumber, request: RootsRequest) -> Steps[None]:
        response = (yield Ask({member: request}, _LATE_ANSWERS_US)).get(member)
        if not isinstance(response, RootsResponse):
            return
        topology = self._replica.topology
        if topology.expelled and response.epoch < topology.epoch:
            return  # The sender may still accept data from an expelled member.
        if response.keeps_nothing_at(topology.epoch):
            self.expiry.on_nothing_kept(member)
        for answer in response.answers:
            if answer.verdict not in (RootComparison.NOT_NOW, RootComparison.SAME):
                paxos = PaxosReport.decode(answer.paxos)
                report = PeerClocks(answer.report, answer.is_proven, paxos)
                self.proof.on_report(member, answer.partition, report)

    def _may_be_unblocked(self, partition: Partition, left: _Left) -> bool:
        proof = self.proof
        return any(proof.is_met(partition, *need) for need in left.needs.items()) or any(
            proof.has_closed(node, partition, ballot) for node, ballot in left.ballots.items()
        )

    def _purge(self, partition: Partition) -> Steps[None]:
        """Examine the due part of a partition's tombstone queue, a page at a time."""
        tombstones, latest = self._replica.tombstones, self._wall_ms - self._max_skew_ms
        first = tombstones.start(partition)
        while True:
            yield from self.await_sure_time()
            began, start = self.now, tombstones.first.pop(partition, first)
            page = self.store.scan(Family.TOMBSTONES, start, first + b"\x01", self._page_size())
            due = {name: key_at(name) for name, _ in page.pairs if due_at(name) <= latest}
            has_later = len(due) < len(page.pairs)
            if has_later:
                tombstones.rescan_from(partition, page.pairs[len(due)][0])
                if not page.is_last or due_at(page.pairs[-1][0]) >= CLEANUP:
                    tombstones.note_rest_of_queue(partition)
            elif page.next is not None:
                tombstones.rescan_from(partition, page.next)
            yield from self._judge_all(partition, due)
            yield from self._rest(began)
            if has_later or page.is_last:
                return

    def _judge_all(self, partition: Partition, due: Mapping[bytes, StorageKey]) -> Steps[None]:
        self.proof.clear_cache()
        if self.proof.has_enough_reports(partition):
            yield from for_each_record(due, partial(self._judge, partition), with_traces=True)
        else:
            for name in due:
                self._leave(partition, name, self.proof.unreported_owner(partition), 0, 0)

    def _expire_traces(self, partition: Partition) -> Steps[None]:
        """Delete a partition's traces that are no longer needed. They lie behind its queue."""
        first, end = partition_bounds(partition, self._replica.topology.partition_bits)
        start: bytes | None = first + b"\x01"
        self.expiry.begin(partition)
        while start is not None:
            page = self.store.scan(Family.TOMBSTONES, start, end, self._page_size())
            self.expiry.take(partition, page.pairs)
            start = page.next
            if page.pairs or self.store.is_turn_full:
                yield from self._rest(self.now)
        self.expiry.end(partition)

    def _page_size(self) -> int:
        return _SLICE_BUSY if self.tick.is_busy and self.now <= self._next_pass else _SLICE

    def _rest(self, began: Instant) -> Steps[None]:
        """Throttle the pass while the node serves clients, unless the pass is late."""
        return self.rest(began, is_yielding=self.now <= self._next_pass)

    def _judge(self, partition: Partition, name: bytes, key: StorageKey) -> None:
        """Purge the record of one tombstone index entry if that is safe. Otherwise remember which
        owner blocks it.
        """
        try:
            record = self._replica.peek(key)
        except UnreadableRecord:
            # The record is damaged. The scrub will find and recover it.
            self._leave(partition, name, self._replica.number, 0, 0)
            return
        if not record.versions or not self.is_over(record, self._wall_ms):
            # The index entry is outdated: the record is gone, or its purge time has changed.
            # Correct the entry.
            batch = self._replica.batch
            batch.delete(Family.TOMBSTONES, name)
            self._replica.tombstones.note(key, None, self._replica.held(key), batch)
        elif obstacles := self.proof.obstacles(key, record):
            self._leave_for(partition, name, obstacles[0])
        elif self.proof.is_owner(key):
            is_nothing_kept = self.expiry.is_nothing_kept(partition)
            is_crdt = type_of(record).is_convergent
            if is_crdt and not may_reap_convergent(is_nothing_kept, self._has_hints()):
                self._leave(partition, name, self._replica.number, 0, 0)  # Retry in every pass.
                return
            self._replica.remove(key, record, is_known_everywhere=is_nothing_kept)
            self.reaped += 1
            self.reaped_counters += is_crdt
            if needs_check(key, record):
                self.on_member_reaped(key, self._wall_ms)

    def _leave_for(self, partition: Partition, name: bytes, blocker: ReapBlocker) -> None:
        """Record the first thing that an owner must do before a tombstone can be purged."""
        node = blocker.node
        if blocker.lacks:
            self._leave(partition, name, node, blocker.lacks[0].actor, blocker.lacks[0].needed)
        elif blocker.is_proven and blocker.unclosed is not None:
            ballots = self._count_blocked(partition, name).ballots
            ballots[node] = min(blocker.unclosed, ballots.get(node, blocker.unclosed))
        else:
            self._leave(partition, name, node, 0, 0)

    def _leave(
        self, partition: Partition, name: bytes, node: NodeNumber, actor: int, needed: int
    ) -> None:
        """Record that a tombstone cannot be purged until the owner `node` has seen the writes of
        `actor` up to counter `needed`.
        """
        needs = self._count_blocked(partition, name).needs
        needs[node, actor] = min(needed, needs.get((node, actor), needed))

    def _count_blocked(self, partition: Partition, name: bytes) -> _Left:
        left = self._left.setdefault(partition, _Left(name))
        left.first = min(left.first, name)
        left.count += 1
        return left

    def is_over(self, record: Record, wall_ms: int) -> bool:
        """Return whether a record was deleted or expired at least `max_skew_ms` ago.

        All clocks within the allowed skew then agree that the record is gone, and give any later
        write a newer timestamp. Without this wait, a put from a node with a slow clock could be
        acknowledged and then be discarded as older than the purged tombstone.
        """
        latest = wall_ms - self._max_skew_ms
        return all(
            version.is_absence(latest) and version.timestamp >> LOGICAL_BITS <= latest
            for version in record.versions
        )
