"""Runs the real `kvnode` command in the background, and interrupts it."""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from signal import SIGTERM
from typing import NamedTuple

from tests.model.reference.failure import Failure

COMMAND_S = 300.0


class Exit(NamedTuple):
    """How a command ended. `output` is its standard output and standard error together."""

    status: int
    output: str


class CommandProcess:
    """One execution of a command."""

    def __init__(self, words: Sequence[str], environment: Mapping[str, str], folder: Path) -> None:
        self.words = words
        self._output = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115 (closed by `close`)
        self._process = subprocess.Popen(
            words,
            stdin=subprocess.DEVNULL,
            stdout=self._output,
            stderr=self._output,
            cwd=folder,
            env={**os.environ, **environment},
            start_new_session=True,
        )

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def interrupt(self, signal: int, after_s: float) -> None:
        """Send a signal after a delay, unless the command has ended by then."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(after_s)
        deadline = time.monotonic() + COMMAND_S
        while self._process.poll() is None and time.monotonic() < deadline and self._is_starting():
            time.sleep(0.001)
        self._process.send_signal(signal)

    def _is_starting(self) -> bool:
        """Return whether Python itself is still starting, so that kvnode handles no signal yet."""
        try:
            status = Path(f"/proc/{self._process.pid}/status").read_text()
        except OSError:
            return False
        caught = int(status.partition("SigCgt:")[2].split()[0], 16)
        return not caught & 1 << SIGTERM - 1

    def wait(self, check_health: Callable[[], None]) -> Exit:
        """Wait for the command to end. Raises: Failure if it hangs."""
        deadline = time.monotonic() + COMMAND_S
        try:
            while self._process.poll() is None:
                check_health()
                if time.monotonic() > deadline:
                    details = f"{' '.join(self.words)} still runs after {COMMAND_S:.0f} s"
                    raise Failure("command hangs", details)
                with suppress(subprocess.TimeoutExpired):
                    self._process.wait(0.5)
            self._output.seek(0)
            return Exit(self._process.returncode, os.fsdecode(self._output.read()))
        finally:
            self.close()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._output.close()
