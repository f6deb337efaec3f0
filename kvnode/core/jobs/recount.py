"""Keeps the counts of live bytes right where no write reports the change.

`Recount` reads a keyspace's records once after the node has started or the keyspace has got a size
limit, and it subtracts the values that expire (kvnode.core.replica.live_bytes). `MemberCount` reads
the members of typed keys that have been deleted or have expired (kvnode.core.replica.dead_members).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import TURN_PAIRS
from kvnode.core.keys import StorageKey, has_head, head_of
from kvnode.core.replica.dead_members import DeadMembers, Tally
from kvnode.core.replica.live_bytes import LiveBytes
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import (
    Sleep,
    Steps,
    Until,
)
from kvnode.core.versions.record import DamagedRecord, verify

RECOUNT_BATCH = 256
"""The number of records that one turn counts. More take further turns."""
_INTERVAL_US = 250_000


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

    job = JobName.CLEANUP

    def __init__(self, runner: Runner, live_bytes: LiveBytes) -> None:
        super().__init__(runner)
        self._live_bytes = live_bytes

    def run(self) -> Steps[None]:
        """Subtract the expired values, and count the records that are not counted yet."""
        live_bytes = self._live_bytes
        while True:
            yield Until(lambda: live_bytes.keyspaces or live_bytes.saved)
            live_bytes.is_changed = True
            for count in live_bytes.keyspaces.values():
                count.expire(self.tick.wall_ms)
            uncounted = (each for each in live_bytes.keyspaces.values() if not each.is_counted)
            if (first := next(uncounted, None)) is None:
                yield Sleep(self.now + _INTERVAL_US)
                continue
            name = first.keyspace.stored
            page = self.store.scan(
                Family.RECORDS, first.cursor, None, RECOUNT_BATCH, keyspace=name.encode()
            )
            first.add_page(_valid(page.pairs, head_of(name)), page.next)
            yield from self.rest(self.now)


class MemberCount(Service):
    """Counts dead members. It is not throttled, because writes and evictions wait for it."""

    job = JobName.EVICTION
    needs_disk_space = False

    def __init__(self, runner: Runner, live_bytes: LiveBytes) -> None:
        super().__init__(runner)
        self._live_bytes = live_bytes

    def run(self) -> Steps[None]:
        """Read the next members of the keys that have waited longest, as each turn allows."""
        while True:
            yield Until(lambda: next(self._uncounted(), None))
            for dead, tally in [*islice(self._uncounted(), TURN_PAIRS)]:
                if self.store.is_turn_full:
                    break
                page = self.store.scan(Family.RECORDS, *tally.unread, RECOUNT_BATCH)
                dead.add_page(tally, _valid(page.pairs, b""), page.next)
            yield Sleep()

    def _uncounted(self) -> Iterator[tuple[DeadMembers, Tally]]:
        for count in self._live_bytes.keyspaces.values():
            for tally in count.dead_members.uncounted.values():
                yield count.dead_members, tally
