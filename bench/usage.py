"""Reads the CPU time and memory of processes on Linux.

CPU time is the user and system time of all threads, from the process's CPU-time clock, which counts
nanoseconds. The machine's total, in ticks of 10 ms, shows how much other processes used.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

PROC = Path("/proc")
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_IDLE = (3, 4)
"""The indexes of idle and iowait in the first line of /proc/stat."""
_GUESTS = 8
"""The index of the first guest field. Guest time is already included in the earlier fields."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """CPU seconds, either since each process started or between two readings."""

    processes: Mapping[str, float]
    machine: float
    """The CPU seconds of the whole machine, including the kernel."""

    def since(self, before: Usage) -> Usage:
        """Return the usage between `before` and this reading."""
        return Usage(
            processes={
                name: used - before.processes[name] for name, used in self.processes.items()
            },
            machine=self.machine - before.machine,
        )


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process. Raise OSError if the process is gone."""
    # This is the id that clock_getcpuclockid(3) returns. Python does not have that function.
    return time.clock_gettime(~pid << 3 | 2)


def busy_seconds(stat: str) -> float:
    """Return the non-idle time of all CPUs from the text of /proc/stat."""
    ticks = [int(field) for field in stat.partition("\n")[0].split()[1 : 1 + _GUESTS]]
    return sum(used for place, used in enumerate(ticks) if place not in _IDLE) / _TICKS_PER_S


def read(pids: Mapping[str, int]) -> Usage:
    """Return the CPU time of the processes and the machine. Raise OSError if a process is gone."""
    return Usage(
        processes={name: cpu_seconds(pid) for name, pid in pids.items()},
        machine=busy_seconds((PROC / "stat").read_text()),
    )


def data_segments() -> int:
    """Return the number of TCP segments with new data that the whole machine has sent."""
    lines = (PROC / "net/netstat").read_text().splitlines()
    names, counts = (line.split() for line in lines if line.startswith("TcpExt:"))
    return int(counts[names.index("TCPOrigDataSent")])


def switches(pid: int) -> int:
    """Return the number of voluntary context switches of all threads of a process."""
    told = (path.read_text() for path in (PROC / f"{pid}/task").glob("*/status"))
    return sum(int(text.partition("\nvoluntary_ctxt_switches:")[2].split()[0]) for text in told)


def resident_mib(pid: int) -> float:
    """Return the resident memory of a process. Raise OSError if the process is gone."""
    pages = int((PROC / f"{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / (1 << 20)
