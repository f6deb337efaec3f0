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

from collections import deque
from contextlib import suppress
from pathlib import Path

from kvnode.storage.compaction_policy import FREES_LEAST
from kvnode.storage.layout import CompactableStore, Layout, table_total, total

_FILE = "kvnode-garbage"
IDLE_POLLS = 6
"""The number of polls over which `Garbage.freed_lately` is summed: half a minute."""
_RATIO_DRIFT = 1 / 8
"""The compression ratio is measured again when the files have grown or shrunk by this share."""


class Garbage:
    """The reclaimable bytes of one store. Any thread may `count`, but only one the rest."""

    __slots__ = (
        "_below_peak", "_file", "_freed", "_freed_measured", "_freed_total", "_lately", "_ratio",
        "_ratio_at", "_saved", "_shrunk", "is_shrinking", "reclaimable", "shrunk",
    )  # fmt: skip

    def __init__(self, path: Path) -> None:
        self._file = path / _FILE
        self._freed_total = self._freed_measured = 0
        """The uncompressed bytes that writes have freed, by now and by the last measurement."""
        self._freed, self._shrunk = self._saved = _load(self._file)
        """The uncompressed bytes that may still be stored, and those that nothing has replaced."""
        self._below_peak = self._shrunk
        """The current value of `_shrunk`: how far the data is below its largest size."""
        self._ratio, self._ratio_at = 1.0, 0
        """The stored bytes per uncompressed byte, and the size of the files that it is from."""
        self._lately = deque([FREES_LEAST] * IDLE_POLLS, maxlen=IDLE_POLLS)
        self.reclaimable = 0
        """About how many bytes a compaction would free."""
        self.shrunk = 0
        """The part of `reclaimable` that no new data has taken the place of."""
        self.is_shrinking = False
        """Whether the data shrank noticeably between the last two measurements."""

    @property
    def freed_lately(self) -> int:
        """The uncompressed bytes that writes have freed during the last `IDLE_POLLS` polls."""
        return sum(self._lately)

    def count(self, *, freed: int, added: int) -> None:
        """Count the uncompressed bytes of one write."""
        self._freed_total += freed
        self._below_peak = max(0, self._below_peak + freed - added)

    def count_uncovered(self, size: int) -> None:
        """Count the garbage that compacting a deleted range has left in blob files."""
        self._below_peak += int(size / self._ratio)

    def forget(self, reclaimed: int) -> None:
        """Forget the garbage of the last measurement, after a compaction that freed `reclaimed`.

        Bytes that it freed beyond the estimate are of data that was removed while it ran.
        """
        meanwhile = int(max(0, reclaimed - self.reclaimable) / self._ratio)
        self._below_peak = max(0, self._below_peak - self._shrunk - meanwhile)
        self._freed = self._shrunk = 0

    def measure(self, store: CompactableStore) -> None:
        """Update the estimates with the writes since the last call."""
        freed, before = self._freed_total - self._freed_measured, self._shrunk
        self._freed_measured += freed
        self._lately.append(freed)
        self._freed += freed
        self._shrunk = self._below_peak
        self.is_shrinking = self._shrunk - before > self._shrunk / 32
        if self._freed or self._shrunk:
            self._measure_ratio(store)
            unmerged = sum(Layout(store, family).unmerged_bytes() for family in store.families)
            unmerged = int(unmerged / self._ratio) + total(store, "size-all-mem-tables")
            self._freed = min(self._freed, self._shrunk + unmerged)
        hidden, shrunk = int(self._freed * self._ratio), int(self._shrunk * self._ratio)
        # RocksDB may have found some of the removed data in its blob files by now.
        known = total(store, "live-blob-file-garbage-size")
        self.reclaimable = min(store.size_bytes(), max(known, hidden + max(0, known - shrunk)))
        self.shrunk = min(shrunk, self.reclaimable)
        self._save()

    def _measure_ratio(self, store: CompactableStore) -> None:
        """Measure the compression. RocksDB does not report it for blob files."""
        blobs = total(store, "live-blob-file-size")
        stored = blobs + total(store, "live-sst-files-size")
        if abs(stored - self._ratio_at) > max(FREES_LEAST, self._ratio_at * _RATIO_DRIFT):
            names = ("raw key size", "raw value size")
            raw = sum(table_total(store, each, name) for each in store.families for name in names)
            self._ratio, self._ratio_at = min(1.0, (1 + stored) / (1 + raw + blobs)), stored

    def _save(self) -> None:
        counts = self._freed, self._shrunk
        if any(
            abs(now - then) >= FREES_LEAST for now, then in zip(counts, self._saved, strict=True)
        ):
            with suppress(OSError):  # The disk may be full. The next measurement tries again.
                self._file.write_text(f"{self._freed} {self._shrunk}\n", encoding="ascii")
                self._saved = counts


def _load(file: Path) -> tuple[int, int]:
    try:
        freed, shrunk = (abs(int(word)) for word in file.read_bytes().split())
    except (OSError, ValueError):
        return 0, 0
    return freed, shrunk
