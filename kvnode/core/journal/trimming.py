"""Removes the journal entries that are older than their retention, or exceed the journal's share.

Consumers have no influence on this. A keyspace's `trimmed` position changes in the batch that
deletes its blocks, so a consumer that has missed an entry always finds out.
"""

from __future__ import annotations

from kvnode.core.batch import Family
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Registry, Service, Tick
from kvnode.core.log_shares import JOURNAL_SLACK_BYTES
from kvnode.core.messages import Instant, Scan, Scanned
from kvnode.core.replica.journal import KeyspaceJournal
from kvnode.core.replica.journal_format import block_time, blocks_after, last_position
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.hlc import LOGICAL_BITS

TRIM_BLOCKS = 256
"""The most blocks that one turn removes. More take further turns."""
_INTERVAL_MS = 1_000


class JournalTrimmer(Service):
    """Deletes the journal's oldest blocks, once a second and whenever it has outgrown its share."""

    __slots__ = ("_due_at", "_reading", "_replica")

    job = JobName.FEED

    def __init__(self, registry: Registry, replica: Replica) -> None:
        super().__init__(registry)
        self._replica = replica
        self._due_at = Instant(0)
        self._reading: dict[int, KeyspaceJournal] = {}
        """The keyspaces whose oldest blocks are being read, by the ids of their scans."""

    @property
    def is_needed(self) -> bool:
        """Whether the journal has grown too much to wait for the next check."""
        journal = self._replica.journal
        return not self._reading and journal.size > journal.share.bytes_max + JOURNAL_SLACK_BYTES

    def next_wake(self) -> Instant | None:
        """Return when the next check is due."""
        return self._due_at if self._replica.journal.keyspaces and not self._reading else None

    def on_time(self, tick: Tick) -> None:
        """Read the oldest blocks of the keyspaces that may have some to remove."""
        journal = self._replica.journal
        if (
            not journal.keyspaces
            or self._reading
            or (tick.now < self._due_at and not self.is_needed)
        ):
            return
        self._due_at = Instant(tick.now + 1_000 * _INTERVAL_MS)
        for keyspace in journal.stored:
            if keyspace.size and _is_outdated(keyspace, tick):
                self._read(keyspace, tick)
        if journal.size > journal.share.bytes_max and not self._reading:
            self._read_oldest(tick)

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Delete those of a keyspace's oldest blocks that must go."""
        journal, keyspace = self._replica.journal, self._reading.pop(event.id)
        is_current = journal.find(keyspace.name) is keyspace
        if not event.pairs or not is_current or not tick.has_disk_space:
            return
        others = [each for each in journal.stored if each.size and each is not keyspace]
        allowed = journal.share.bytes_max - sum(each.size for each in others)
        others_ms = min((each.oldest_ms for each in others), default=None)
        for name, block in event.pairs:
            keyspace.oldest_ms = block_time(block) >> LOGICAL_BITS
            # Without the tolerance, two busy keyspaces would take turns after every block.
            is_oldest = others_ms is None or keyspace.oldest_ms <= others_ms + _INTERVAL_MS
            if not (_is_outdated(keyspace, tick) or (keyspace.size > allowed and is_oldest)):
                break
            self._replica.batch.delete(Family.META, name)
            keyspace.trimmed = last_position(name)
            keyspace.size -= journal.share.cost(name, len(block))
            journal.mark_changed(keyspace)
        else:
            if keyspace.size:
                self._read(keyspace, tick)
        if keyspace.size > allowed and not self._reading:
            self._read_oldest(tick)

    def _read_oldest(self, tick: Tick) -> None:
        filled = (each for each in self._replica.journal.stored if each.size)
        self._read(min(filled, key=lambda each: each.oldest_ms), tick)

    def _read(self, keyspace: KeyspaceJournal, tick: Tick) -> None:
        self._reading[scan_id := self._new_id()] = keyspace
        start, end = blocks_after(keyspace.name, keyspace.trimmed)
        tick.out.scans.append(Scan(scan_id, Family.META, start, end, TRIM_BLOCKS))


def _is_outdated(keyspace: KeyspaceJournal, tick: Tick) -> bool:
    knows_age = tick.is_time_sure or tick.is_time_steady
    return knows_age and keyspace.oldest_ms + keyspace.retention_ms < tick.wall_ms
