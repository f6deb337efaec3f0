"""When what was deleted or superseded gives back its room, and how much a merge may take.

RocksDB frees nothing by a delete: that must be written out, and meet what it deletes in a merge;
and large records go only once no table names them. All of that happens by itself while much is
written. Where nothing more comes, or the disk is short, it is asked for, and this says when.

Laws: whoever deletes all has all room back, on an idle node too; a merge never needs more than half
of what is free; a few deletes now and then cost no merges of their own.
Tests: tests/unit/storage/test_compaction_policy.py; on small disks:
tests/unit/storage/test_rocks.py.
Left out: the calls (kvnode.storage.rocks), when a disk counts as full (kvnode.storage.engine).
"""

from __future__ import annotations

import os
from pathlib import Path

_BUFFERS_A_DISK, _BUFFER_LEAST = 64, 4 << 20
"""A disk holds at least so many write buffers, for merging takes the room of some ten for a while;
smaller ones than this would be full after a few large values, and writes stall."""
COLLECT_OLDEST = 0.5
"""Share of the files of large records that a merge collects, where there is room."""
COLLECT_LEAST = 1 / 16
"""Share that is superseded below which collecting costs more than it yields."""
_MUCH = 0.5
_FREES_FROM, _FREES_LEAST = 1 / 8, 1 << 20


def write_buffer(disk_bytes: int) -> int:
    """Return how large one may be on a disk of this size."""
    return max(_BUFFER_LEAST, disk_bytes // _BUFFERS_A_DISK)


def are_changes_due(changed: int, *, records: int, size: int, free: int) -> bool:
    """Say whether entries that are in memory, and may delete or replace others, are worth a file,
    and a merge, of their own.

    Args:
        changed: how many there are.
        records: how many records there are, about.
        size: bytes that all take.
        free: bytes that the disk has left.
    """
    frees = changed * size // max(1, records + changed)
    return frees >= max(_FREES_LEAST, _FREES_FROM * min(size, free))


def is_collecting_due(superseded: int, *, size: int, free: int, is_on: bool) -> bool:
    """Say whether superseded large records are to be collected: while they are half of all, or half
    as much as is free; once that has begun, until half of that is left."""
    much = max(2 * size * COLLECT_LEAST, min(size * _MUCH, free * _MUCH))
    return superseded > (much / 2 if is_on else much)


def collected_share(*, size: int, free: int) -> float:
    """Return of which share of their files, the oldest, a merge collects them: what is still valid
    in these is written anew before anything goes."""
    return min(COLLECT_OLDEST, free / 2 / max(1, size))


def is_short(*, size: int, free: int) -> bool:
    """Say whether collecting cannot wait for the merges that writes bring about."""
    return free < size * _MUCH


def free_bytes(path: Path) -> int:
    """Return how much room the disk of a folder has left."""
    space = os.statvfs(path)
    return space.f_bavail * space.f_frsize


def disk_bytes(path: Path) -> int:
    """Return how large the disk of a folder is."""
    space = os.statvfs(path)
    return space.f_blocks * space.f_frsize
