"""Reads the load and memory use of the node's process from the operating system.

Load is the share of time in which the node's main thread had work. All of the core runs in that
thread, so it is usually the first resource to run out. Time spent waiting for a CPU counts as busy,
because a machine without a free CPU has no capacity to spare either. Disk load is not included, and
shows up as latency.

A reading costs a few microseconds, and the times never decrease.
"""

from __future__ import annotations

import os
import resource
import sys
import time
from contextlib import suppress
from pathlib import Path

_SCHEDULED = Path("/proc/self/schedstat")
"""The kernel's statistics of how long the main thread has run and has waited for a CPU, in ns."""


def busy_seconds(scheduled: Path = _SCHEDULED) -> float:
    """Return the total time that the main thread has run or waited for a CPU.

    On systems without schedstat, return the CPU time of the whole process.
    """
    return sum(_ran_and_waited(scheduled))


def waited_seconds(scheduled: Path = _SCHEDULED) -> float:
    """Return the total time that the main thread has waited for a CPU, or 0 if it is unknown."""
    return _ran_and_waited(scheduled)[1]


def _ran_and_waited(scheduled: Path) -> tuple[float, float]:
    try:
        descriptor = os.open(scheduled, os.O_RDONLY)  # A file object costs more than the reading.
        try:
            ran, waited, _ = os.read(descriptor, 128).split()
        finally:
            os.close(descriptor)
    except (OSError, ValueError):
        return time.process_time(), 0.0
    return int(ran) / 1e9, int(waited) / 1e9


def memory_bytes() -> int:
    """Return the process's resident memory, or its peak on systems without /proc."""
    with suppress(OSError, ValueError):
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGESIZE")
    most = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return most if sys.platform == "darwin" else 1_024 * most
