"""Keeps the order of use of a cache's keys across an orderly restart.

The file is the table of `kvnode.core.jobs.eviction.recency`, little-endian and compressed by zlib.

Invariants:
- The file holds neither keys nor values, so a node in memory keeps it too.
- A file from an earlier stop still lists reads that have happened, so it is used after a crash.
- A missing or damaged file only makes the node forget its reads.
"""

from __future__ import annotations

import logging
import sys
import zlib
from array import array
from pathlib import Path

from kvnode.core.jobs.eviction.recency import SLOTS, Recency
from kvnode.storage.durable import write_file

log = logging.getLogger(__name__)

_FILE = "read-times"
_TABLE_BYTES = 8 * SLOTS


def load_read_times(folder: Path, recency: Recency, wall_ms: int) -> None:
    """Restore the saved table, if there is one. Call this before the node's first turn."""
    try:
        table = zlib.decompress((folder / _FILE).read_bytes(), bufsize=_TABLE_BYTES)
        if len(table) != _TABLE_BYTES:
            raise ValueError(f"the table has {len(table):,} bytes instead of {_TABLE_BYTES:,}")
    except FileNotFoundError:
        return
    except (OSError, ValueError, zlib.error) as exc:
        log.info("read_times_lost why=%s", exc)
        return
    times = _little_endian(array("Q", table))
    if max(times) > wall_ms:  # A clock was wrong, and these keys would never be evicted.
        times = array("Q", (min(each, wall_ms) for each in times))
    recency.restore(times)


def save_read_times(folder: Path, recency: Recency) -> None:
    """Save the table unless no read is known. Call this after the node's last turn."""
    if not recency.times:
        return
    try:
        write_file(folder / _FILE, zlib.compress(_little_endian(recency.times), 1))
    except OSError as exc:
        log.info("read_times_not_kept why=%s", exc)


def _little_endian(times: array[int]) -> array[int]:
    """Convert between this machine's byte order and that of the file."""
    if sys.byteorder == "big":
        times = times[:]
        times.byteswap()
    return times
