"""Gives expiry timers to the records that a keyspace had before its feed was turned on.

The job reads the keyspace once. A record that changes meanwhile sets its own timers.
"""

from __future__ import annotations

from contextlib import suppress

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey, has_head, head_of
from kvnode.core.replica.journal import Journal, KeyspaceJournal
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import (
    Sleep,
    Steps,
    Until,
)
from kvnode.core.versions.record import DamagedRecord, verify

BACKFILL_BATCH = 128
"""The number of records that one turn examines. More take further turns."""
_BUSY_PAUSE_US = 10_000


class TimerBackfill(Service):
    """Reads the records of each keyspace whose timers are incomplete."""

    job = JobName.FEED

    def __init__(self, runner: Runner, journal: Journal) -> None:
        super().__init__(runner)
        self._journal = journal

    def run(self) -> Steps[None]:
        """Set the timers of some records in each turn, and journal those that have expired."""
        while True:
            yield Until(self._next_keyspace)
            keyspace = self._next_keyspace()
            assert keyspace is not None
            page = self.store.scan(
                Family.RECORDS, keyspace.backfill_from, None, BACKFILL_BATCH, keyspace=keyspace.name
            )
            head = head_of(keyspace.name.decode())
            for key, data in page.pairs:
                if has_head(key, head):
                    with suppress(DamagedRecord):  # The record's repair will set its timers.
                        verify(StorageKey(key), data)
                        self._journal.on_copied(StorageKey(key), data)
            keyspace.backfill_from = page.next or b""
            self._journal.mark_changed(keyspace)
            yield Sleep(self.now + _BUSY_PAUSE_US * self.tick.is_busy)

    def _next_keyspace(self) -> KeyspaceJournal | None:
        return next((each for each in self._journal.keyspaces.values() if each.backfill_from), None)
