"""Decides when to force a compaction.

In RocksDB a delete frees nothing until it is flushed and compacted with the data that it deletes,
and a blob file is removed only once all of its values are gone or have been rewritten.

Invariant: a forced compaction rewrites at most a fixed multiple of the bytes that it frees. Under
steady overwrites on a disk with enough space, it rewrites no more than it frees.
"""

from __future__ import annotations

import os
from pathlib import Path

FREES_LEAST = 1 << 20
"""No compaction is forced for fewer bytes than this."""
_WEIGHT = 4


def is_compaction_due(
    *, reclaimable: int, removed: int, is_idle: bool, size: int, free: int
) -> bool:
    """Return whether the garbage has reached half of the store, or of the free space if less.

    Garbage counts four times if no new data has replaced it, and four times again on an idle store,
    because further writes are then less likely to compact it or to fill its space again.

    Args:
        reclaimable: The bytes that a compaction would free.
        removed: The part of them that no new data has replaced.
        is_idle: Whether nothing has been deleted or overwritten lately.
        size: The bytes of the store.
        free: The free bytes on the disk.
    """
    garbage = (reclaimable + (_WEIGHT - 1) * removed) * (_WEIGHT if is_idle else 1)
    return reclaimable >= FREES_LEAST and 2 * garbage >= min(size, max(free, size // _WEIGHT))


def free_bytes(path: Path) -> int:
    """Return the free bytes on the file system that holds `path`."""
    space = os.statvfs(path)
    return space.f_bavail * space.f_frsize


def disk_bytes(path: Path) -> int:
    """Return the size in bytes of the file system that holds `path`."""
    space = os.statvfs(path)
    return space.f_blocks * space.f_frsize
