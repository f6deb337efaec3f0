"""Which process is it? A pid alone names a different process once the first one is gone.

Decides how a process that we started is found again later, from another command: by its pid *and*
the moment it was born, in a file that tells which folder it stands in. Laws: a reused pid is never
taken for ours; nor is the process of a folder of which this one is a copy; a zombie is dead once
all of its threads are. On Linux from /proc, elsewhere from `ps`. Held by
tests/unit/cli/cluster/test_process.py. Leaves out who starts and stops processes:
kvnode/cli/cluster/local.py.
"""

from __future__ import annotations

import json
import os
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from kvnode.storage.durable import write_file

_PROC = Path("/proc")
_POLL_S = 0.01


@dataclass(frozen=True, slots=True)
class Process:
    """One life of one process."""

    pid: int
    born: str
    """When it began, as the system words it: compared, never read."""

    def is_alive(self) -> bool:
        """Return whether this very process still runs."""
        return birth_of(self.pid) == self.born

    def age_s(self) -> float:
        """Return for how long it has been running, in seconds; 0 where that is not known."""
        if not self.born.isdigit():
            return 0.0
        up_s = float((_PROC / "uptime").read_text().split()[0])
        return max(0.0, up_s - int(self.born) / os.sysconf("SC_CLK_TCK"))

    def is_halted(self) -> bool:
        """Return whether it was stopped in its course, as by SIGSTOP: it obeys only once woken."""
        seen = _seen(self.pid)
        return seen is not None and seen.born == self.born and seen.state in "Tt"

    def send(self, number: int) -> bool:
        """Send a signal; return whether the process was still there."""
        if not self.is_alive():
            return False
        try:
            os.kill(self.pid, number)
        except ProcessLookupError:
            return False
        return True

    def wait(self, timeout_s: float) -> bool:
        """Wait for its end, for at most `timeout_s`; return whether it ended."""
        deadline = time.monotonic() + timeout_s
        while self.is_alive():
            if time.monotonic() >= deadline:
                return False
            time.sleep(_POLL_S)
        return True


def observed(pid: int) -> Process | None:
    """Return the process that has `pid` now."""
    born = birth_of(pid)
    return None if born is None else Process(pid, born)


def write(path: Path, process: Process) -> None:
    """Note `process` in a file, whole or not at all."""
    said = {"pid": process.pid, "born": process.born, "folder": _folder_of(path)}
    write_file(path, json.dumps(said) + "\n")


def noted(path: Path) -> Process | None:
    """Return the process that the file names, dead or alive; None if it is not one of ours, or came
    here with a copy of its folder."""
    try:
        said = json.loads(path.read_text())
        here = _folder_of(path)
        is_copied = said.get("folder", here) != here  # an older file does not say
        return None if is_copied else Process(int(said["pid"]), str(said["born"]))
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return None


def _folder_of(path: Path) -> list[int]:
    """Return what names the folder of a file as long as it is the same one, also if it is moved."""
    seen = path.parent.stat()
    return [seen.st_dev, seen.st_ino]


def read(path: Path) -> Process | None:
    """Return the living process that the file names, or None."""
    process = noted(path)
    return process if process is not None and process.is_alive() else None


def birth_of(pid: int) -> str | None:
    """Return when the process `pid` began; None if there is none or it is a zombie."""
    seen = _seen(pid)
    return None if seen is None else seen.born


class _Seen(NamedTuple):
    """What the system tells of a process that lives."""

    state: str
    """A letter: T, or t where a debugger did it, if it is halted."""
    born: str


def _seen(pid: int) -> _Seen | None:
    return _seen_by_proc(pid) if _PROC.joinpath("self", "stat").exists() else _seen_by_ps(pid)


def _seen_by_proc(pid: int) -> _Seen | None:
    try:
        text = (_PROC / str(pid) / "stat").read_text()
    except OSError:
        return None
    # The name stands in parentheses and may hold anything, parentheses and spaces included.
    fields = text.rpartition(")")[2].split()
    state, threads, born = fields[0], int(fields[17]), fields[19]
    # A killed leader is a zombie while its other threads still die, and with them the ports and
    # locks that the process held.
    return None if state in "ZX" and threads <= 1 else _Seen(state, born)


def _seen_by_ps(pid: int) -> _Seen | None:
    found = subprocess.run(
        ["ps", "-o", "stat=,lstart=", "-p", str(pid)], capture_output=True, text=True, check=False
    )
    state, _, born = found.stdout.strip().partition(" ")
    if found.returncode or not born or state.startswith("Z"):
        return None
    return _Seen(state[0], born.strip())
