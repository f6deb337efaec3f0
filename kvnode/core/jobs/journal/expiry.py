"""Journals the values that expire, since an expiry changes no record.

The journal keeps a *timer* for each time at which a record's visible state will change. The
tombstone queue cannot serve for this, because it has neither the expiry of a single sibling nor
that of a counter or typed key.
"""

from __future__ import annotations

from contextlib import suppress

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey
from kvnode.core.replica.journal_format import key_of_timer, timer_key
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import (
    Sleep,
    Steps,
    Until,
    for_each_record,
)

TIMER_BATCH = 256
"""The number of timers that one turn handles. More expiries take further turns."""
_INTERVAL_US = 1_000_000


class ExpiryScan(Service):
    """Once a second, replaces the timers that have become due with journal entries."""

    job = JobName.FEED

    def __init__(self, runner: Runner, replica: Replica) -> None:
        super().__init__(runner)
        self._replica = replica

    def run(self) -> Steps[None]:
        """Advance the journal's time, and handle the timers up to it."""
        journal = self._replica.journal
        while True:
            yield Until(lambda: journal.keyspaces)
            next_at = self.now + _INTERVAL_US
            if self.tick.is_time_sure:
                journal.advance_time(self.tick.wall_ms)
                yield Sleep()  # The timers that this turn has set are stored at its end.
                for name in [*journal.keyspaces]:
                    yield from self._handle_timers(name)
                journal.scanned_until = journal.expired_until
            yield Sleep(next_at)

    def _handle_timers(self, keyspace: bytes) -> Steps[None]:
        journal = self._replica.journal
        start: bytes | None = timer_key(keyspace, journal.scanned_until + 1)
        end = timer_key(keyspace, journal.expired_until + 1)
        while start is not None:
            page = self.store.scan(Family.META, start, end, TIMER_BATCH)
            keys = {name: key_of_timer(name) for name, _ in page.pairs}
            yield from for_each_record(keys, self._fire)
            start = page.next

    def _fire(self, timer: bytes, key: StorageKey) -> None:
        replica = self._replica
        replica.batch.delete(Family.META, timer)
        # The repair of an unreadable record is journaled like any other change.
        with suppress(UnreadableRecord):
            if data := replica.held(key):
                replica.journal.add_if_expired(key, data)
