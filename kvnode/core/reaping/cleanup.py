"""The cleanup job, which shrinks CRDT records and turns deleted or expired ones into tombstones.

A CRDT such as a counter must remember deleted updates for as long as one of them can arrive again.
This job establishes that none can, and then lets the value type discard them
(kvnode.core.versions.types.base.CleanupRule). The reaper later purges the resulting tombstones.

The tombstone index has a queue of the records that need cleanup. Every `exchange_interval_ms`, the
first replica of a partition runs a round over the entries that are due:

1. Fix the *cutoff*, a grace period before now. Nodes refuse updates that ended before it.
2. Ask every member whether it holds hints. Continue only if none does.
3. Read each record from all n replicas. Together they now have every update up to the cutoff.
4. Store the cleaned state as a new version, and send it to the other replicas as a repair.

A typed key whose members need a sweep is handed to the runtime after step 2
(kvnode.core.reaping.typed_work). Steps 3 and 4 follow once its header says that it is swept.

A round runs only while every member is up and supports cleanup, and no data is moving. Expelled
members are left out of every step. A round can be abandoned at any point: a queue entry stays until
its record changes, and anti-entropy delivers a cleaned state that a replica has missed.
See docs/internals/anti-entropy.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence, Set
from dataclasses import dataclass, field
from typing import NamedTuple

from kvnode.core.background_messages import BackgroundResponse, RootsRequest, RootsResponse
from kvnode.core.batch import Family, is_end
from kvnode.core.features import FeatureLevel
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Message, Needs, Registry, Service, Tick
from kvnode.core.keys import Partition, StorageKey, is_member, keyspace_of, sort_part_at
from kvnode.core.messages import (
    Instant,
    NodeNumber,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    Scan,
    Scanned,
    Status,
    WriteKind,
)
from kvnode.core.pacing import rests_until
from kvnode.core.reaping.typed_work import TypedWork
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.replica.tombstones import CLEANUP, due_at, due_time, key_at, queued
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import EMPTY, Record, with_versions, without_version
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import DamagedRecord, decode, encode, has_typed_version
from kvnode.core.versions.record_size import fits
from kvnode.core.versions.types.table import (
    cleaned,
    has_header,
    needs_sweep,
    ruling_proposal,
    type_of,
)
from kvnode.core.writes.crdt import with_state

_BATCH = 32
"""How many records one step of the cleanup job reads together."""
_TIMEOUT_US = 5_000_000
"""Microseconds after which the cleanup job abandons a round whose requests are unanswered."""


def grace_ms(limits: Limits) -> int:
    """Return how long after a writer's end, a delete or an expiry a record may be cleaned up.

    Two clocks can each be off by `max_skew_ms`, and the last write still has to reach the replicas.
    """
    return 2 * limits.max_skew_ms + limits.cleanup_grace_ms


def has_all_replicas(replied: Sequence[NodeNumber], replicas: Sequence[NodeNumber]) -> bool:
    """Return whether every replica of a key has returned its record."""
    return all(node in replied for node in replicas)


def members_without_cleanup(replica: Replica) -> list[str]:
    """Return the ids of the members that are not known to support the cleanup of CRDT records."""
    members = replica.topology.active_members
    return replica.peer_levels.lacking(FeatureLevel.CLEANUP, members, unknown=FeatureLevel.V0_1)


class _Scan(NamedTuple):
    """A scan of a partition's cleanup queue, from the entries that are due at `from_ms`."""

    id: int
    partition: Partition
    from_ms: int


@dataclass(slots=True)
class _Read:
    """The read of one record from all its replicas."""

    key: StorageKey
    replicas: tuple[NodeNumber, ...]
    replied: list[NodeNumber]
    merged: Record = EMPTY


@dataclass(slots=True)
class _Round:
    """One pass over the due entries of the cleanup queue."""

    cutoff_ms: int
    request_id: int
    """The id of the request that asks the members about hints."""
    unconfirmed: list[NodeNumber]
    """The members that have not yet reported that they hold no hints."""
    todo: deque[tuple[Partition, bytes | None]]
    """The remaining scans, as (partition, start key). None means the partition's first entry."""
    step_began: Instant
    scan: _Scan | None = None
    reads: dict[int, _Read] = field(default_factory=dict)


