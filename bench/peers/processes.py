"""Starts, waits for and stops the processes of another store, in a temporary directory.

Invariants:
- No process or directory is left behind, unless this process is killed with SIGKILL.
- If a process exits during startup, the error includes the end of its log.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.target import BenchError
from kvclient.testing.ports import Ports

READY_TIMEOUT_S = 300.0
_STOP_TIMEOUT_S = 15.0
_POLL_S = 0.1
_LOG_LINES = 5


class Processes:
    """The processes of one store."""

    def __init__(self, folder: Path) -> None:
        """Keep data and logs in `folder`."""
        self.folder = folder
        self.pids: dict[str, int] = {}
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._reserved: list[Ports] = []

    def ports(self, count: int) -> tuple[int, ...]:
        """Reserve ports until `stop`. The kernel does not give them to outgoing connections."""
        self._reserved.append(Ports(count))
        return self._reserved[-1].numbers

    def start(
        self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None
    ) -> None:
        """Start a process whose output goes to NAME.log."""
        with self._log(name).open("wb") as log:
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                # Ctrl-C reaches only this process, which then stops the children.
                start_new_session=True,
            )
        self._running[name] = process
        self.pids[name] = process.pid

    def start_each(self, store: str, commands: Iterable[Sequence[str]]) -> None:
        """Start the members of a store, which are numbered from 1."""
        for number, command in enumerate(commands, 1):
            self.start(f"{store}{number}", command)

    def wait(self, what: str, is_so: Callable[[], bool]) -> None:
        """Poll until a condition holds. Raise BenchError on a timeout, or if a process exits."""
        deadline = time.monotonic() + READY_TIMEOUT_S
        while not is_so():
            for name, process in self._running.items():
                if process.poll() is not None:
                    raise BenchError(f"{name} exited unexpectedly: {self._log_tail(name)}")
            if time.monotonic() > deadline:
                raise BenchError(f"timed out after {READY_TIMEOUT_S:.0f} s waiting for {what}")
            time.sleep(_POLL_S)

    def wait_exited(self, name: str) -> None:
        """Wait for a process that was signalled on purpose, and stop watching it."""
        self._running[name].wait(_STOP_TIMEOUT_S)
        del self._running[name], self.pids[name]

    def stop(self) -> None:
        """Send SIGTERM to all processes, and kill those that do not exit in time."""
        for process in self._running.values():
            process.terminate()
        deadline = time.monotonic() + _STOP_TIMEOUT_S
        for process in self._running.values():
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        for ports in self._reserved:
            ports.close()

    def _log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def _log_tail(self, name: str) -> str:
        lines = self._log(name).read_text(errors="replace").strip().splitlines()
        return " | ".join(lines[-_LOG_LINES:]) or "no output"


@contextmanager
def processes(store: str, parent: Path | None) -> Iterator[Processes]:
    """Provide a temporary directory and a process group, and clean up both on exit."""
    with ExitStack() as stack:
        made = tempfile.TemporaryDirectory(prefix=f"bench-{store}-", dir=parent)
        started = Processes(Path(stack.enter_context(made)))
        stack.callback(started.stop)
        yield started


def program(name: str, package: str) -> str:
    """Return the path of a program. If it is missing, raise BenchError naming its package."""
    found = shutil.which(name)
    if found is None:
        raise BenchError(f"{name} is not installed: apt-get install {package}")
    return found


def cache(name: str) -> Path:
    """Return a persistent directory in the user's cache, for slow downloads and builds."""
    caches = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"))
    folder = caches / "kvnode-bench" / name
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def is_listening(host: str, port: int) -> bool:
    """Return whether the address accepts TCP connections."""
    try:
        with socket.create_connection((host, port), timeout=1.0):
            return True
    except OSError:
        return False
