"""Simulates a power cut by truncating a store's write-ahead logs to their synced length, or more.

A killed process loses nothing that reached the page cache, so `kill -9` cannot reveal a missing
sync. Instead, run the node with a sync journal, copy its store (killed or running), truncate the
copy, and open it. An acknowledged write that is missing was acknowledged before it was durable.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path


def synced_lengths(journal: Path) -> dict[str, int]:
    """Return the number of durable bytes in each log file, according to a sync journal."""
    if not journal.exists():
        return {}
    text = journal.read_text(encoding="ascii")
    # A kill can leave the last line incomplete.
    complete = text[: text.rfind("\n") + 1]
    lengths: dict[str, int] = {}
    for line in complete.splitlines():
        name, length = line.split()
        lengths[name] = max(lengths.get(name, 0), int(length))
    return lengths


def cut_power(
    store: Path, journal: Path, *, written: Callable[[Path], float] = lambda log: 0.0
) -> int:
    """Remove the unsynced data from a copy of a store, and return the number of bytes removed.

    `written` returns the fraction of a log's unsynced tail that had reached the disk anyway. The
    kernel writes back in any order, even a newer log before an older one. Table files are kept,
    because RocksDB syncs each one before the manifest refers to it.
    """
    lengths = synced_lengths(journal)
    lost = 0
    for log in sorted(store.glob("*.log")):
        size = log.stat().st_size
        synced = min(size, lengths.get(log.name, 0))
        kept = synced + int((size - synced) * written(log))
        os.truncate(log, kept)
        lost += size - kept
    return lost
