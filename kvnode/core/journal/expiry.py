"""Journals the values that expire, since an expiry changes no record.

Once a second, the scan reads the part of the tombstone queue (kvnode.core.replica.tombstones) that
has become due since the last scan. It visits only the partitions in which something may be due.
"""

from __future__ import annotations

from contextlib import suppress

from kvnode.core.batch import Family, is_end
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Message, Needs, Registry, Service, Tick
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import Instant, Scan, Scanned
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.replica.tombstones import CLEANUP, due_at, key_at, queued

QUEUE_BATCH = 32
"""The number of queue entries that are read at a time. More expiries take further reads."""
_READS_AT_ONCE = 16
_INTERVAL_US = 1_000_000


class ExpiryScan(Service):
    """Adds a journal entry for each value whose expiry time has passed."""

    __slots__ = ("_due_at", "_has_found", "_reads", "_replica", "_unread")

    job = JobName.FEED

    def __init__(self, registry: Registry, replica: Replica) -> None:
        super().__init__(registry)
        self._replica = replica
        self._due_at = Instant(0)
        self._unread: dict[Partition, bytes] = {}
        """The partitions that the running scan has yet to read, each with its next queue key."""
        self._reads: dict[int, Partition] = {}
        self._has_found = False
        """Whether the running scan has found due records."""

    def next_wake(self) -> Instant | None:
        """Return when the next scan begins."""
        return self._due_at if self._replica.journal.keyspaces and not self._reads else None

    def on_time(self, tick: Tick) -> None:
        """Begin a scan if one is due, and request the next parts of the queue."""
        if not self._replica.journal.keyspaces:
            return
        if not self._unread and not self._reads and tick.now >= self._due_at:
            self._due_at = Instant(tick.now + _INTERVAL_US)
            if tick.is_time_sure:
                self._begin(tick.wall_ms)
        while self._unread and len(self._reads) < _READS_AT_ONCE:
            partition, start = self._unread.popitem()
            self._reads[scan_id := self._new_id()] = partition
            end = queued(self._replica.tombstones.start(partition), CLEANUP, b"")
            tick.out.scans.append(Scan(scan_id, Family.TOMBSTONES, start, end, QUEUE_BATCH))

    def needs(self, message: Message) -> Needs:
        """Return the records that may have expired."""
        return Needs(self._due_keys(message)) if isinstance(message, Scanned) else Needs()

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Journal the expired values in a part of the queue."""
        if (partition := self._reads.pop(event.id, None)) is None:
            return
        replica, journal, keys = self._replica, self._replica.journal, self._due_keys(event)
        if (
            event.pairs is None
            or not tick.has_disk_space
            or not all(map(replica.has_fetched, keys))
        ):
            self._abandon()
            return
        for key in keys:
            self._has_found = True
            # The repair of an unreadable record is journaled like any other change.
            with suppress(UnreadableRecord):
                if data := replica.held(key):
                    journal.add_if_expired(key, data)
        times = (due_at(name) for name, _ in event.pairs)
        if later := next((due for due in times if due > journal.expired_until), None):
            journal.scan_at(partition, later)
        elif event.is_cut or not is_end(event.pairs, QUEUE_BATCH):
            self._unread[partition] = event.pairs[-1][0] + b"\x00"
        self._complete_if_done()

    def _begin(self, wall_ms: int) -> None:
        replica, journal = self._replica, self._replica.journal
        if journal.expired_until >= replica.clock.latest_ms(wall_ms):
            # The cluster's clocks were set back. New values must not count as expired.
            journal.expired_until = wall_ms
            journal.scanned_until = min(journal.scanned_until, replica.clock.past_ms(wall_ms))
            journal.rescan()
        journal.expired_until = max(journal.expired_until, wall_ms)
        for partition, due in [*journal.next_expiries.items()]:
            if due <= journal.expired_until:
                del journal.next_expiries[partition]
                first = replica.tombstones.start(partition)
                self._unread[partition] = queued(first, journal.scanned_until + 1, b"")
        self._complete_if_done()

    def _complete_if_done(self) -> None:
        if self._unread or self._reads:
            return
        journal = self._replica.journal
        journal.scanned_until = journal.expired_until
        # An idle node writes nothing. Otherwise the progress is saved, to avoid repeated entries.
        if self._has_found:
            self._has_found = False
            for keyspace in journal.keyspaces.values():
                journal.mark_changed(keyspace)

    def _abandon(self) -> None:
        """End the running scan without progress, so that the next one covers its time too."""
        self._unread, self._reads = {}, {}
        self._replica.journal.rescan()

    def _due_keys(self, event: Scanned) -> list[StorageKey]:
        journal = self._replica.journal
        due = (name for name, _ in event.pairs or () if due_at(name) <= journal.expired_until)
        return [*filter(journal.covers, map(key_at, due))]