class RecordCleanup(Service):
    """Cleans up the CRDT records of the partitions whose first replica this node is."""

    __slots__ = (
        "_has_hints", "_interval_us", "_is_healthy", "_next_round", "_replica", "_round",
        "_wakes_at", "_with_hints", "folds", "grace_ms", "typed",
    )  # fmt: skip

    job = JobName.REAPING

    def __init__(
        self,
        registry: Registry,
        replica: Replica,
        limits: Limits,
        *,
        is_healthy: Callable[[NodeNumber], bool],
        has_hints: Callable[[], bool],
    ) -> None:
        """`has_hints` returns whether this node holds hints for any other."""
        super().__init__(registry)
        self._replica = replica
        self._is_healthy = is_healthy
        self._has_hints = has_hints
        self._interval_us = 1_000 * limits.exchange_interval_ms
        self._round: _Round | None = None
        self._wakes_at = self._next_round = Instant(0)
        """`_wakes_at` is the time of the round's next step, or its timeout while it waits."""
        self.grace_ms = grace_ms(limits)
        self._with_hints: list[NodeNumber] = []
        """The other members that reported hints in the latest round."""
        self.folds = 0
        """The number of cleaned states that this node has written."""
        self.typed = TypedWork()

    def obstacles(self) -> list[tuple[NodeNumber, str]]:
        """Return the members whose state prevents any cleanup, each with the reason."""
        topology, own = self._replica.topology, self._replica.number
        older = members_without_cleanup(self._replica)
        found = []
        for member in topology.active_members:
            if not self._is_healthy(member.number):
                found.append((member.number, "it is down"))
            elif member.id in older:
                found.append((member.number, "its version cannot clean up counters"))
        if topology.transfers or topology.altering:
            found.append((own, "rebalancing has not finished"))
        return found

    def hint_holders(self) -> list[NodeNumber]:
        """Return the members that held hints when this node last checked."""
        return [*self._with_hints, *([self._replica.number] if self._has_hints() else [])]

    def _is_cluster_ready(self) -> bool:
        return not self.obstacles()

    def _are_hints_delivered(self) -> bool:
        assert self._round is not None
        return not self._round.unconfirmed and not self._has_hints()

    def _is_first_replica(self, partition: Partition) -> bool:
        topology = self._replica.topology
        active = topology.active(topology.current_replicas(partition, topology.replicas))
        return active[:1] == (self._replica.number,)

    # ---- events ----------------------------------------------------------------------------

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        """Abandon the round, because the members' reports were about the previous topology."""
        self._end_round()

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        """Abandon the round, because the peer's report may no longer hold when it returns."""
        self._end_round()

    def on_scrubbed(self, records: Iterable[tuple[StorageKey, bytes]], tick: Tick) -> None:
        """Queue the overdue records that the scrub has read. Releases up to 0.2.0 stored counters
        without a queue entry. Also have the typed keys among them checked.
        """
        replica, latest = self._replica, CLEANUP + tick.wall_ms - self.grace_ms
        for key, data in records:
            if is_member(key) or (has_typed_version(data) and has_header(decode(key, data))):
                self.check_typed_key(key, tick.wall_ms)
            due = due_time(key, data)
            if due is not None and CLEANUP <= due <= latest and not replica.is_dropped(key):
                partition = replica.trees.partition_of(key)
                if self._is_first_replica(partition):
                    replica.tombstones.queue(partition, due, key, replica.batch)

    def check_typed_key(self, key: StorageKey, now_ms: int) -> None:
        """Have the typed key of a header or member checked, if this node is responsible for it."""
        if self._is_first_replica(self._replica.trees.partition_of(key)):
            # Tombstones are reaped once per interval, so a key in use is postponed again and again.
            due_ms = now_ms + 2 * self._interval_us // 1_000
            self.typed.check(StorageKey(key[: sort_part_at(key)]), due_ms)

    def next_wake(self) -> Instant | None:
        """Return when `on_time` must be called next, or None if the queue is empty."""
        if self._round is not None:
            return self._wakes_at
        return self._next_round if self._replica.tombstones.first_cleanup else None

    def on_time(self, tick: Tick) -> None:
        """Start a round, take its next step, or abandon it if a request has timed out."""
        current = self._round
        if current is None:
            if tick.now >= self._next_round:
                self._begin_round(tick)
        elif tick.now >= self._wakes_at:
            is_idle = current.scan is None and not current.reads
            may_go_on = tick.is_time_sure and self._is_cluster_ready()
            if is_idle and current.todo and may_go_on and self._are_hints_delivered():
                self._scan(current, tick)
            else:
                self._end_round()

    def _end_round(self) -> None:
        if self._round is not None and (scan := self._round.scan) is not None:
            self._replica.tombstones.clean_from(scan.partition, scan.from_ms)
        self._round = None

    def _begin_round(self, tick: Tick) -> None:
        self._next_round = Instant(tick.now + self._interval_us)
        replica, cutoff_ms = self._replica, tick.wall_ms - self.grace_ms
        due = sorted(
            (due_ms, partition)
            for partition, due_ms in replica.tombstones.first_cleanup.items()
            if due_ms <= cutoff_ms and self._is_first_replica(partition)
        )
        if not due or not tick.is_time_sure or not self._is_cluster_ready():
            return
        others = [
            each.number for each in replica.topology.active_members if each.number != replica.number
        ]
        todo: deque[tuple[Partition, bytes | None]] = deque((each, None) for _, each in due)
        self._round = _Round(cutoff_ms, self._new_id(), others, todo, tick.now)
        self._with_hints = []
        for node in others:
            tick.out.send(node, RootsRequest(self._round.request_id, ()))
        self._wakes_at = Instant(tick.now + _TIMEOUT_US if others else tick.now)

    def on_response(self, sender: NodeNumber, response: BackgroundResponse, tick: Tick) -> None:
        """Handle a member's report of whether it holds hints."""
        current = self._round
        if current is None or response.id != current.request_id:
            return
        if not isinstance(response, RootsResponse) or sender not in current.unconfirmed:
            return
        if not response.keeps_nothing:
            self._with_hints.append(sender)
        elif response.epoch == self._replica.topology.epoch:
            current.unconfirmed.remove(sender)
        if current.scan is None and not current.reads and self._are_hints_delivered():
            self._wakes_at = tick.now

    # ---- one step: scan some queue entries, and read their records from all replicas --------

    def _scan(self, current: _Round, tick: Tick) -> None:
        partition, start = current.todo.popleft()
        tombstones = self._replica.tombstones
        first = tombstones.start(partition)
        if start is None:
            start = queued(first, CLEANUP + tombstones.first_cleanup.pop(partition, 0), b"")
        current.scan = _Scan(self._new_id(), partition, due_at(start) - CLEANUP)
        current.step_began = tick.now
        scan = Scan(current.scan.id, Family.TOMBSTONES, start, first + b"\x01", _BATCH)
        tick.out.scans.append(scan)
        self._wakes_at = Instant(tick.now + _TIMEOUT_US)

    def needs(self, message: Message) -> Needs:
        """Return the local records that are needed to handle a scan result or a replica's reply."""
        current, keys = self._round, []
        if current is not None and isinstance(message, Scanned):
            latest = CLEANUP + current.cutoff_ms
            keys = [key_at(name) for name, _ in message.pairs or () if due_at(name) <= latest]
        elif current is not None and message.id in current.reads:
            keys = [current.reads[message.id].key]
        return Needs(records=keys, tombstones=keys)

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Start reading the records of the due queue entries from their replicas."""
        current = self._round
        if current is None or current.scan is None or current.scan.id != event.id:
            return
        (_, partition, from_ms), current.scan = current.scan, None
        if event.pairs is None:
            self._replica.tombstones.clean_from(partition, from_ms)
        elif names := [name for name, _ in event.pairs]:
            # The next round starts here again, and so retries the records that this one fails on.
            self._replica.tombstones.clean_from(partition, due_at(names[0]) - CLEANUP)
            due = [name for name in names if due_at(name) <= CLEANUP + current.cutoff_ms]
            for name in due:
                self._read(current, name, tick)
            if due == names and (event.is_cut or not is_end(event.pairs, _BATCH)):
                current.todo.appendleft((partition, due[-1] + b"\x00"))
        self._end_step(current, tick)

    def _read(self, current: _Round, name: bytes, tick: Tick) -> None:
        replica, key = self._replica, key_at(name)
        try:
            data = replica.held(key)
        except UnreadableRecord:
            return  # The record is being recovered. A later round tries again.
        keyspace = replica.topology.stored(keyspace_of(key))
        if keyspace is None or not data or due_time(key, data) != due_at(name):
            replica.batch.delete(Family.TOMBSTONES, name)  # The entry is outdated.
            replica.tombstones.note(key, None, data, replica.batch)
            return
        if not has_typed_version(data):
            return  # An ordinary value, whose expiry is so late that it looks like a cleanup time.
        if needs_sweep(replica.decoded(key, data), current.cutoff_ms):
            self.typed.sweep(key, current.cutoff_ms)
            return
        holders = replica.topology.holders(replica.trees.partition_of(key), keyspace.copies)
        replicas = replica.topology.active(holders)
        read = _Read(key, replicas, [replica.number])
        if has_all_replicas(read.replied, replicas):
            self._clean(read, current.cutoff_ms, tick)
            return
        request = ReplicaRead(self._new_id(), key, Instant(tick.now + _TIMEOUT_US), b"")
        current.reads[request.id] = read
        for node in replicas:
            if node != replica.number:
                tick.out.send(node, request)

    def on_read_reply(self, sender: NodeNumber, reply: ReplicaReadReply, tick: Tick) -> None:
        """Merge a replica's record, and clean the record up once all replicas have replied."""
        current = self._round
        if current is None or (read := current.reads.get(reply.id)) is None:
            return
        if not self._merge_reply(read, reply):
            del current.reads[reply.id]
        else:
            read.replied.append(sender)
            if has_all_replicas(read.replied, read.replicas):
                del current.reads[reply.id]
                self._clean(read, current.cutoff_ms, tick)
        self._end_step(current, tick)

    def _merge_reply(self, read: _Read, reply: ReplicaReadReply) -> bool:
        """Merge a reply into a read. Return False if the replica may lack acknowledged writes."""
        if reply.status is not Status.DONE:
            return False
        try:
            if reply.record:
                read.merged = sync(read.merged, self._replica.decoded(read.key, reply.record))
        except DamagedRecord:
            return False
        return True

    def _end_step(self, current: _Round, tick: Tick) -> None:
        """Schedule the next step if this one is complete. Throttle unless the round is late."""
        if not current.reads:
            is_yielding = tick.is_busy and tick.now < self._next_round
            self._wakes_at = rests_until(current.step_began, tick.now) if is_yielding else tick.now

    # ---- the write ---------------------------------------------------------------------------

    def _clean(self, read: _Read, cutoff_ms: int, tick: Tick) -> None:
        """Store and replicate the cleaned state of a record that all replicas have returned."""
        replica, key = self._replica, read.key
        if not replica.proofs.is_proven(replica.trees.partition_of(key)):
            return
        try:
            own = replica.peek(key)
        except UnreadableRecord:
            return
        if not own.versions:
            return  # The record was purged, or its keyspace was dropped, during the read.
        record = sync(own, read.merged)
        state, proposal = cleaned(record, cutoff_ms), None
        if state is not None and not state.is_tombstone and (proposal := ruling_proposal(record)):
            # A conditional write keeps its ballot and its receipts until the key is gone.
            record = without_version(record, proposal)
            state = cleaned(record, cutoff_ms)
        # If there is nothing to clean, the local record was outdated, and the merge repairs it.
        if state is not None:
            # A tombstone is purged a fixed time after its timestamp. Any other state keeps the
            # timestamp that readers and backups see.
            stamp = max(version.timestamp for version in record.versions)
            if state.is_tombstone:
                stamp = max(stamp, replica.clock.tick(tick.wall_ms))
            record = with_state(
                key, record, type_of(record), state, stamp, replica.site(key)
            ).record
        if proposal is not None:
            record = with_versions(record, proposal)
        if not fits(record):
            return
        deadline = Instant(tick.now + _TIMEOUT_US)
        repair = ReplicaWrite(
            self._new_id(), key, encode(key, record), deadline, WriteKind.REPAIR, 0
        )
        if replica.on_write(repair, tick.now).status is Status.DONE and state is not None:
            self.folds += 1
            for node in read.replicas:
                if node != replica.number:
                    tick.out.send(node, repair)
