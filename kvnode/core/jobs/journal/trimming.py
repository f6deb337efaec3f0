"""Removes the journal entries that are older than their retention, or exceed the journal's share.

Consumers have no influence on this. A keyspace's `trimmed` position changes in the batch that
deletes its blocks, so a consumer that has missed an entry always finds out.
"""

from __future__ import annotations

from kvnode.core.base.batch import Family
from kvnode.core.base.log_shares import JOURNAL_SLACK_BYTES
from kvnode.core.replica.journal import KeyspaceJournal
from kvnode.core.replica.journal_format import block_time, blocks_after, last_position
from kvnode.core.replica.replica import Replica
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import (
    Sleep,
    Steps,
    Tick,
    Until,
)
from kvnode.core.versions.hlc import LOGICAL_BITS

TRIM_BLOCKS = 256
"""The most blocks that one turn removes. More take further turns."""
_INTERVAL_MS = 1_000


class JournalTrimmer(Service):
    """Deletes the journal's oldest blocks, once a second and whenever it has outgrown its share."""

    job = JobName.FEED

    def __init__(self, runner: Runner, replica: Replica) -> None:
        super().__init__(runner)
        self._replica = replica

    def is_needed(self) -> bool:
        """Return whether the journal has grown too much to wait for the next check."""
        journal = self._replica.journal
        return journal.size > journal.share.bytes_max + JOURNAL_SLACK_BYTES

    def run(self) -> Steps[None]:
        """Trim each keyspace by age, and then the oldest ones until the journal fits its limit."""
        journal = self._replica.journal
        while True:
            yield Until(lambda: journal.keyspaces)
            next_at = self.now + 1_000 * _INTERVAL_MS
            # Each loop tests its condition in the turn that has trimmed. Under steady writes, every
            # later turn would find another block to remove, and the loop would never end.
            for keyspace in journal.stored:
                while keyspace.size and _is_outdated(keyspace, self.tick):
                    yield Sleep()
                    if not self._trim(keyspace):
                        break
            while journal.size > journal.share.bytes_max:
                filled = (each for each in journal.stored if each.size)
                oldest = min(filled, key=lambda each: each.oldest_ms)
                yield Sleep()
                if not self._trim(oldest):
                    break
            if self.is_needed():  # No block was found, so trying again at once would not help.
                yield Sleep(next_at)
            yield Until(self.is_needed, next_at)

    def _trim(self, keyspace: KeyspaceJournal) -> bool:
        """Delete those of a keyspace's oldest blocks that must go. Return whether it has blocks."""
        journal = self._replica.journal
        if journal.find(keyspace.name) is not keyspace:
            return False
        others = [each for each in journal.stored if each.size and each is not keyspace]
        allowed = journal.share.bytes_max - sum(each.size for each in others)
        others_ms = min((each.oldest_ms for each in others), default=None)
        blocks = blocks_after(keyspace.name, keyspace.trimmed)
        page = self.store.scan(Family.META, *blocks, TRIM_BLOCKS)
        for name, block in page.pairs:
            keyspace.oldest_ms = block_time(block) >> LOGICAL_BITS
            # Without the tolerance, two busy keyspaces would take turns after every block.
            is_oldest = others_ms is None or keyspace.oldest_ms <= others_ms + _INTERVAL_MS
            if not (_is_outdated(keyspace, self.tick) or (keyspace.size > allowed and is_oldest)):
                break
            self._replica.batch.delete(Family.META, name, len(block))
            keyspace.trimmed = last_position(name)
            keyspace.size -= journal.share.cost(name, len(block))
            journal.mark_changed(keyspace)
        return bool(page.pairs)


def _is_outdated(keyspace: KeyspaceJournal, tick: Tick) -> bool:
    knows_age = tick.is_time_sure or tick.is_time_steady
    return knows_age and keyspace.oldest_ms + keyspace.retention_ms < tick.wall_ms
