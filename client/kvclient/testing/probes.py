"""Detects whether this machine has the capabilities that some tests need, such as root or strace.

A probe tries the actual operation and undoes it. Its result says what is missing and how to get it,
and is used as the reason for skipping a test.
"""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping

_PROBE_S = 10.0


def _root() -> str | None:
    return None if os.geteuid() == 0 else "needs root"


def _linux() -> str | None:
    return None if sys.platform == "linux" else "needs Linux"


def _strace() -> str | None:
    """Return why strace is unusable, or None. It is really run, because tracing may be forbidden
    even if it is installed.
    """
    if shutil.which("strace") is None:
        return "needs strace: apt-get install strace"
    return _tried(["strace", "-f", "-o", os.devnull, "true"], "needs permission to trace processes")


def _tmpfs() -> str | None:
    """Return why a tmpfs cannot be mounted, or None. It is really tried, because even root may not
    be allowed to, as in a container.
    """
    if _linux() or _root():
        return "needs root on Linux, to mount a tmpfs"
    with tempfile.TemporaryDirectory() as folder:
        mount = ["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", folder]
        missing = _tried(mount, "needs permission to mount a tmpfs")
        return missing or _tried(["umount", folder], "needs permission to unmount a tmpfs")


def _tried(command: list[str], otherwise: str) -> str | None:
    try:
        done = subprocess.run(command, capture_output=True, timeout=_PROBE_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"{otherwise} ({error})"
    stderr = done.stderr.decode(errors="replace").strip()
    return None if done.returncode == 0 else f"{otherwise} ({stderr})"


PROBES: Mapping[str, Callable[[], str | None]] = {
    "linux": _linux,
    "root": _root,
    "strace": _strace,
    "tmpfs": _tmpfs,
}


@functools.cache
def lack(need: str) -> str | None:
    """Return why this machine lacks the capability `need`, or None if it has it. Results are
    cached.

    Raises:
        ValueError: `need` is not a key of `PROBES`.
    """
    if need not in PROBES:
        raise ValueError(f"no probe for {need!r}; the probes are: {', '.join(PROBES)}")
    return PROBES[need]()


def lacks(*needs: str) -> str:
    """Return the reasons for all missing capabilities in one line; empty if none is missing.

    Raises:
        ValueError: One of `needs` is not a key of `PROBES`.
    """
    return "; ".join(missing for missing in map(lack, needs) if missing)
