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

from collections.abc import Callable, Set
from typing import NamedTuple

from kvnode.core.base.batch import Family
from kvnode.core.base.pacing import RateLimit
from kvnode.core.constants import LOGGED_MS_LEAST, SETTLING_KEYS_MAX
from kvnode.core.jobs.conflicts.settlement import Settlement
from kvnode.core.keys import (
    Partition,
    StorageKey,
    is_member,
    is_storage_key,
    keyspace_of,
    partition_of_key,
)
from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.replica.conflict_log import end_before
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Sleep, Steps, Together, Until
from kvnode.core.versions.record import decode
from kvnode.core.versions.resolve import rule_for, settle

_SLICE = 64
"""The number of open conflicts that are read at once."""
_PURGE_SLICE = 128
"""The number of expired entries that are removed from the conflict log at once."""
_BUSY_SHARE = 4
_GAP_US = 20_000
_WALK_PACE_US = 250_000
"""The minimum time in microseconds between two passes over the index of unresolved conflicts, even
if `settle_after_ms` is very short.
"""
_REST_US = 60_000_000
"""Microseconds between checks for expired entries of the conflict log."""
_BURST_US = 100_000
"""After an idle period, this many microseconds' worth of the rate limit may be used at once."""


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

    job = JobName.SETTLING

    def __init__(
        self,
        runner: Runner,
        replica: Replica,
        limits: Limits,
        is_healthy: Callable[[NodeNumber], bool],
    ) -> None:
        super().__init__(runner)
        self._replica = replica
        self._limits = limits
        self._is_healthy = is_healthy
        self._settling: TaskGroup[tuple[StorageKey, int]] = self.new_group()
        """The attempts, by key and pass. A lost message does not delay the next pass's attempt."""
        self._agreed: dict[StorageKey, _Agreed] = {}
        self._rate = RateLimit(_BURST_US)
        self.walks = 0
        """The number of passes over the conflict index that this node has started."""
        self.settled = 0
        """The number of conflicts that this node has resolved permanently since it started."""

    @property
    def in_flight(self) -> int:
        """The number of conflicts that this node is currently trying to resolve."""
        return len(self._settling)

    def on_down(self, peer: NodeNumber) -> None:
        """Abort the resolution of every conflict whose key has a replica on the peer."""
        self._settling.cancel(lambda attempt: peer in self._place(attempt[0])[1])

    def on_topology(self, changed: Set[Partition]) -> None:
        """Discard the state of conflicts in partitions whose owners have changed."""
        bits = self._replica.topology.partition_bits

        def has_moved(key: StorageKey) -> bool:
            return partition_of_key(key, bits) in changed

        self._settling.cancel(lambda attempt: has_moved(attempt[0]))
        self._agreed = {key: agreed for key, agreed in self._agreed.items() if not has_moved(key)}

    def run(self) -> Steps[None]:
        """Settle the open conflicts, and purge old entries from the conflict log."""
        yield Together([self._watch_index(), self._purge_log()])

    # ---- scanning the conflict index -----------------------------------------------------

    def _watch_index(self) -> Steps[None]:
        log = self._replica.conflicts
        # Two passes for each `settle_after_ms` resolve a conflict soon after that time has passed.
        pace_us = max(_WALK_PACE_US, 500 * self._limits.settle_after_ms)
        while True:
            yield from self.await_sure_time()
            began = self.now
            yield from self._walk_index()
            yield Sleep(began + pace_us)
            yield Until(lambda: log.open, began + _REST_US)

    def _walk_index(self) -> Steps[None]:
        """Start an attempt for each conflict that is due, and count the open conflicts."""
        log = self._replica.conflicts
        start: bytes | None = b""
        self.walks += 1
        changes, count, members = log.changes, 0, 0
        while start is not None:
            yield from self._throttle()
            page = self.store.scan(Family.CONFLICTS, start, None, _SLICE)
            keys = [StorageKey(name) for name, _ in page.pairs if is_storage_key(name)]
            count, members = count + len(page.pairs), members + sum(map(is_member, keys))
            for key in [*filter(self._is_due, keys)]:
                yield Until(lambda: len(self._settling) < self._limits.settle_window)
                yield from self._throttle()
                self._settling.start((key, self.walks), self._settle(key))
            start = page.next
        if log.changes == changes:
            # The counts can be wrong after a damaged record has been replaced.
            log.open, log.open_members = count, members
        self._agreed = {key: one for key, one in self._agreed.items() if one.walk == self.walks}

    def _throttle(self) -> Steps[None]:
        """Wait until the rate limit and the clocks allow one more scan or attempt."""
        rate = self._limits.settle_keys_per_s / (_BUSY_SHARE if self.tick.is_busy else 1)
        if (at := self._rate.reserve(self.now, 1, rate)) > self.now:
            yield Sleep(max(at, self.now + _GAP_US))
        yield from self.await_sure_time()

    def _is_due(self, key: StorageKey) -> bool:
        """Return whether this node is responsible for resolving this key's conflict, and should
        examine the conflict now.
        """
        keyspace, owners = self._place(key)
        if keyspace is None or not self._is_settler(owners):
            return False
        agreed = self._agreed.get(key)
        if not all(map(self._is_healthy, owners)):
            if agreed is not None and agreed.time_ms:
                # The wait restarts, but the retry must not log the losers under another time.
                self._agreed[key] = agreed._replace(since=self.now, walk=self.walks)
            return False
        if agreed is None:
            return True
        self._agreed[key] = agreed._replace(walk=self.walks)
        return self._has_lasted(agreed)

    def _is_settler(self, owners: tuple[NodeNumber, ...]) -> bool:
        """Return whether this node is first among the key's owners, and so resolves the key's
        conflicts.

        No other owner needs to take over, because a conflict is resolved only while all owners are
        up.
        """
        return owners[0] == self._replica.number

    def _has_lasted(self, agreed: _Agreed) -> bool:
        return self.now >= agreed.since + 1_000 * self._limits.settle_after_ms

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

    # ---- settling one conflict -----------------------------------------------------------

    def _settle(self, key: StorageKey) -> Steps[None]:
        """Remove a key's losing siblings if all owners have agreed for `settle_after_ms`."""
        replica, (keyspace, owners) = self._replica, self._place(key)
        if keyspace is None or not self._is_due(key):  # The key may have waited since the scan.
            return
        epoch = replica.topology.epoch
        attempt = Settlement(self.runner, key, owners, here=replica.number, epoch=epoch)
        is_agreed = yield from attempt.compare(rule_for(keyspace, key))
        if not is_agreed or (keyspace := self._place(key)[0]) is None:
            return
        record, rule = decode(key, attempt.record), rule_for(keyspace, key)
        verdict = settle(record, owners=owners, now_ms=self.tick.wall_ms, resolve=rule)
        agreed = self._agreed.get(key)
        if verdict is None:
            self._agreed.pop(key, None)
        elif agreed is None or agreed.digest != attempt.digest:
            if agreed is not None or len(self._agreed) < SETTLING_KEYS_MAX:
                self._agreed[key] = _Agreed(attempt.digest, self.now, self.walks, 0)
        elif self._has_lasted(agreed):
            time_ms = self._time_of(agreed)
            self._agreed[key] = agreed._replace(time_ms=time_ms)
            if (yield from attempt.prune(verdict, time_ms, keyspace.w)):
                self.settled += 1
                self._agreed.pop(key, None)

    def _time_of(self, agreed: _Agreed) -> int:
        """Return the time under which the losing siblings are stored in the conflict log.

        A retry reuses the time of a recent first attempt, so that it does not log a version twice.
        """
        wall_ms = self.tick.wall_ms
        is_recent = wall_ms - agreed.time_ms < self._limits.conflict_log_ms // 4
        return agreed.time_ms if is_recent else wall_ms

    # ---- purging old entries from the conflict log ---------------------------------------

    def _purge_log(self) -> Steps[None]:
        log, keep_ms = self._replica.conflicts, self._limits.conflict_log_ms
        while True:
            yield Until(lambda: log.entries)
            yield from self.await_sure_time()
            wall_ms = self.tick.wall_ms
            least_ms = min(keep_ms, LOGGED_MS_LEAST) if log.is_nearly_full else keep_ms
            end = end_before(wall_ms - least_ms)
            page = self.store.scan(Family.CONFLICT_LOG, b"", end, _PURGE_SLICE)
            count = log.purge(self._replica.batch, page.pairs, end=end_before(wall_ms - keep_ms))
            has_more = count == len(page.pairs) and not page.is_last
            yield Sleep(self.now + (_GAP_US if has_more else _REST_US))
