"""Accounts for the disk space of deleted and overwritten data.

RocksDB learns what a write has replaced only when it compacts the two. The writer knows at once, so
each batch reports the bytes that it frees (`WriteBatch.freed`). RocksDB's own compactions remove
some of that garbage unnoticed, but what remains is bounded: every hidden byte was either replaced
by a byte that has not reached the last level yet, or the data has shrunk by that byte.

    reclaimable = min(freed, shrunk + unmerged) + the garbage that RocksDB knows in blob files

The counts are kept in a small file, so that they survive a restart. They affect only when space is
reclaimed, so the file is not synced, and counts that cannot be read start from zero.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from threading import Lock

from kvnode.storage.compaction_policy import FREES_LEAST
from kvnode.storage.layout import CompactableStore, Layout, table_total, total

_FILE = "kvnode-garbage"
IDLE_POLLS, _IDLE_BYTES = 6, 16 << 10
"""A store is idle after this many polls (half a minute) that each found fewer bytes freed."""
_RATIO_DRIFT = 1 / 8
"""The compression ratio is measured again when the files have grown or shrunk by this share."""


class Garbage:
    """The reclaimable bytes of one store. Any thread may `count`, but only one the rest."""

    def __init__(self, path: Path) -> None:
        self._file = path / _FILE
        self._lock = Lock()
        """Guards the two counts."""
        self._freed, self._shrunk = self._measured = _load(self._file)
        """The uncompressed bytes that may still be stored, and how far the data is below its
        largest size. `_measured` has both as of the last measurement.
        """
        self._ratio, self._ratio_at = 1.0, 0
        """The stored bytes per uncompressed byte, and the size of the files that it is from."""
        self._quiet_polls = 0
        self.reclaimable = 0
        """About how many bytes a compaction would free."""
        self.removed = 0
        """The part of `reclaimable` that no new data has replaced. It is 0 while data is still
        leaving, because waiting then saves a compaction.
        """

    @property
    def is_idle(self) -> bool:
        """Whether writes have hardly freed anything lately."""
        return self._quiet_polls >= IDLE_POLLS

    def count(self, *, freed: int, added: int) -> None:
        """Count the uncompressed bytes of one write."""
        with self._lock:
            self._freed += freed
            self._shrunk = max(0, self._shrunk + freed - added)

    def count_uncovered(self, size: int) -> None:
        """Count the garbage that compacting a deleted range has left in blob files."""
        self.count(freed=0, added=-int(size / self._ratio))

    def forget(self, reclaimed: int) -> None:
        """Forget the garbage of the last measurement, after a compaction that freed `reclaimed`.

        Bytes that it freed beyond the estimate are of data that was removed while it ran.
        """
        meanwhile = int(max(0, reclaimed - self.reclaimable) / self._ratio)
        (freed, shrunk), self._measured = self._measured, (0, 0)
        with self._lock:
            self._freed -= freed
            self._shrunk = max(0, self._shrunk - shrunk - meanwhile)
        self._save()

    def measure(self, store: CompactableStore) -> None:
        """Update the estimates with the writes since the last call."""
        freed, shrunk = counted = self._freed, self._shrunk
        before = self._measured
        self._quiet_polls = self._quiet_polls + 1 if freed - before[0] < _IDLE_BYTES else 0
        if freed or shrunk:
            self._measure_ratio(store)
            unmerged = sum(Layout(store, family).unmerged_bytes() for family in store.families)
            unmerged = int(unmerged / self._ratio) + total(store, "size-all-mem-tables")
            freed = min(freed, shrunk + unmerged)
            with self._lock:
                self._freed -= counted[0] - freed
        self._measured = freed, shrunk
        if any(
            now // FREES_LEAST != then // FREES_LEAST
            for now, then in zip(self._measured, before, strict=True)
        ):
            self._save()
        is_shrinking = shrunk - before[1] > shrunk / 32
        hidden, shrunk = int(freed * self._ratio), int(shrunk * self._ratio)
        # RocksDB may have found some of the removed data in its blob files by now.
        known = total(store, "live-blob-file-garbage-size")
        self.reclaimable = min(store.size_bytes(), max(known, hidden + max(0, known - shrunk)))
        self.removed = 0 if is_shrinking else min(shrunk, self.reclaimable)

    def _measure_ratio(self, store: CompactableStore) -> None:
        """Measure the compression. RocksDB does not report it for blob files."""
        blobs = total(store, "live-blob-file-size")
        stored = blobs + total(store, "live-sst-files-size")
        if abs(stored - self._ratio_at) > max(FREES_LEAST, self._ratio_at * _RATIO_DRIFT):
            names = ("raw key size", "raw value size")
            raw = sum(table_total(store, each, name) for each in store.families for name in names)
            self._ratio, self._ratio_at = min(1.0, (1 + stored) / (1 + raw + blobs)), stored

    def _save(self) -> None:
        with suppress(OSError):  # The disk may be full.
            self._file.write_text("{} {}\n".format(*self._measured), encoding="ascii")


def _load(file: Path) -> tuple[int, int]:
    try:
        freed, shrunk = (abs(int(word)) for word in file.read_bytes().split())
    except (OSError, ValueError):
        return 0, 0
    return freed, shrunk
