"""How busy a node is, and how much memory it has: what the system tells of this process.

Busy is the time in which the node's own thread had work, of the time that passed. All that a node
decides runs in that one thread, so it is what a node runs out of first. Its waiting for a
processor counts as well: on a machine that has none to spare, nobody else will find one either.
Law: a reading costs some microseconds, and never goes back. Tests:
tests/unit/runtime/test_load.py. Left out: disks, which show as latency.
"""

from __future__ import annotations

import os
import resource
import sys
import time
from contextlib import suppress
from pathlib import Path

_SCHEDULED = Path("/proc/self/schedstat")
"""Of the first thread, where the node's loop runs: nanoseconds on a processor, and nanoseconds of
waiting for one."""


def busy_seconds(scheduled: Path = _SCHEDULED) -> float:
    """Return for how long the node's thread has had work so far; where the system does not tell,
    how long all threads of the process have run."""
    return sum(_ran_and_waited(scheduled))


def waited_seconds(scheduled: Path = _SCHEDULED) -> float:
    """Return for how much of that it has waited for a processor; 0: the system does not tell."""
    return _ran_and_waited(scheduled)[1]


def _ran_and_waited(scheduled: Path) -> tuple[float, float]:
    try:
        ran, waited, _ = scheduled.read_bytes().split()
    except (OSError, ValueError):
        return time.process_time(), 0.0
    return int(ran) / 1e9, int(waited) / 1e9


def memory_bytes() -> int:
    """Return how much memory this process has; where the system does not tell, the most it had."""
    with suppress(OSError, ValueError):
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGESIZE")
    most = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return most if sys.platform == "darwin" else 1_024 * most


def free_memory_bytes(told: Path = Path("/proc/meminfo")) -> int:
    """Return how much memory this machine can still give; 0: it does not say."""
    with suppress(OSError, ValueError, IndexError):
        return 1_024 * int(told.read_text().partition("MemAvailable:")[2].split()[0])
    return 0
