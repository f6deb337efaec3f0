"""Decides when to force a compaction, and how much disk space it may use.

In RocksDB a delete frees nothing until it is flushed and compacted with the data that it deletes. A
blob file is removed only once no table refers to it. Both happen by themselves under steady writes.
On an idle node or a nearly full disk they must be forced.

Invariants:
- Deleting all data frees all its space, even on an idle node.
- A compaction never needs more than half of the free space.
- Occasional deletes do not trigger compactions of their own.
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
"""Below this share of garbage, collecting blob files costs more than it gains."""
_MUCH = 0.5
_FREES_FROM, _FREES_LEAST = 1 / 8, 1 << 20


def write_buffer(disk_bytes: int) -> int:
    """Return the largest write buffer that suits a disk of this size."""
    return max(_BUFFER_LEAST, disk_bytes // _BUFFERS_A_DISK)


def are_changes_due(changed: int, *, records: int, size: int, free: int) -> bool:
    """Return whether the deletes and overwrites in the memtable justify a flush and compaction.

    Args:
        changed: The number of such entries in the memtable.
        records: The approximate number of records in the store.
        size: The size of the store in bytes.
        free: The free disk space in bytes.
    """
    frees = changed * size // max(1, records + changed)
    return frees >= max(_FREES_LEAST, _FREES_FROM * min(size, free))


def is_collecting_due(superseded: int, *, size: int, free: int, is_on: bool) -> bool:
    """Return whether blob garbage collection should be on.

    It starts when the garbage exceeds half of the blob files or half of the free space, and stops
    when the garbage has fallen to half of that threshold.
    """
    much = max(2 * size * COLLECT_LEAST, min(size * _MUCH, free * _MUCH))
    return superseded > (much / 2 if is_on else much)


def collected_share(*, size: int, free: int) -> float:
    """Return the share of the blob files, oldest first, that a compaction may rewrite.

    Their live data is copied before they are deleted, so the share is limited by the free space.
    """
    return min(COLLECT_OLDEST, free / 2 / max(1, size))


def is_short(*, size: int, free: int) -> bool:
    """Return whether free disk space is so low that a compaction must be forced now."""
    return free < size * _MUCH


def free_bytes(path: Path) -> int:
    """Return the free bytes on the file system that holds `path`."""
    space = os.statvfs(path)
    return space.f_bavail * space.f_frsize


def disk_bytes(path: Path) -> int:
    """Return the size in bytes of the file system that holds `path`."""
    space = os.statvfs(path)
    return space.f_blocks * space.f_frsize
