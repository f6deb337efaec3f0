"""One forced compaction of a store, in steps that each need little extra disk space.

A run first merges the levels of each column family, a few tables at a time. That removes hidden
entries, and shows RocksDB which blobs are garbage. A full run then rewrites the blob files that
have garbage, oldest first, a few at a time. Reads and writes go on meanwhile.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, TypeAlias

from kvnode.core.base.batch import Family
from kvnode.storage.compaction_policy import free_bytes
from kvnode.storage.layout import BlobFile, CompactableStore, Layout, total
from kvnode.storage.port import BEHIND_ALL, StorageError, StorageFull
from kvnode.storage.tuning import Tuning

Ranges: TypeAlias = Sequence[tuple[bytes, bytes]]
"""Key ranges, each as (start, end)."""
EVERYTHING = (b"", BEHIND_ALL)
_GARBAGE_LEFT = 1 / 64
"""The newest blob files are not rewritten if together they have at most this share of garbage."""
_BLOBS_PER_TABLE_BYTE = 4
"""Each group of blob files costs a rewrite of all tables, so a group should be much larger."""
_BUSY_S = 0.1
"""The pause between checks of whether RocksDB's own work has ended."""


class _Slice(NamedTuple):
    """The keys of one step, including `last`, and the size of their tables in the last level."""

    first: bytes
    last: bytes
    size: int


class CompactionRun:
    """A forced compaction and its progress."""

    def __init__(
        self,
        store: CompactableStore,
        path: Path,
        ranges: Mapping[Family, Ranges] | None,
        tuning: Tuning,
    ) -> None:
        """Prepare to compact the given ranges, or the whole store if `ranges` is None."""
        self._step_bytes, self._merge_bytes = tuning.compaction, tuning.merge
        self._store, self._path, self._ranges = store, path, ranges
        self.is_full = ranges is None
        self.is_stopped = False
        """Set by another thread to end the run after its current step."""
        self.done_bytes = self.total_bytes = 0
        """The progress. The total grows once the garbage in the blob files is known."""

    def run(self) -> None:
        """Compact the store, which may take long. Blob garbage collection must be off.

        Raises:
            StorageFull: The disk has no space for the next step.
            StorageError: RocksDB failed, or the run was stopped.
        """
        store = self._store
        self._require_space(lambda: 0)
        store.compact(Family.RECORDS, None, b"")  # This flushes all column families together.
        ranges = self._ranges or dict.fromkeys(store.families, (EVERYTHING,))
        steps = [(family, one) for family in ranges for one in self._slices(family, ranges[family])]
        self.total_bytes = sum(one.size for _, one in steps)
        for family, one in steps:
            self._compact(family, one)
            self.done_bytes += one.size
        if self.is_full:
            wasteful = {family: _wasteful(Layout(store, family).blob_files()) for family in ranges}
            self.total_bytes += sum(_live(files) for files in wasteful.values())
            for family, files in wasteful.items():
                if files:
                    self._collect(family, files)

    def _slices(self, family: Family, ranges: Ranges) -> Iterator[_Slice]:
        """Divide the keys where the last level's tables end, and yield the parts in `ranges`."""
        if not self._store.int_property(family, "live-sst-files-size"):
            return
        tables = [(table.last, table.size) for table in Layout(self._store, family).last_tables()]
        tables[-1:] = [(BEHIND_ALL, tables[-1][1] if tables else 0)]
        first, joined = b"", None
        for last, size in tables:
            is_wanted = any(start <= last and first < end for start, end in ranges)
            if joined and (not is_wanted or joined.size + size > self._step_bytes):
                yield joined
                joined = None
            if is_wanted and first <= last:
                joined = joined or _Slice(first, last, 0)
                joined = _Slice(joined.first, last, joined.size + size)
            first = last + b"\x00"
        if joined:
            yield joined

    def _collect(self, family: Family, files: list[BlobFile]) -> None:
        """Rewrite the oldest blob files of a family, in groups that fit the free space."""
        try:
            while files:
                tables = self._store.int_property(family, "live-sst-files-size")
                free = free_bytes(self._path) - min(self._merge_bytes, tables)
                most = min(free // 2, max(self._step_bytes, _BLOBS_PER_TABLE_BYTE * tables))
                count = 1
                size = _live(files[:1])
                while count < len(files) and size + _live([files[count]]) <= most:
                    size += _live([files[count]])
                    count += 1
                slices = [*self._slices(family, (EVERYTHING,))]
                done = self.done_bytes
                for at, one in enumerate(slices, 1):
                    self._collect_up_to(family, files[count - 1].number)
                    self._compact(family, one, blob_bytes=done + size - self.done_bytes)
                    self.done_bytes = done + size * at // len(slices)
                files = files[count:]
        finally:
            if not self.is_stopped:
                self._store.set_options(family, {"enable_blob_garbage_collection": "false"})

    def _collect_up_to(self, family: Family, number: int) -> None:
        """Have compactions rewrite the blob files up to `number`. RocksDB takes that as a share."""
        files = Layout(self._store, family).blob_files()
        count = sum(one.number <= number for one in files)
        options = {
            "enable_blob_garbage_collection": "true",
            "blob_garbage_collection_age_cutoff": f"{min(1, (count + 0.5) / max(1, len(files))):f}",
        }
        self._store.set_options(family, options)

    def _compact(self, family: Family, keys: _Slice, *, blob_bytes: int = 0) -> None:
        store = self._store

        def written() -> int:
            usual = min(self._merge_bytes, store.int_property(family, "live-sst-files-size"))
            largest = Layout(store, family).largest_merge(keys.first, keys.last)
            return max(usual, largest) + blob_bytes

        self._require_space(written)
        store.compact(family, keys.first, keys.last)

    def _require_space(self, written: Callable[[], int]) -> None:
        """Raise unless a step may write this much and flush. A failed write stops the node.

        If space is short, wait for RocksDB's own work, which holds space until it ends.
        """
        store = self._store
        while not self.is_stopped:
            was_busy = self._is_busy()
            size, free = written() + total(store, "size-all-mem-tables"), free_bytes(self._path)
            if size <= free:
                return
            if not (was_busy or self._is_busy()):
                raise StorageFull(f"the next step needs {size:,} bytes, but only {free:,} are free")
            time.sleep(_BUSY_S)
        raise StorageError("the store is closing")

    def _is_busy(self) -> bool:
        names = ("num-running-flushes", "num-running-compactions")  # Both cover all families.
        return any(self._store.int_property(Family.RECORDS, name) for name in names)


def _live(files: Sequence[BlobFile]) -> int:
    return sum(one.size - one.garbage for one in files)


def _wasteful(files: list[BlobFile]) -> list[BlobFile]:
    """Return the oldest blob files, up to the last one that is worth rewriting."""
    count, size, garbage = len(files), 0, 0
    for at in reversed(range(len(files))):
        size, garbage = size + files[at].size, garbage + files[at].garbage
        if garbage <= size * _GARBAGE_LEFT:
            count = at
    return files[:count]
