"""Journals the values that expire, since an expiry changes no record.

The journal keeps a *timer* for each time at which a record's visible state will change. The
tombstone queue cannot serve for this, because it has neither the expiry of a single sibling nor
that of a counter or typed key.
"""

from __future__ import annotations

from contextlib import suppress

from kvnode.core.batch import Family, is_end
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Message, Needs, Registry, Service, Tick
from kvnode.core.messages import Instant, Scan, Scanned
from kvnode.core.replica.journal_format import key_of_timer, timer_key
from kvnode.core.replica.replica import Replica, UnreadableRecord

TIMER_BATCH = 256
"""The number of timers that one turn handles. More expiries take further turns."""
_INTERVAL_US = 1_000_000


class ExpiryScan(Service):
    """Once a second, replaces the timers that have become due with journal entries."""

    __slots__ = ("_due_at", "_replica", "_unread")

    job = JobName.FEED

    def __init__(self, registry: Registry, replica: Replica) -> None:
        super().__init__(registry)
        self._replica = replica
        self._due_at = Instant(0)
        self._unread: list[bytes] = []
        """The keyspaces that the running scan has not finished. It is reading the last one."""

    def next_wake(self) -> Instant | None:
        """Return when the next scan begins."""
        return self._due_at if self._replica.journal.keyspaces and not self._unread else None

    def on_time(self, tick: Tick) -> None:
        """Begin a scan if one is due."""
        journal = self._replica.journal
        if not journal.keyspaces or self._unread or tick.now < self._due_at:
            return
        self._due_at = Instant(tick.now + _INTERVAL_US)
        if tick.is_time_sure:
            journal.advance_time(tick.wall_ms)
            self._unread = [*journal.keyspaces]
            self._read(tick)

    def needs(self, message: Message) -> Needs:
        """Return the records whose timers are due."""
        pairs = message.pairs if isinstance(message, Scanned) else None
        return Needs([key_of_timer(name) for name, _ in pairs or ()])

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Journal the records of some due timers, and read the next timers."""
        replica, journal = self._replica, self._replica.journal
        if event.pairs is None or not tick.has_disk_space:
            self._unread = []  # The next scan covers this one's time too.
            return
        for name, _ in event.pairs:
            replica.batch.delete(Family.META, name)
            # The repair of an unreadable record is journaled like any other change.
            with suppress(UnreadableRecord):
                if data := replica.held(key := key_of_timer(name)):
                    journal.add_if_expired(key, data)
        if event.is_cut or not is_end(event.pairs, TIMER_BATCH):
            self._read(tick, event.pairs[-1][0] + b"\x00")
            return
        self._unread.pop()
        if self._unread:
            self._read(tick)
        else:
            journal.scanned_until = journal.expired_until

    def _read(self, tick: Tick, start: bytes = b"") -> None:
        journal, keyspace = self._replica.journal, self._unread[-1]
        start = start or timer_key(keyspace, journal.scanned_until + 1)
        end = timer_key(keyspace, journal.expired_until + 1)
        tick.out.scans.append(Scan(self._new_id(), Family.META, start, end, TIMER_BATCH))
