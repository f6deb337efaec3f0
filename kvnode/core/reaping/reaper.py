"""Purges (reaps) tombstones and expired records once no replica can bring back older data.

A record is never reaped on a timer alone. All owners of its key must have reported node clocks
(summaries of the writes seen) that cover the record's whole causal context
(kvnode.core.reaping.reap_proof). Each owner then treats every version that the record covered as
superseded, and rejects such a version from any source: a hint, a former owner, a restored backup or
an old client context. No clock covers a write that the record superseded only by timestamp, so the
record's timestamp is kept for a while as a *trace* (kvnode.core.reaping.reaped_expiry).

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

The tombstone of a CRDT such as a counter comes from the cleanup job (kvnode.core.reaping.cleanup).
No trace can reject that type's older states, so it is reaped only while no member holds hints.

See docs/internals/anti-entropy.md, and DottedDB (SRDS 2017), section 4.4.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, field
from typing import NamedTuple

from kvnode.core.antientropy.closing import PaxosReport
from kvnode.core.antientropy.responder import Holdings, PeerClocks
from kvnode.core.background_messages import (
    BackgroundResponse,
    PartitionRoot,
    RootComparison,
    RootsRequest,
    RootsResponse,
)
from kvnode.core.batch import Family, is_end
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Message, Needs, Registry, Service, Tick
from kvnode.core.keys import Partition, StorageKey, is_member
from kvnode.core.messages import Instant, NodeNumber, Outbox, Scan, Scanned
from kvnode.core.pacing import rests_until
from kvnode.core.reaping.cleanup import members_without_cleanup
from kvnode.core.reaping.reap_proof import ReapBlocker as ReapBlocker
from kvnode.core.reaping.reap_proof import ReapProof
from kvnode.core.reaping.reaped_expiry import ReapedExpiry
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.replica.tombstones import CLEANUP, due_at, key_at
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.versions.paxos_note import Ballot
from kvnode.core.versions.types.table import has_header, type_of

_SLICE, _SLICE_BUSY = 512, 128
"""How many tombstone index entries one step of tombstone purging reads in total. The smaller number
applies while purging is throttled in favor of clients.
"""
_AT_ONCE = 4
"""The number of partitions that one step of tombstone purging scans together."""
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
_OFF_US = 1_000_000
"""Tombstone purging stops unless a majority of the members confirm this node's wall clock. While it
is stopped, the node checks again at this interval, in microseconds.
"""


def may_reap_convergent(is_nothing_kept: bool, is_supported: bool) -> bool:
    """Return whether the tombstone of a CRDT may be purged, given whether no member holds hints and
    whether every member supports cleanup.
    """
    return is_nothing_kept and is_supported


def needs_check(key: StorageKey, record: Record) -> bool:
    """Return whether a typed key must be checked after this record has been purged.

    After a member, the key may be empty. After the header, it may have a member that was added
    through a replica which had missed the deletion.
    """
    return is_member(key) or has_header(record)


class _Stretch(NamedTuple):
    """The part of a partition's tombstone index that one scan reads."""

    partition: Partition
    start: bytes
    limit: int
    is_queue: bool
    """True if the scan reads the queue of tombstones to purge. False if it reads the timestamps
    that are kept of already purged tombstones (traces). Index entries of release 0.1.0 share the
    key range of the traces.
    """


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

    __slots__ = (
        "_began",
        "_has_hints",
        "_holdings",
        "_is_busy",
        "_is_collecting",
        "_left",
        "_max_skew_ms",
        "_next_pass",
        "_of",
        "_pass_began",
        "_replica",
        "_request",
        "_scans",
        "_share_ms",
        "_shares",
        "_todo",
        "_unanswered",
        "_wakes_at",
        "_wall_ms",
        "expiry",
        "on_member_reaped",
        "proof",
        "reaped",
        "reaped_counters",
    )  # fmt: skip

    job = JobName.REAPING

    def __init__(
        self,
        registry: Registry,
        replica: Replica,
        holdings: Holdings,
        limits: Limits,
        *,
        has_hints: Callable[[], bool] = lambda: False,
    ) -> None:
        """`has_hints` returns whether this node holds hints for any other."""
        super().__init__(registry)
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
        self._request = 0
        """The id of the latest request for all members' node clocks."""
        self._unanswered = 0
        self._is_collecting = False
        self._todo: deque[tuple[Partition, bytes | None]] = deque()
        """The scans that remain in this pass, as (partition, start key). With a start key of None,
        the scan reads the queue of tombstones to purge. Otherwise it reads the timestamps that are
        kept of already purged tombstones.
        """
        self._left: dict[Partition, _Left] = {}
        self._scans: dict[int, _Stretch] = {}
        self._wakes_at = self._next_pass = self._began = Instant(0)
        self._pass_began = Instant(-1_000 * limits.exchange_interval_ms)
        self._wall_ms = 0
        """The wall-clock time in ms that this pass uses to decide whether records are old enough to
        purge. It is rounded down to the start of the pass's time slot, so that all owners use the
        same time.
        """
        self._is_busy = False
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

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        """Discard the peers' reports for partitions whose owners have changed, and schedule a new
        scan of the tombstones in those partitions.
        """
        self.proof.forget(changed)
        self.expiry.follow(changed)
        for partition in sorted(changed):
            self._left.pop(partition, None)
            self._replica.tombstones.rescan(partition)

    def on_up(self, peer: NodeNumber, tick: Tick) -> None:
        """Discard the node clocks (summaries of seen writes) that a reconnected peer reported
        earlier.

        A report from the peer's previous process may have arrived after `on_down` was called.
        """
        self.proof.on_down(peer)

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        """Discard the node clocks (summaries of seen writes) of a peer that has gone down, because
        the peer may return with an empty store.
        """
        self.proof.on_down(peer)

    def on_given_up(self, partition: Partition) -> None:
        """Stop tracking the tombstones of a partition whose local data this node has dropped."""
        self._left.pop(partition, None)
        self.expiry.on_given_up(partition)

    def on_response(self, sender: NodeNumber, response: BackgroundResponse, tick: Tick) -> None:
        """Handle a member's node clocks and its report of whether it holds hints for this node."""
        if not isinstance(response, RootsResponse) or response.id != self._request:
            return
        topology = self._replica.topology
        if topology.expelled and response.epoch < topology.epoch:
            return  # The sender may still accept data from an expelled member.
        if response.keeps_nothing:
            self.expiry.on_nothing_kept(sender)
        for answer in response.answers:
            if answer.verdict not in (RootComparison.NOT_NOW, RootComparison.SAME):
                paxos = PaxosReport.decode(answer.paxos)
                report = PeerClocks(answer.report, answer.is_proven, paxos)
                self.proof.on_report(sender, answer.partition, report)
        self._unanswered -= 1
        if self._is_collecting and not self._unanswered:
            self._wakes_at = Instant(0)

    # ---- one pass over a group of partitions -----------------------------------------------

    def next_wake(self) -> Instant | None:
        """Return when `on_time` must be called next, or None while scans are outstanding."""
        return None if self._scans else self._wakes_at

    def on_time(self, tick: Tick) -> None:
        """Run the next step of tombstone purging if it is due and a majority of the members confirm
        this node's wall clock.
        """
        self._is_busy = tick.is_busy
        if self._scans or tick.now < self._wakes_at:
            return
        if not tick.is_time_sure:
            self._wakes_at = Instant(tick.now + _OFF_US)
        elif self._is_collecting:
            self._is_collecting = False
            self._plan_pass()
            self._step(tick.now, tick.out)
            if not self._scans:
                self._rest(tick.now)
        elif self._todo:
            self._step(tick.now, tick.out)
        else:
            self._begin_pass(tick.now, tick.wall_ms, tick.out)

    def _begin_pass(self, now: Instant, wall_ms: int, out: Outbox) -> None:
        since_ms = wall_ms % self._share_ms
        self._wall_ms = wall_ms - since_ms
        self._next_pass = Instant(now + 1_000 * (self._share_ms - since_ms))
        # Also handle the partition groups whose scheduled passes were missed. The first pass after
        # startup handles all groups.
        passed = max(1, round((now - self._pass_began) / 1_000 / self._share_ms))
        latest = self._wall_ms // self._share_ms
        self._shares = frozenset(
            (latest - each) % self._of for each in range(min(passed, self._of))
        )
        self._pass_began = now
        due = sorted({*self._due(), *filter(self._is_meant, self._left)})
        if not due and not any(map(self._is_meant, self._replica.tombstones.remembered)):
            self._wakes_at = self._next_pass
            return
        for partition in due:
            self._holdings.closer.close(partition)  # An only replica has no exchange that does it.
        self._request_clocks(due, out)
        skipped = max(0, len(self._replica.topology.members) - 2) // _REQUESTS
        self._next_pass = Instant(self._next_pass + 1_000 * self._share_ms * skipped)
        self._is_collecting = True
        self._wakes_at = Instant(now + _ANSWERS_US if self._unanswered else now)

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

    def _request_clocks(self, due: Sequence[Partition], out: Outbox) -> None:
        """Request every member's node clocks, and whether it holds hints for this node."""
        request_id = self._new_id()
        self._request, self._unanswered = request_id, 0
        self.expiry.on_requested(self._replica.request_ids.last)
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
                out.send(member.number, RootsRequest(request_id, tuple(lines[at : at + _LINES])))
                self._unanswered += 1

    def _plan_pass(self) -> None:
        self.proof.clear_cache()
        for partition, left in [*self._left.items()]:
            if self._is_meant(partition) and self._may_be_unblocked(partition, left):
                self._rescan(partition)
        self._todo.extend((partition, None) for partition in sorted(self._due()))
        tombstones = self._replica.tombstones
        self._todo.extend(
            (partition, tombstones.start(partition) + b"\x01")
            for partition in filter(self._is_meant, self.expiry.due())
        )

    def _may_be_unblocked(self, partition: Partition, left: _Left) -> bool:
        proof = self.proof
        return any(proof.is_met(partition, *need) for need in left.needs.items()) or any(
            proof.has_closed(node, partition, ballot) for node, ballot in left.ballots.items()
        )

    def _rescan(self, partition: Partition) -> None:
        self._replica.tombstones.rescan_from(partition, self._left.pop(partition).first)

    def _step(self, now: Instant, out: Outbox) -> None:
        """Request scans of the tombstone index for the next few partitions of this pass."""
        self._began = now
        self.proof.clear_cache()
        entries = _SLICE_BUSY if self._is_yielding(now) else _SLICE
        tombstones = self._replica.tombstones
        some = [self._todo.popleft() for _ in range(min(_AT_ONCE, len(self._todo)))]
        for partition, reaped_from in some:
            is_queue = reaped_from is None
            start = reaped_from or tombstones.first.pop(partition, tombstones.start(partition))
            first = tombstones.start(partition)
            if start == first + b"\x01":
                self.expiry.begin(partition)
            end = first + b"\x01" if is_queue else self._end_of(partition)
            stretch = _Stretch(partition, start, entries // len(some), is_queue)
            scan_id = self._new_id()
            self._scans[scan_id] = stretch
            out.scans.append(Scan(scan_id, Family.TOMBSTONES, start, end, stretch.limit))

    def _end_of(self, partition: Partition) -> bytes | None:
        is_last = partition + 1 == self._replica.topology.partitions
        return None if is_last else self._replica.tombstones.start(Partition(partition + 1))

    def needs(self, message: Message) -> Needs:
        """Return the data to fetch for a batch of tombstone index entries: each due key's record,
        and any timestamp kept from an earlier purge of that key.
        """
        stretch = self._scans.get(message.id)
        if not (isinstance(message, Scanned) and stretch and stretch.is_queue):
            return Needs()
        if not self.proof.has_enough_reports(stretch.partition):
            return Needs()
        latest = self._wall_ms - self._max_skew_ms
        keys = [key_at(name) for name, _ in message.pairs or () if due_at(name) <= latest]
        return Needs(records=keys, tombstones=keys)

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Handle a batch of tombstone index entries, and purge the records that are safe to remove.

        The caller has already fetched the records that `needs` returned.
        """
        stretch = self._scans.pop(event.id, None)
        if stretch is None:
            return
        pairs = event.pairs or []
        is_last = event.pairs is None or not (event.is_cut or not is_end(pairs, stretch.limit))
        if event.pairs is None:  # The read failed, so let the next pass retry it.
            self._replica.tombstones.rescan_from(stretch.partition, stretch.start)
            self._replica.tombstones.remembered[stretch.partition] = None
        elif stretch.is_queue:
            self._take_queue(stretch.partition, pairs, is_last=is_last)
        else:
            self._take_reaped(stretch.partition, pairs, is_last=is_last)
        if not self._scans:
            self._rest(tick.now)

    def _rest(self, now: Instant) -> None:
        if not self._todo:
            self._wakes_at = max(now, self._next_pass)
        else:
            self._wakes_at = rests_until(self._began, now) if self._is_yielding(now) else now

    def _is_yielding(self, now: Instant) -> bool:
        """Return whether to throttle: the node is serving clients and the pass is not late."""
        return self._is_busy and now <= self._next_pass

    def _take_queue(
        self, partition: Partition, pairs: Sequence[tuple[bytes, bytes]], *, is_last: bool
    ) -> None:
        latest = self._wall_ms - self._max_skew_ms
        is_nothing_kept = self.expiry.is_nothing_kept(partition)
        for name, _ in pairs:
            if due_at(name) > latest:
                self._replica.tombstones.rescan_from(partition, name)
                if not is_last or due_at(pairs[-1][0]) >= CLEANUP:
                    self._replica.tombstones.note_rest_of_queue(partition)
                return
            self._judge(partition, name, is_nothing_kept=is_nothing_kept)
        if not is_last:
            self._replica.tombstones.rescan_from(partition, pairs[-1][0] + b"\x00")
            self._todo.appendleft((partition, None))

    def _take_reaped(
        self, partition: Partition, pairs: Sequence[tuple[bytes, bytes]], *, is_last: bool
    ) -> None:
        self.expiry.take(partition, pairs)
        if is_last:
            self.expiry.end(partition)
        else:
            self._todo.appendleft((partition, pairs[-1][0] + b"\x00"))

    def _judge(self, partition: Partition, name: bytes, *, is_nothing_kept: bool) -> None:
        """Purge the record of one tombstone index entry if that is safe. Otherwise remember which
        owner blocks it.
        """
        key = key_at(name)
        if not self._replica.has_fetched(key):
            self._leave(partition, name, self.proof.unreported_owner(partition), 0, 0)
            return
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
            is_crdt = type_of(record).is_convergent
            if is_crdt and not may_reap_convergent(
                is_nothing_kept and not self._has_hints(),
                not members_without_cleanup(self._replica),
            ):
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
