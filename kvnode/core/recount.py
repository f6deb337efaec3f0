"""Keeps the counts of live bytes right where no write reports the change.

The job reads a keyspace's records once after the node has started or the keyspace has got a size
limit, and it subtracts the values that expire. See kvnode.core.replica.live_bytes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvnode.core.batch import Family, is_end
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Registry, Service, Tick
from kvnode.core.keys import StorageKey, has_head, head_of
from kvnode.core.messages import Instant, Scan, Scanned
from kvnode.core.pacing import rests_until
from kvnode.core.replica.live_bytes import KeyspaceBytes, LiveBytes
from kvnode.core.versions.record import DamagedRecord, verify

RECOUNT_BATCH = 256
"""The number of records that one turn counts. More take further turns."""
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
        is_done = not event.is_cut and is_end(event.pairs, RECOUNT_BATCH)
        end = None if is_done else event.pairs[-1][0] + b"\x00"
        count.end_scan(_valid(event.pairs, head_of(count.keyspace.stored)), end)
        self._due_at = rests_until(began, tick.now) if tick.is_busy else tick.now
