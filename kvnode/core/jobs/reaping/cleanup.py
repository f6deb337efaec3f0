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
(kvnode.core.jobs.reaping.typed_work). Steps 3 and 4 follow once its header says that it is swept.

A round runs only while every member is up and no data is moving. Expelled members are left out of
every step. A round can be abandoned at any point: a queue entry stays until its record changes, and
anti-entropy delivers a cleaned state that a replica has missed.
See docs/internals/anti-entropy.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence, Set
from functools import partial

from kvnode.core.base.batch import Family
from kvnode.core.jobs.reaping.typed_work import TypedWork
from kvnode.core.keys import Partition, StorageKey, is_member, keyspace_of, sort_part_at
from kvnode.core.messages.background import RootsRequest, RootsResponse
from kvnode.core.messages.events import (
    Instant,
    NodeNumber,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    Status,
    WriteKind,
)
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.replica.tombstones import CLEANUP, due_at, due_time, key_at, queued
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.request_tags import job_tag
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import (
    Ask,
    Fetch,
    Responses,
    Sleep,
    Steps,
    Together,
    Until,
    for_each_record,
)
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


class RecordCleanup(Service):
    """Cleans up the CRDT records of the partitions whose first replica this node is."""

    job = JobName.REAPING

    def __init__(
        self,
        runner: Runner,
        replica: Replica,
        limits: Limits,
        *,
        is_healthy: Callable[[NodeNumber], bool],
        has_hints: Callable[[], bool],
    ) -> None:
        """`has_hints` returns whether this node holds hints for any other."""
        super().__init__(runner)
        self._replica = replica
        self._is_healthy = is_healthy
        self._has_hints = has_hints
        self._interval_us = 1_000 * limits.exchange_interval_ms
        self._next_round = 0
        self.grace_ms = grace_ms(limits)
        self._with_hints: list[NodeNumber] = []
        """The other members that reported hints in the latest round."""
        self.folds = 0
        """The number of cleaned states that this node has written."""
        self.typed = TypedWork()

    def obstacles(self) -> list[tuple[NodeNumber, str]]:
        """Return the members whose state prevents any cleanup, each with the reason."""
        topology, own = self._replica.topology, self._replica.number
        members = [member.number for member in topology.active_members]
        found = [(member, "it is down") for member in members if not self._is_healthy(member)]
        if topology.transfers or topology.altering:
            found.append((own, "rebalancing has not finished"))
        return found

    def hint_holders(self) -> list[NodeNumber]:
        """Return the members that held hints when this node last checked."""
        return [*self._with_hints, *([self._replica.number] if self._has_hints() else [])]

    def _is_cluster_ready(self) -> bool:
        return not self.obstacles()

    def _are_hints_delivered(self, reports: Responses) -> bool:
        """Return whether this node and all others have reported that they hold no hints."""
        topology = self._replica.topology
        confirmed = [each for each in reports.values() if each.keeps_nothing_at(topology.epoch)]
        return len(confirmed) == len(topology.active_members) - 1 and not self._has_hints()

    def _is_first_replica(self, partition: Partition) -> bool:
        topology = self._replica.topology
        active = topology.active(topology.current_replicas(partition, topology.replicas))
        return active[:1] == (self._replica.number,)

    # ---- events ----------------------------------------------------------------------------

    def on_topology(self, changed: Set[Partition]) -> None:
        """Abandon the round, because the members' reports were about the previous topology."""
        self.restart()

    def on_down(self, peer: NodeNumber) -> None:
        """Abandon the round, because the peer's report may no longer hold when it returns."""
        self.restart()

    def on_scrubbed(self, records: Iterable[tuple[StorageKey, bytes]]) -> None:
        """Queue the overdue records that the scrub has read. Stores up to 0.2.0 have counters
        without a queue entry. Also have the typed keys among them checked.
        """
        replica, latest = self._replica, CLEANUP + self.tick.wall_ms - self.grace_ms
        for key, data in records:
            if is_member(key) or (has_typed_version(data) and has_header(decode(key, data))):
                self.check_typed_key(key, self.tick.wall_ms)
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

    # ---- rounds ----------------------------------------------------------------------------

    def run(self) -> Steps[None]:
        """Run a round in every interval, while the queue has entries."""
        while True:
            yield Sleep(self._next_round)
            yield Until(lambda: self._replica.tombstones.first_cleanup)
            self._next_round = self.now + self._interval_us
            yield from self._round(self.tick.wall_ms - self.grace_ms)

    def _round(self, cutoff_ms: int) -> Steps[None]:
        replica = self._replica
        due = sorted(
            (due_ms, partition)
            for partition, due_ms in replica.tombstones.first_cleanup.items()
            if due_ms <= cutoff_ms and self._is_first_replica(partition)
        )
        if not (due and self._may_proceed()):
            return
        others = [
            each.number for each in replica.topology.active_members if each.number != replica.number
        ]
        responses = yield Ask(dict.fromkeys(others, RootsRequest(0, ())), _TIMEOUT_US)
        reports = {node: one for node, one in responses.items() if isinstance(one, RootsResponse)}
        self._with_hints = [node for node, report in reports.items() if not report.keeps_nothing]
        for _, partition in due:
            start: bytes | None = b""
            while start is not None:
                if not (self._may_proceed() and self._are_hints_delivered(reports)):
                    return
                began = self.now
                names, start = self._scan_queue(partition, start, cutoff_ms)
                keys: list[StorageKey] = []
                examine = partial(self._examine, cutoff_ms, keys.append)
                entries = {name: key_at(name) for name in names}
                yield from for_each_record(entries, examine, with_traces=True)
                if not all((yield Together([self._clean_up(key, cutoff_ms) for key in keys]))):
                    return
                yield from self.rest(began, is_yielding=self.now < self._next_round)

    def _may_proceed(self) -> bool:
        return self.tick.is_time_sure and self._is_cluster_ready()

    def _scan_queue(
        self, partition: Partition, start: bytes, cutoff_ms: int
    ) -> tuple[list[bytes], bytes | None]:
        """Return the next due entries of a partition's queue, and where further ones begin."""
        tombstones = self._replica.tombstones
        first = tombstones.start(partition)
        start = start or queued(first, CLEANUP + tombstones.first_cleanup.pop(partition, 0), b"")
        page = self.store.scan(Family.TOMBSTONES, start, first + b"\x01", _BATCH)
        names = [name for name, _ in page.pairs]
        if names:
            # The next round starts here again, and so retries the records that this one fails on.
            tombstones.clean_from(partition, due_at(names[0]) - CLEANUP)
        due = [name for name in names if due_at(name) <= CLEANUP + cutoff_ms]
        return due, page.next if due == names else None

    def _examine(
        self, cutoff_ms: int, clean_up: Callable[[StorageKey], None], name: bytes, key: StorageKey
    ) -> None:
        """Correct a queue entry, hand its key over for a sweep, or pass the key to `clean_up`."""
        replica = self._replica
        try:
            data = replica.held(key)
        except UnreadableRecord:
            return  # The record is being recovered. A later round tries again.
        keyspace = replica.topology.stored(keyspace_of(key))
        if keyspace is None or not data or due_time(key, data) != due_at(name):
            replica.batch.delete(Family.TOMBSTONES, name)  # The entry is outdated.
            replica.tombstones.note(key, None, data, replica.batch)
        elif not has_typed_version(data):
            return  # An ordinary value, whose expiry is so late that it looks like a cleanup time.
        elif needs_sweep(decode(key, data), cutoff_ms):
            self.typed.sweep(key, cutoff_ms)
        else:
            clean_up(key)

    def _clean_up(self, key: StorageKey, cutoff_ms: int) -> Steps[bool]:
        """Read a record from all its replicas and clean it up. Return False after a timeout."""
        replica = self._replica
        if (keyspace := replica.topology.stored(keyspace_of(key))) is None:
            return True
        holders = replica.topology.holders(replica.trees.partition_of(key), keyspace.copies)
        replicas = replica.topology.active(holders)
        others = [node for node in replicas if node != replica.number]

        def is_complete(replies: Responses) -> bool:
            return has_all_replicas([replica.number, *replies], replicas)

        read = ReplicaRead(0, key, Instant(self.now + _TIMEOUT_US), b"")
        replies = yield Ask(dict.fromkeys(others, read), _TIMEOUT_US, is_complete)
        if not is_complete(replies):
            return False
        if (merged := self._merged(key, replies.values())) is not None:
            yield Fetch([key], with_traces=True)
            self._clean(key, merged, others, cutoff_ms)
        return True

    def _merged(self, key: StorageKey, replies: Iterable[ReplicaReadReply]) -> Record | None:
        """Merge the replicas' records. Return None if one may lack acknowledged writes."""
        merged = EMPTY
        for reply in replies:
            if reply.status is not Status.DONE:
                return None
            try:
                if reply.record:
                    merged = sync(merged, decode(key, reply.record))
            except DamagedRecord:
                return None
        return merged

    # ---- the write ---------------------------------------------------------------------------

    def _clean(
        self, key: StorageKey, merged: Record, others: Sequence[NodeNumber], cutoff_ms: int
    ) -> None:
        """Store and replicate the cleaned state of a record that all replicas have returned."""
        replica, tick = self._replica, self.tick
        if not replica.proofs.is_proven(replica.trees.partition_of(key)):
            return
        try:
            own = replica.peek(key)
        except UnreadableRecord:
            return
        if not own.versions:
            return  # The record was purged, or its keyspace was dropped, during the read.
        record = sync(own, merged)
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
        repair = ReplicaWrite(0, key, encode(key, record), deadline, WriteKind.REPAIR, 0)
        if replica.on_write(repair, tick.now).status is Status.DONE and state is not None:
            self.folds += 1
            repair_id = replica.request_ids.next(job_tag(self.job))  # No reply is awaited.
            for node in others:
                tick.out.send(node, repair._replace(id=repair_id))
