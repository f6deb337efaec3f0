"""Triggers RocksDB compactions that reclaim the space of deleted and overwritten data.

The compactor is polled every few seconds, even while nothing is written.
kvnode.storage.compaction_policy decides when a compaction is worth its cost. Nothing here waits for
the disk or changes the stored data.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from kvnode.core.base.batch import Change, Family
from kvnode.storage import compaction_policy
from kvnode.storage.port import BEHIND_ALL, StorageStalled

MERGED_FROM = 4
"""The usual number of level-0 files that triggers a compaction."""
CALM_POLLS = 12
"""Polls to wait after the last range deletion before compacting: about a minute.

Rebalancing deletes many ranges in a row, and starting or ending a forced compaction stalls the node
for about 50 ms each. The wait is skipped if disk space is low.
"""
_IN_PROGRESS = (
    "mem-table-flush-pending", "num-running-flushes", "compaction-pending",
    "num-running-compactions",
)  # fmt: skip


class CompactableStore(Protocol):
    """The part of `RocksStore` that the compactor uses."""

    @property
    def families(self) -> Sequence[Family]:
        """All column families of the store."""

    def int_property(self, family: Family, name: str) -> int:
        """Return an integer RocksDB property of a column family."""

    def last_write(self) -> int:
        """Return the sequence number of the latest change."""

    def count(self) -> int:
        """Return the approximate number of records."""

    def size_bytes(self) -> int:
        """Return the approximate size of the store in bytes."""

    def set_options(self, family: Family, options: dict[str, str]) -> None:
        """Change the options of a column family."""

    def write_out(self, family: Family) -> None:
        """Start flushing one column family's memtables to files."""

    def write(self, changes: list[Change]) -> None:
        """Apply changes."""


class Compactor:
    """Starts and stops the forced compactions of one store."""

    __slots__ = ("_calm", "_collected", "_merges_each", "_path", "_written", "has_emptied")

    def __init__(self, path: Path) -> None:
        self._path = path
        self._written = 0
        """RocksDB's latest write sequence number at the time of the last poll."""
        self._merges_each = False
        """Whether every new level-0 file of records is compacted immediately."""
        self._collected: set[Family] = set()
        """The column families in which blob garbage collection is enabled."""
        self.has_emptied = False
        """Whether a range of records, of unknown size, was deleted since the last poll."""
        self._calm: int | None = None
        """The number of polls since the last range deletion; None if no deleted range awaits
        compaction.
        """

    def poll(self, store: CompactableStore) -> None:
        """Start and stop compactions as needed.

        Raises:
            StorageError: A RocksDB call failed.
        """
        free = compaction_policy.free_bytes(self._path)
        self._write_out_changes(store, free)
        for family in store.families:
            self._collect(store, family, free)

    def _write_out_changes(self, store: CompactableStore, free: int) -> None:
        """Flush and compact the memtables if their deletes and overwrites would free much space."""
        written = store.last_write()
        # Under write load memtables are flushed anyway, so count only deletes, not overwrites.
        what = "entries" if written == self._written else "deletes"
        changed = store.int_property(Family.RECORDS, f"num-{what}-active-mem-table")
        size = store.size_bytes()
        is_due = self._is_emptied_due(is_needed=free < size) or compaction_policy.are_changes_due(
            changed, records=store.count(), size=size, free=free
        )
        # The column families of the records and, if it exists, of the chunks of large records.
        families = [Family.RECORDS, *store.families[len(Family) :]]
        is_in_progress = any(
            store.int_property(each, name) for each in families for name in _IN_PROGRESS
        )
        merges_each = is_due or (self._merges_each and is_in_progress)
        if merges_each != self._merges_each:
            most = 1 if merges_each else MERGED_FROM
            for each in families:
                store.set_options(each, {"level0_file_num_compaction_trigger": str(most)})
        self._written, self._merges_each = written, merges_each
        if is_due:
            # The write-ahead log is kept until every column family has been flushed. Writes go on
            # meanwhile, so the records come last: the flushed node clocks then cover no others.
            # The chunks come before the records that refer to them.
            others = [each for each in store.families if each not in families]
            for each in (*others, *reversed(families)):
                store.write_out(each)

    def _is_emptied_due(self, *, is_needed: bool) -> bool:
        """Return whether the deleted ranges should be compacted now."""
        if self.has_emptied:
            self.has_emptied, self._calm = False, 0
        elif self._calm is not None:
            self._calm += 1
        if self._calm is None or not (is_needed or self._calm >= CALM_POLLS):
            return False
        self._calm = None
        return True

    def _collect(self, store: CompactableStore, family: Family, free: int) -> None:
        """Enable blob garbage collection while a column family has much garbage."""
        # Blob garbage collection is normally off, because it makes every compaction, however small,
        # rewrite the oldest blob files.
        size = store.int_property(family, "live-blob-file-size")
        superseded = store.int_property(family, "live-blob-file-garbage-size")
        is_on = family in self._collected
        if (
            compaction_policy.is_collecting_due(superseded, size=size, free=free, is_on=is_on)
            != is_on
        ):
            self._collected ^= {family}
            share = compaction_policy.collected_share(size=size, free=free)
            options = {
                "enable_blob_garbage_collection": str(not is_on).lower(),
                "blob_garbage_collection_age_cutoff": f"{share:.3f}",
            }
            store.set_options(family, options)
        if family in self._collected and compaction_policy.is_short(size=size, free=free):
            # Force a compaction of a whole level: flush a file that spans the entire key range,
            # made of one delete at each end.
            with suppress(StorageStalled):  # the next poll retries
                store.write([(family, b"", None), (family, BEHIND_ALL, None)])
                store.write_out(family)
