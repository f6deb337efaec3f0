"""Decides when to force a compaction, and how much disk space it may use.

In RocksDB a delete frees nothing until it is flushed and compacted with the data that it deletes. A
blob file is removed only once no table refers to it. Both happen by themselves under steady writes.
After much data has left, on an idle node, and on a nearly full disk they must be forced.

Invariants:
- Steady overwrites force no compaction while the disk has space.
- A forced compaction rewrites at most a fixed multiple of the bytes that it frees.
- Collecting blob files never needs more than half of the free space.
"""

from __future__ import annotations

import os
from pathlib import Path

_BUFFERS_A_DISK, _BUFFER_LEAST = 64, 4 << 20
"""A write buffer (memtable) is limited to 1/64 of the disk, but is at least 4 MiB.

A compaction temporarily needs the disk space of about ten buffers. A buffer below the minimum would
be full after a few large values, and stall writes.
"""
COLLECT_OLDEST = 0.5
"""The share of the blob files, oldest first, that a compaction rewrites if there is space."""
COLLECT_LEAST = 1 / 16
"""Below this share of garbage, RocksDB's own compactions do not collect blob files."""
FREES_LEAST = 1 << 20
"""No compaction is forced for fewer bytes than this."""
_MUCH = 0.5
_SHRUNK, _SHRUNK_IDLE, _OVERWRITTEN_IDLE = 1 / 8, 1 / 32, 1 / 5
"""The shares of the store that justify a compaction; see `is_compaction_due`."""
_IDLE_BYTES, _IDLE_SHARE = 64 << 10, 1 / 1_000
_STEP_BYTES = 256 << 20


def write_buffer(disk_bytes: int) -> int:
    """Return the largest write buffer that suits a disk of this size."""
    return max(_BUFFER_LEAST, disk_bytes // _BUFFERS_A_DISK)


def is_compaction_due(
    *, reclaimable: int, shrunk: int, is_shrinking: bool, freed_lately: int, size: int, free: int
) -> bool:
    """Return whether the whole store should be compacted now. All amounts are in bytes.

    Args:
        reclaimable: The space that a compaction would free.
        shrunk: The part of it that no new data has taken the place of.
        is_shrinking: Whether data is still leaving, so that waiting would save a compaction.
        freed_lately: The data that was deleted or overwritten in the last half minute.
        size: The size of the store.
        free: The free disk space.
    """
    if reclaimable < FREES_LEAST:
        return False
    if reclaimable >= max(size * _SHRUNK, free * _MUCH):
        return True
    is_idle = not is_shrinking and freed_lately <= min(_IDLE_BYTES, reclaimable * _IDLE_SHARE)
    if is_idle and reclaimable >= size * _OVERWRITTEN_IDLE:
        return True
    share = _MUCH if is_shrinking else _SHRUNK_IDLE if is_idle else _SHRUNK
    return shrunk >= max(FREES_LEAST, share * min(size, max(free, size * _SHRUNK)))


def step_bytes(free: int) -> int:
    """Return how many bytes one step of a forced compaction should rewrite.

    A step needs that much extra space, and RocksDB's own compactions wait for it.
    """
    return min(_STEP_BYTES, free // 4)


def is_collecting_due(superseded: int, *, size: int, free: int, is_on: bool) -> bool:
    """Return whether RocksDB's own compactions should collect blob files.

    That starts when the garbage exceeds half of the blob files or half of the free space, and stops
    when the garbage has fallen to half of that threshold.
    """
    much = max(2 * size * COLLECT_LEAST, min(size * _MUCH, free * _MUCH))
    return superseded > (much / 2 if is_on else much)


def collected_share(*, size: int, free: int) -> float:
    """Return the share of the blob files, oldest first, that a compaction may rewrite.

    Their live data is copied before they are deleted, so the share is limited by the free space.
    """
    return min(COLLECT_OLDEST, free / 2 / max(1, size))


def free_bytes(path: Path) -> int:
    """Return the free bytes on the file system that holds `path`."""
    space = os.statvfs(path)
    return space.f_bavail * space.f_frsize


def disk_bytes(path: Path) -> int:
    """Return the size in bytes of the file system that holds `path`."""
    space = os.statvfs(path)
    return space.f_blocks * space.f_frsize
