"""Gives expiry timers to the records that a keyspace had before its feed was turned on.

The job reads the keyspace once. A record may change while it is being read, but the change sets its
own timers, and a surplus timer does no harm.
"""

from __future__ import annotations

from contextlib import suppress

from kvnode.core.batch import Family, is_end
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Registry, Service, Tick
from kvnode.core.keys import StorageKey, has_head, head_of
from kvnode.core.messages import Instant, Scan, Scanned
from kvnode.core.replica.journal import Journal, KeyspaceJournal
from kvnode.core.versions.record import DamagedRecord, verify

BACKFILL_BATCH = 128
"""The number of records that one turn examines. More take further turns."""
_BUSY_PAUSE_US = 10_000


class TimerBackfill(Service):
    """Reads the records of each keyspace whose timers are incomplete."""

    __slots__ = ("_due_at", "_journal", "_reading")

    job = JobName.FEED

    def __init__(self, registry: Registry, journal: Journal) -> None:
        super().__init__(registry)
        self._journal = journal
        self._due_at = Instant(0)
        self._reading: tuple[KeyspaceJournal, bytes] | None = None
        """The keyspace and the first key of the scan in flight."""

    def next_wake(self) -> Instant | None:
        """Return when the next records are to be read."""
        return self._due_at if self._journal.keyspaces and self._next_keyspace() else None

    def on_time(self, tick: Tick) -> None:
        """Request the next records."""
        if self._journal.keyspaces and tick.now >= self._due_at and (due := self._next_keyspace()):
            start = due.backfill_from
            self._reading = (due, start)
            scan = Scan(self._new_id(), Family.RECORDS, start, None, BACKFILL_BATCH)
            tick.out.scans.append(scan._replace(keyspace=due.name))

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Set the timers of some records, and journal those that have expired meanwhile."""
        assert self._reading is not None
        (keyspace, start), self._reading = self._reading, None
        if tick.is_busy or event.pairs is None:
            self._due_at = Instant(tick.now + _BUSY_PAUSE_US)
        if event.pairs is None or not tick.has_disk_space or keyspace.backfill_from != start:
            return
        head = head_of(keyspace.name.decode())
        for key, data in event.pairs:
            if has_head(key, head):
                with suppress(DamagedRecord):  # The record's repair will set its timers.
                    verify(StorageKey(key), data)
                    self._journal.on_copied(StorageKey(key), data)
        is_done = not event.is_cut and is_end(event.pairs, BACKFILL_BATCH)
        keyspace.backfill_from = b"" if is_done else event.pairs[-1][0] + b"\x00"
        self._journal.mark_changed(keyspace)

    def _next_keyspace(self) -> KeyspaceJournal | None:
        if self._reading is not None:
            return None
        return next((each for each in self._journal.keyspaces.values() if each.backfill_from), None)
