"""Keeps the counts of live bytes right where no write reports the change.

`Recount` reads a keyspace's records once after the node has started or the keyspace has got a size
limit, and it subtracts the values that expire (kvnode.core.replica.live_bytes). `MemberCount` reads
the members of typed keys that have been deleted or have expired (kvnode.core.replica.dead_members).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from kvnode.core.batch import Family, is_end
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Registry, Service, Tick
from kvnode.core.keys import StorageKey, has_head, head_of
from kvnode.core.messages import Instant, Scan, Scanned
from kvnode.core.pacing import rests_until
from kvnode.core.replica.dead_members import DeadMembers, Tally
from kvnode.core.replica.live_bytes import KeyspaceBytes, LiveBytes
from kvnode.core.versions.record import DamagedRecord, verify

RECOUNT_BATCH = 256
"""The number of records that one turn counts. More take further turns."""
MEMBER_SCANS = 8
"""The number of typed keys whose members are read at once. Further keys wait."""
_INTERVAL_US = 250_000
_RETRY_US = 5_000_000


def _valid(pairs: Iterable[tuple[bytes, bytes]], head: bytes) -> Iterator[tuple[StorageKey, bytes]]:
    for key, data in pairs:
        if has_head(key, head):
            try:
                verify(StorageKey(key), data)
            except DamagedRecord:
                continue  # The record is counted when it is repaired.
            yield StorageKey(key), data


def _end_of(event: Scanned) -> bytes | None:
    """Return the storage key at which a scan continues, or None if it has reached its end."""
    assert event.pairs is not None
    is_done = not event.is_cut and is_end(event.pairs, RECOUNT_BATCH)
    return None if is_done else event.pairs[-1][0] + b"\x00"


class Recount(Service):
    """Counts stored records, one keyspace at a time, and subtracts expired values."""

    __slots__ = ("_due_at", "_live_bytes", "_reading")

    job = JobName.CLEANUP

    def __init__(self, registry: Registry, live_bytes: LiveBytes) -> None:
        super().__init__(registry)
        self._live_bytes = live_bytes
        self._due_at = Instant(0)
        self._reading: tuple[KeyspaceBytes, bytes, Instant] | None = None
        """The keyspace, the first key and the start time of the scan in flight."""

    def next_wake(self) -> Instant | None:
        """Return when the next step is due."""
        return self._due_at if self._live_bytes.keyspaces and not self._reading else None

    def on_time(self, tick: Tick) -> None:
        """Subtract the expired values, and request the next records that are not counted."""
        if self._reading or tick.now < self._due_at:
            return
        for name, count in self._live_bytes.keyspaces.items():
            self._due_at = Instant(tick.now + _INTERVAL_US)
            count.expire(tick.wall_ms)
            if not (count.is_counted or self._reading):
                start = count.begin_scan()
                self._reading = (count, start, tick.now)
                scan = Scan(self._new_id(), Family.RECORDS, start, None, RECOUNT_BATCH)
                tick.out.scans.append(scan._replace(keyspace=name))
        if self._live_bytes.keyspaces or self._live_bytes.saved:
            self._live_bytes.is_changed = True

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Count some records."""
        assert self._reading is not None
        (count, start, began), self._reading = self._reading, None
        if event.pairs is None:
            count.end_scan((), start)
            self._due_at = Instant(tick.now + _RETRY_US)
            return
        count.end_scan(_valid(event.pairs, head_of(count.keyspace.stored)), _end_of(event))
        self._due_at = rests_until(began, tick.now) if tick.is_busy else tick.now


class MemberCount(Service):
    """Counts dead members. It is not throttled, because writes and evictions wait for it."""

    __slots__ = ("_live_bytes", "_reading")

    job = JobName.EVICTION
    needs_disk_space = False

    def __init__(self, registry: Registry, live_bytes: LiveBytes) -> None:
        super().__init__(registry)
        self._live_bytes = live_bytes
        self._reading: dict[int, tuple[DeadMembers, Tally]] = {}

    def on_time(self, tick: Tick) -> None:
        """Request the next members of the keys that have waited longest."""
        for count in self._live_bytes.keyspaces.values():
            dead = count.dead_members
            for tally in islice(dead.uncounted.values(), MEMBER_SCANS):
                if tally.changed is None:
                    self._reading[scan_id := self._new_id()] = dead, tally
                    start, end = dead.begin_scan(tally)
                    tick.out.scans.append(Scan(scan_id, Family.RECORDS, start, end, RECOUNT_BATCH))

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Count some members. Those that cannot be read count as live until they are swept."""
        dead, tally = self._reading.pop(event.id)
        end = None if event.pairs is None else _end_of(event)
        dead.end_scan(tally, _valid(event.pairs or (), b""), end)
