"""Starts the compactions that reclaim the space of deleted and overwritten data.

The compactor is polled every few seconds, even while nothing is written. kvnode.storage.garbage
says how much can be reclaimed, kvnode.storage.compaction_policy decides when that is worth its
cost, and kvnode.storage.compaction_run does the work on a thread of its own.

The size of a deleted range is unknown, so every such range is compacted. That rewrites only the
tables that overlap it, and shows how much garbage it has left in blob files.

Invariants:
- At most one forced compaction runs at a time, and none changes the stored data.
- A pause follows each forced compaction, which only an operator's request cuts short.
- A compaction that an operator requests begins after the request.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from threading import Lock, Thread

from kvnode.core.base.batch import Family
from kvnode.storage.compaction_policy import free_bytes, is_compaction_due
from kvnode.storage.compaction_run import EVERYTHING, CompactionRun
from kvnode.storage.garbage import Garbage
from kvnode.storage.layout import CompactableStore, Layout, table_total, total
from kvnode.storage.port import StorageError
from kvnode.storage.tuning import Tuning

RANGE_POLLS = 3
"""The polls for which a deleted range waits, because rebalancing deletes many in a row."""
_RANGES_MAX = 1_024
"""If a column family has more deleted ranges than this, all of it is compacted."""
_PAUSE_PER_RUN, _PAUSE_MOST_S = 3, 30.0
"""The pause after a compaction is a multiple of its duration, up to a limit."""
_PAUSE_AFTER_FAILURE_S = 60.0
_AMPLE_MERGES = 16
"""Free space for this many merges is enough even if level 0 has grown until writes stall."""
_BLOB_GARBAGE = "live-blob-file-garbage-size"

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CompactionProgress:
    """The state of the latest compaction that an operator has requested."""

    state: str = "none"
    """One of none, running, done and failed."""
    done_bytes: int = 0
    total_bytes: int = 0
    why: str = ""
    """The reason for a failure."""


class Compactor:
    """Starts and stops the forced compactions of one store. Any thread may call its methods."""

    def __init__(self, store: CompactableStore, path: Path, tuning: Tuning) -> None:
        self._store, self._path, self._tuning = store, path, tuning
        self._merges: dict[Family, tuple[int, int]] = {}
        """For each column family, a version of its files and the size of its largest merge."""
        self.garbage = Garbage(path)
        self.deleted = deque[tuple[Family, bytes, bytes]]()
        """The ranges that were deleted since the last poll. The store appends to this."""
        self._lock = Lock()
        """Guards all of the following, and `garbage` apart from its `count`."""
        self._ranges: dict[Family, list[tuple[bytes, bytes]]] = {}
        """The deleted ranges that await compaction."""
        self._ranges_waited = 0
        self._has_polled = False
        self._run: CompactionRun | None = None
        self._thread: Thread | None = None
        self._paused_until = 0.0
        self._is_requested = False
        """Whether an operator has requested a compaction that has not begun yet."""
        self._requested: CompactionRun | None = None
        self._result = CompactionProgress()
        self._is_closed = False

    def poll(self) -> None:
        """Measure the garbage, and start a compaction if one is due.

        Raises:
            StorageError: A RocksDB call failed.
        """
        with self._lock:
            self._take_deleted()
            if self._run is not None or self._is_closed:
                return
            garbage = self.garbage
            garbage.measure(self._store)
            self._ranges_waited = self._ranges_waited + 1 if self._ranges else 0
            if time.monotonic() < self._paused_until:
                return
            is_due = is_compaction_due(
                reclaimable=garbage.reclaimable,
                removed=0 if self._ranges else garbage.removed,
                is_idle=garbage.is_idle and not self._ranges,
                size=self._store.size_bytes(),
                free=free_bytes(self._path),
            )
            if is_due or self._ranges_waited >= RANGE_POLLS:
                self._start(is_full=is_due)

    def working_space(self, free: int) -> int:
        """Return the disk space that a flush and a compaction of the stored data can need at once.

        This covers RocksDB's own compactions, and the smallest step of a forced one, which also
        rewrites one blob file. Listing the tables takes long in a large store, so the result is 0
        if `free`, the free space beyond the reserve, is ample.
        """
        store, tuning = self._store, self._tuning
        if free > _AMPLE_MERGES * tuning.merge:
            return 0
        merge = max(map(self._largest_merge, store.families), default=0)
        return total(store, "size-all-mem-tables") + merge + tuning.file

    def request(self) -> None:
        """Compact the whole store now, or as soon as the running compaction has ended."""
        with self._lock:
            self._is_requested = not self._is_closed
            if self._is_requested and self._run is None:
                self._start(is_full=True)

    def progress(self) -> CompactionProgress:
        """Return the state of the latest compaction that `request` has started."""
        with self._lock:
            if run := self._requested:
                return CompactionProgress("running", run.done_bytes, run.total_bytes)
            return CompactionProgress("running") if self._is_requested else self._result

    def close(self, interrupt: Callable[[], None]) -> None:
        """End any running compaction. `interrupt` must abort the step that RocksDB is running."""
        with self._lock:
            self._is_closed, self._is_requested = True, False
            if self._run is not None:
                self._run.is_stopped = True
                interrupt()
        if self._thread is not None:
            self._thread.join()

    def _largest_merge(self, family: Family) -> int:
        store = self._store
        version = store.int_property(family, "current-super-version-number")
        known, size = self._merges.get(family, (None, 0))
        if known != version:
            usual = min(self._tuning.merge, store.int_property(family, "live-sst-files-size"))
            size = max(usual, Layout(store, family).level_0_merge())
            self._merges[family] = version, size
        return size

    def _take_deleted(self) -> None:
        if not self._has_polled:  # Ranges may have been deleted just before a restart.
            self._has_polled = True
            for family in self._store.families:
                if table_total(self._store, family, "# range deletions"):
                    self._ranges[family] = [EVERYTHING]
        while self.deleted:
            family, start, end = self.deleted.popleft()
            ranges = self._ranges.setdefault(family, [])
            ranges.append((start, end))
            if len(ranges) > _RANGES_MAX:
                ranges[:] = [EVERYTHING]

    def _start(self, *, is_full: bool) -> None:
        self._take_deleted()
        if self._is_requested:
            self.garbage.measure(self._store)
        run = self._run = CompactionRun(
            self._store, self._path, None if is_full else self._ranges, self._tuning
        )
        ranges, self._ranges, self._ranges_waited = self._ranges, {}, 0
        if self._is_requested:
            self._is_requested, self._requested = False, run
        self._thread = Thread(target=self._work, args=(run, ranges), name="compaction", daemon=True)
        self._thread.start()

    def _work(self, run: CompactionRun, ranges: dict[Family, list[tuple[bytes, bytes]]]) -> None:
        store, began = self._store, time.monotonic()
        size, known = store.size_bytes(), total(store, _BLOB_GARBAGE)
        why = "an internal error occurred; see the node's log"
        try:
            run.run()
            why = ""
        except (StorageError, OSError) as error:
            why = str(error)
        finally:
            with self._lock:
                if not self._is_closed:
                    if why:
                        self.deleted += [(each, *one) for each in ranges for one in ranges[each]]
                    elif run.is_full:
                        self.garbage.forget(size - store.size_bytes())
                    else:
                        self.garbage.count_uncovered(max(0, total(store, _BLOB_GARBAGE) - known))
                    self._end(run, why, size, time.monotonic() - began)

    def _end(self, run: CompactionRun, why: str, size_before: int, took_s: float) -> None:
        pause_s = _PAUSE_AFTER_FAILURE_S if why else min(_PAUSE_PER_RUN * took_s, _PAUSE_MOST_S)
        self._run, self._paused_until = None, time.monotonic() + pause_s
        if run is self._requested:
            state = "failed" if why else "done"
            self._result = CompactionProgress(state, run.done_bytes, run.total_bytes, why)
            self._requested = None
        if why:
            log.warning("compaction_failed why=%s", why)
        else:
            sizes = size_before, self._store.size_bytes()
            log.info("compacted bytes_before=%d bytes=%d seconds=%.1f", *sizes, took_s)
        self.garbage.measure(self._store)
        if self._is_requested:
            self._start(is_full=True)
