"""Builds a node's summaries, keeps them current, and limits their memory.

Invariants:
- One slice is read at a time, and the summaries that are being built take turns.
- The summaries together need at most `summary_bytes`. The least recently used one goes first.
- A summary that may have missed a change is discarded.
"""

from __future__ import annotations

from collections import OrderedDict

from kvnode.core.base.batch import Family
from kvnode.core.base.pacing import page_rests_until
from kvnode.core.jobs.summaries.summary import Answer, PlaceOf, Question, Summary
from kvnode.core.keys import Partition, StorageKey, keyspace_of, members_of, sort_part_at
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.key_ranges import behind_all
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Sleep, Steps, Until
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.record import DamagedRecord

SUMMARIES_MAX = 8_192
"""The most summaries on one node. It limits the work of a turn that clears a partition."""
SUMMARY_SLICE = 512
"""The most records that one turn adds to a summary that is being built."""


class SummaryCache(Service):
    """The summaries of one node, by the prefix of their members' storage keys."""

    job = JobName.SUMMARIES
    needs_disk_space = False
    key_mark: bytes = MEMBER_MARK

    def __init__(self, runner: Runner, replica: Replica, most_bytes: int) -> None:
        super().__init__(runner)
        self._replica, self._most_bytes = replica, most_bytes
        self._summaries: OrderedDict[bytes, Summary] = OrderedDict()
        self._unbuilt: OrderedDict[bytes, Summary] = OrderedDict()
        """The summaries that wait for their next slice."""
        self.size = 0
        """The memory of all summaries in bytes."""
        replica.observers.append(self)

    def has(self, prefix: bytes, watermark: int) -> bool:
        """Return whether a summary has been built."""
        summary = self._summaries.get(prefix)
        return summary is not None and summary.cursor is None and summary.watermark == watermark

    def answer(
        self, prefix: bytes, watermark: int, place_of: PlaceOf, question: Question
    ) -> Answer | None:
        """Return this replica's answer, or None if it has none that counts towards a quorum.

        If the summary is missing, the next turn begins to build it. See `Summary` for the
        arguments.
        """
        replica = self._replica
        if not replica.proofs.is_proven(replica.trees.partition_of(StorageKey(prefix))):
            return None
        lost = replica.proofs.lost
        if lost.reports and lost.includes(*members_of(prefix), keyspace_of(StorageKey(prefix))):
            return None
        summary = self._summaries.get(prefix)
        if summary is not None and summary.watermark == watermark:
            # The margin keeps a key near the limit from gaining and losing its order repeatedly.
            has_room = summary.cursor is None and summary.ordered_size < 0.9 * self._most_bytes
            if summary.is_ordered or not (question.needs_order and has_room):
                self._summaries.move_to_end(prefix)
                return summary.answer(question)
        self._discard(prefix)
        summary = Summary(prefix, watermark, place_of, is_ordered=question.needs_order)
        self._summaries[prefix] = self._unbuilt[prefix] = summary
        self._account(summary, 0)
        self.runner.wake()
        return None

    # ---- building --------------------------------------------------------------------------

    def run(self) -> Steps[None]:
        """Add one slice in each turn to the summary that has waited longest."""
        while True:
            yield Until(lambda: self._unbuilt)
            self._add_slice(self._unbuilt.popitem(last=False)[1])
            began = self.now
            yield Sleep()
            if self.tick.is_busy:
                yield Sleep(page_rests_until(began, self.now))

    def _add_slice(self, summary: Summary) -> None:
        assert summary.cursor is not None
        size, end = summary.size, behind_all(summary.prefix)
        try:
            summary.add_page(self.store.scan(Family.RECORDS, summary.cursor, end, SUMMARY_SLICE))
        except DamagedRecord:
            self.size += summary.size - size
            self._discard(summary.prefix)  # A read or the scrub reports and repairs the record.
            return
        if summary.cursor is not None:
            self._unbuilt[summary.prefix] = summary
        self._account(summary, size)

    # ---- following the records -------------------------------------------------------------

    def on_commit(self, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        """Update the summary that covers a record, if there is one."""
        if not self._summaries or (summary := self._summaries.get(_prefix_of(key))) is None:
            return
        size = summary.size
        try:
            summary.change(key, old, new)
        except DamagedRecord:
            self._discard(summary.prefix)
        else:
            self._account(summary, size)

    def on_discarded(self, key: StorageKey) -> None:
        """Discard the summary that covers a record."""
        self._discard(_prefix_of(key))

    def on_cleared(self, partition: Partition) -> None:
        """Discard the summaries of a partition."""
        for prefix in list(self._summaries):
            if self._replica.trees.partition_of(StorageKey(prefix)) == partition:
                self._discard(prefix)

    # ---- memory ----------------------------------------------------------------------------

    def _account(self, summary: Summary, old_size: int) -> None:
        if summary.size > self._most_bytes:
            summary.drop_order()
        self.size += summary.size - old_size
        while self.size > self._most_bytes or len(self._summaries) > SUMMARIES_MAX:
            self._discard(next(iter(self._summaries)))

    def _discard(self, prefix: bytes) -> None:
        if (summary := self._summaries.pop(prefix, None)) is not None:
            self._unbuilt.pop(prefix, None)
            self.size -= summary.size


def _prefix_of(key: StorageKey) -> bytes:
    return key[: sort_part_at(key) + len(MEMBER_MARK) + 1]
