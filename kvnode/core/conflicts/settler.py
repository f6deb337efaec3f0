"""Settles conflicts: removes the losing siblings once all owners agree on the winner.

The first owner of a key is its settler. It repeatedly scans its open conflicts and requests every
owner's record. Once all owners have held the same record, including the votes, for
`settle_after_ms`, the settler has them log the losers and then prune them. It skips a conflict
while an owner is down or unproven, or while the partition is moving. The wait only matters for
votes: as long as a write may be in flight, so may a vote for it.

No value is lost without a trace, because losers are pruned only after w owners have logged them.
The exception is the members of typed keys, whose latest write is meant to win.

Settling does not change the result of a read, unless the key is written meanwhile:

- The decision is made on one record, including the votes, that all n owners held.
- An owner prunes only if its record, incarnation and epoch are the ones that it reported. Within
  one incarnation and epoch a record only grows, and a pruned version never returns. So the prune
  requests of a settler that saw another record have no effect.
- Two settlers that saw the same record make the same decision. If a version expired in between, the
  losers of one are a subset of the other's (kvnode.core.versions.resolve.settle).

Concurrent settlers, late or duplicate messages, and a settler that crashes are therefore harmless.

A write that arrives between the comparison and the prune may supersede only the winner. Owners that
have the write keep the losers, the others prune them, and merging then removes them everywhere. The
new value stands, even if a loser had more votes. The losers remain in the logs.

Concurrency, rate and memory are bounded. A later scan finds any conflict that was skipped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence, Set
from typing import NamedTuple

from kvnode.core.background_messages import BackgroundResponse, SettleResponse
from kvnode.core.batch import Family, is_end
from kvnode.core.conflicts.settlement import Settlement, SettlementStage
from kvnode.core.constants import LOGGED_MS_LEAST, SETTLING_KEYS_MAX
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Registry, Service, Tick
from kvnode.core.keys import (
    Partition,
    StorageKey,
    is_member,
    is_storage_key,
    keyspace_of,
    partition_of_key,
)
from kvnode.core.messages import Instant, NodeNumber, Outbox, ReplicaWriteReply, Scan, Scanned
from kvnode.core.replica.conflict_log import end_before
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Keyspace, Resolve
from kvnode.core.settings import Limits
from kvnode.core.versions.record import decode
from kvnode.core.versions.resolve import rule_for, settle

_SLICE = 64
"""The number of open conflicts that are read at once."""
_PURGE_SLICE = 128
"""The number of expired entries that are removed from the conflict log at once."""
_TIMEOUT_US = 10_000_000
_BUSY_SHARE = 4
_GAP_US = 20_000
_WALK_PACE_US = 250_000
"""The minimum time in microseconds between two passes over the index of unresolved conflicts, even
if `settle_after_ms` is very short.
"""
_REST_US = 60_000_000
"""Microseconds between checks for expired entries of the conflict log."""
_OFF_US = 1_000_000
"""Conflict resolution stops unless a majority of the members confirm this node's wall clock. While
it is stopped, the node checks again at this interval, in microseconds.
"""
_NEVER = Instant(0)


class _Agreed(NamedTuple):
    """A conflict for which all owners have reported the same record."""

    digest: bytes
    since: Instant
    walk: int
    """The number of the latest pass over the conflict index that found this conflict."""
    time_ms: int
    """The time (ms since 1970) under which the losing siblings are stored in the conflict log, or 0
    if the owners have not been asked to log them yet.
    """


class Settler(Service):
    """Resolves (settles) conflicts in the background by logging and removing their losing siblings.

    It handles the keys for which this node is first in the preference list. It also purges old
    entries from this node's conflict log.
    """

    __slots__ = (
        "_agreed", "_changes", "_counted", "_counted_members", "_cursor", "_is_healthy",
        "_is_resting", "_jobs",
        "_limits", "_now", "_out", "_purge_scan", "_purges_at", "_queue", "_recounts_at",
        "_removed", "_replica", "_scan", "_tokens", "_tokens_at", "_wakes_at", "_walk", "_walks_at",
        "_wall_ms", "settled",
    )  # fmt: skip

    job = JobName.SETTLING

    def __init__(
        self,
        registry: Registry,
        replica: Replica,
        limits: Limits,
        is_healthy: Callable[[NodeNumber], bool],
    ) -> None:
        super().__init__(registry)
        self._replica = replica
        self._limits = limits
        self._is_healthy = is_healthy
        self._now = _NEVER
        self._wall_ms = 0
        self._out = Outbox()
        self._jobs: dict[int, Settlement] = {}
        self._queue: deque[StorageKey] = deque()
        self._agreed: dict[StorageKey, _Agreed] = {}
        self._tokens = 0.0
        self._tokens_at = _NEVER
        self._wakes_at = _NEVER
        self._scan = 0
        """The id of the outstanding scan of the conflict index, or 0."""
        self._purge_scan = 0
        """The id of the latest scan for expired entries of the conflict log."""
        self._cursor = b""
        """The key at which the scan of the conflict index continues; empty between two passes."""
        self._counted = 0
        """The number of open conflicts that the current pass over the conflict index has found."""
        self._counted_members = 0
        """How many of those are conflicts among the members of typed keys."""
        self._changes = 0
        """The value of `ConflictLog.changes` when the current pass over the conflict index
        began.
        """
        self._walk = 0
        self._walks_at = _NEVER
        self._purges_at = _NEVER
        self._recounts_at = _NEVER
        self._removed = 0
        """The value of `ConflictLog.removed` when the scan for expired log entries was requested.
        If it has changed since, the scan's result is outdated.
        """
        self._is_resting = False
        """True while there are no open conflicts. Only the periodic recount of the conflict index
        is then scheduled.
        """
        self.settled = 0
        """The number of conflicts that this node has resolved permanently since it started."""

    @property
    def walks(self) -> int:
        """The number of passes over the conflict index that this node has started."""
        return self._walk

    @property
    def in_flight(self) -> int:
        """The number of conflicts that this node is currently trying to resolve."""
        return len(self._jobs)

    # ---- events --------------------------------------------------------------------------

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        """Abort the resolution of every conflict whose key has a replica on the peer that went
        down.
        """
        for number in [number for number, job in self._jobs.items() if peer in job.owners]:
            del self._jobs[number]

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        """Discard the state of conflicts in partitions whose owners have changed."""
        bits = self._replica.topology.partition_bits

        def stays(key: StorageKey) -> bool:
            return partition_of_key(key, bits) not in changed

        self._jobs = {number: job for number, job in self._jobs.items() if stays(job.key)}
        self._queue = deque(filter(stays, self._queue))
        self._agreed = {key: agreed for key, agreed in self._agreed.items() if stays(key)}

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Handle a batch of entries that was read from the conflict index or the conflict log."""
        pairs = event.pairs
        self._now = self._wakes_at = tick.now
        if event.id == self._purge_scan:
            self._purge(pairs or ())
        elif event.id == self._scan:
            self._scan = 0
            self._counted += len(pairs or ())
            self._counted_members += sum(
                is_storage_key(name) and is_member(name) for name, _ in pairs or ()
            )
            self._queue.extend(
                key
                for key in (StorageKey(name) for name, _ in pairs or () if is_storage_key(name))
                if self._is_due(key)
            )
            if pairs is not None and not is_end(pairs, _SLICE):
                self._cursor = pairs[-1][0] + b"\x00"
            else:
                self._end_walk(is_whole=pairs is not None)

    def on_response(self, sender: NodeNumber, response: BackgroundResponse, tick: Tick) -> None:
        """Pass an owner's response to the conflict resolution that is waiting for it, and start
        that resolution's next stage if it is ready.
        """
        job = self._jobs.get(response.id)
        if job is None or sender not in job.owners or not isinstance(response, SettleResponse):
            return
        self._now, self._wall_ms, self._out = tick.now, tick.wall_ms, tick.out
        keyspace, _ = self._place(job.key)
        # A new topology has dropped the key's keyspace or is moving the key, and `on_topology` has
        # not been called yet. Stop resolving this conflict.
        if keyspace is None:
            del self._jobs[response.id]
            return
        had_pruned = job.has_pruned
        job.on_response(sender, response, w=keyspace.w, now_ms=self._wall_ms, out=tick.out)
        if job.stage is SettlementStage.AGREED:
            self._on_agreed(job, keyspace)
        if job.has_pruned and not had_pruned:
            self.settled += 1
            self._agreed.pop(job.key, None)
        self._after(job)

    def on_write_reply(self, sender: NodeNumber, reply: ReplicaWriteReply, tick: Tick) -> None:
        """Handle an owner's reply to the write that makes all replicas of a conflicting key
        equal.
        """
        job = self._jobs.get(reply.id)
        if job is not None and sender in job.owners:
            self._now = tick.now
            job.on_write_reply(sender, reply, tick.out)
            self._after(job)

    def on_time(self, tick: Tick) -> None:
        """Start the conflict resolutions and scans that are due, within the concurrency and rate
        limits.
        """
        now, is_allowed = tick.now, tick.is_time_sure
        log = self._replica.conflicts
        if now < self._wakes_at and not (self._is_resting and log.open):
            return
        self._now, self._wall_ms, self._out = now, tick.wall_ms, tick.out
        for number in [number for number, job in self._jobs.items() if job.gives_up_at <= now]:
            del self._jobs[number]
        if is_allowed:
            self._earn(is_busy=tick.is_busy)
            while self._queue and self._can_begin:
                self._begin(self._queue.popleft())
            self._walk_on()
            self._scan_old_entries()
        self._wakes_at = self._earliest() if is_allowed else Instant(now + _OFF_US)

    def next_wake(self) -> Instant:
        """Return when `on_time` must be called next."""
        return self._wakes_at

    # ---- scanning the conflict index -----------------------------------------------------

    @property
    def _can_begin(self) -> bool:
        return self._tokens >= 1 and len(self._jobs) < self._limits.settle_window

    def _earn(self, *, is_busy: bool) -> None:
        rate = self._limits.settle_keys_per_s / (_BUSY_SHARE if is_busy else 1)
        earned = (self._now - self._tokens_at) * rate / 1e6
        self._tokens = min(self._tokens + earned, max(1.0, rate / 10))
        self._tokens_at = self._now

    def _walk_on(self) -> None:
        """Request the next batch of keys from the conflict index, once no key of the previous batch
        is still queued.
        """
        if self._scan or self._queue or self._tokens < 1:
            return
        log = self._replica.conflicts
        if not self._cursor:
            if self._now < (self._walks_at if log.open else self._recounts_at):
                return
            self._walk += 1
            self._counted, self._counted_members, self._changes = 0, 0, log.changes
            self._recounts_at = Instant(self._now + _REST_US)
            # Scan the conflict index twice per `settle_after_ms` (the time for which all replicas
            # must agree), so that a conflict is resolved soon after that time has passed.
            pace_us = max(_WALK_PACE_US, 500 * self._limits.settle_after_ms)
            self._walks_at = Instant(self._now + pace_us)
        self._tokens -= 1
        self._scan = self._new_id()
        self._out.scans.append(Scan(self._scan, Family.CONFLICTS, self._cursor, None, _SLICE))

    def _end_walk(self, *, is_whole: bool) -> None:
        self._cursor = b""
        log = self._replica.conflicts
        if is_whole and log.changes == self._changes:
            # Correct the count of unresolved conflicts. The count can be wrong after a damaged
            # record has been replaced.
            log.open, log.open_members = self._counted, self._counted_members
        for key in [key for key, agreed in self._agreed.items() if agreed.walk < self._walk]:
            del self._agreed[key]

    def _is_due(self, key: StorageKey) -> bool:
        """Return whether this node is responsible for resolving this key's conflict, and should
        examine the conflict now.
        """
        keyspace, owners = self._place(key)
        if keyspace is None or rule_for(keyspace, key) is Resolve.SIBLINGS:
            return False
        if not self._is_settler(owners) or not all(map(self._is_healthy, owners)):
            return False
        agreed = self._agreed.get(key)
        if agreed is None:
            return True
        self._agreed[key] = agreed._replace(walk=self._walk)
        return self._has_lasted(agreed)

    def _is_settler(self, owners: tuple[NodeNumber, ...]) -> bool:
        """Return whether this node is first among the key's owners, and so resolves the key's
        conflicts.

        No other owner needs to take over, because a conflict is resolved only while all owners are
        up.
        """
        return owners[0] == self._replica.number

    def _has_lasted(self, agreed: _Agreed) -> bool:
        return self._now >= agreed.since + 1_000 * self._limits.settle_after_ms

    def _place(self, key: StorageKey) -> tuple[Keyspace | None, tuple[NodeNumber, ...]]:
        """Return a key's keyspace and owners.

        Returns (None, ()) if the keyspace is dropped, its n, r or w is changing, or the key's
        partition is moving.
        """
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key))
        if keyspace is None or keyspace.other is not None:
            return None, ()
        partition = partition_of_key(key, topology.partition_bits)
        if topology.transfer(partition) is not None:
            return None, ()
        return keyspace, topology.current_replicas(partition, keyspace.n)

    def _earliest(self) -> Instant:
        log, soon = self._replica.conflicts, Instant(self._now + max(_GAP_US, self._lacks_us()))
        self._is_resting = not (log.open or self._cursor or self._queue)
        instants = [Instant(self._now + _REST_US)]
        if self._jobs:
            instants.append(next(iter(self._jobs.values())).gives_up_at)
        if log.entries:
            instants.append(self._purges_at)
        if self._queue or (self._cursor and not self._scan):
            instants.append(soon)
        elif not self._scan:
            instants.append(max(soon, self._walks_at if log.open else self._recounts_at))
        return min(instants)

    def _lacks_us(self) -> int:
        """Return the microseconds until the rate limit allows the next conflict resolution or index
        scan.
        """
        return int(max(0.0, 1 - self._tokens) * 1e6 / self._limits.settle_keys_per_s)

    # ---- purging old entries from the conflict log ---------------------------------------

    def _scan_old_entries(self) -> None:
        if self._replica.conflicts.entries and self._now >= self._purges_at:
            self._purges_at = Instant(self._now + _REST_US)
            may_go_ms = self._limits.conflict_log_ms
            if self._replica.conflicts.is_nearly_full:
                may_go_ms = min(may_go_ms, LOGGED_MS_LEAST)
            end = end_before(self._wall_ms - may_go_ms)
            self._removed = self._replica.conflicts.removed
            self._purge_scan = scan_id = self._new_id()
            self._out.scans.append(Scan(scan_id, Family.CONFLICT_LOG, b"", end, _PURGE_SLICE))

    def _purge(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        if self._replica.conflicts.removed != self._removed:
            # Entries were removed from the conflict log after this scan was requested, so the
            # scan's result may be outdated. Scan again.
            self._purges_at = Instant(self._now + _GAP_US)
            return
        end = end_before(self._wall_ms - self._limits.conflict_log_ms)
        count = self._replica.conflicts.purge(self._replica.batch, pairs, end=end)
        if count == len(pairs) and not is_end(pairs, _PURGE_SLICE):
            self._purges_at = Instant(self._now + _GAP_US)

    # ---- settling one conflict -----------------------------------------------------------

    def _begin(self, key: StorageKey) -> None:
        keyspace, owners = self._place(key)
        if keyspace is None or not all(map(self._is_healthy, owners)):
            return
        self._tokens -= 1
        job = Settlement(
            self._new_id(),
            key,
            owners,
            here=self._replica.number,
            epoch=self._replica.topology.epoch,
            gives_up_at=Instant(self._now + _TIMEOUT_US),
        )
        self._jobs[job.number] = job
        job.start(self._out)

    def _on_agreed(self, job: Settlement, keyspace: Keyspace) -> None:
        """Handle a conflict for which all owners hold the same record.

        Start logging and removing the losing siblings if the record has been unchanged for
        `settle_after_ms`.
        """
        verdict = settle(
            decode(job.key, job.record),
            owners=job.owners,
            now_ms=self._wall_ms,
            resolve=rule_for(keyspace, job.key),
        )
        agreed = self._agreed.get(job.key)
        if verdict is None:
            self._agreed.pop(job.key, None)
            job.drop()
        elif agreed is None or agreed.digest != job.digest:
            if agreed is not None or len(self._agreed) < SETTLING_KEYS_MAX:
                self._agreed[job.key] = _Agreed(job.digest, self._now, self._walk, 0)
            job.drop()
        elif not self._has_lasted(agreed):
            job.drop()
        else:
            time_ms = self._time_of(agreed)
            self._agreed[job.key] = agreed._replace(time_ms=time_ms)
            job.log(verdict, time_ms, self._out)

    def _time_of(self, agreed: _Agreed) -> int:
        """Return the time under which the losing siblings are stored in the conflict log.

        A retry reuses the time of a recent first attempt, so that it does not log a version twice.
        """
        is_recent = self._wall_ms - agreed.time_ms < self._limits.conflict_log_ms // 4
        return agreed.time_ms if is_recent else self._wall_ms

    def _after(self, job: Settlement) -> None:
        self._wakes_at = self._now
        if job.stage is SettlementStage.OVER:
            del self._jobs[job.number]
