"""Runs one library's producer and worker as processes, and reads the runs that its jobs record.

Invariants:
- A worker that exits is started again, as a supervisor would.
- A worker's processes are all killed when it is no longer needed.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from bench.job_libraries.libraries import Library
from bench.redis_clients.scenario import HOST
from bench.target import BenchError

_ROOT = Path(__file__).resolve().parents[2]
_POLL_S = 0.2
_CALL_TIMEOUT_S = 900.0
_STOP_TIMEOUT_S = 30.0
_ERROR = re.compile(r"^[\w.]+(?:Error|Exception)\b.*|(?<=\[CRITICAL\] ).*", re.MULTILINE)


class Application:
    """A library's application on one store. With several ports, it connects in Sentinel mode."""

    def __init__(
        self,
        library: Library,
        python: str,
        ports: Sequence[int],
        folder: Path,
        socket_timeout_s: float | None = None,
    ) -> None:
        self.socket_timeout_s = socket_timeout_s
        """The timeout of processes that start from now on, or None for redis-py's default."""
        self.exits = 0
        self._library, self._python, self._ports, self._folder = library, python, ports, folder
        self._runs, self._log = folder / "runs", folder / "worker.log"
        self._runs.touch()
        self._log.touch()
        self._worker: subprocess.Popen[bytes]

    def call(self, function: str, *numbers: int) -> dict[str, Any]:
        """Call a function of the application, and return its `jobs` and `seconds`.

        Raises:
            BenchError: The function failed. The message is the last line of its traceback.
        """
        done = subprocess.run(
            [self._python, "-m", self._library.module, function, *map(str, numbers)],
            cwd=self._folder, env=self._environment(), capture_output=True, text=True,
            timeout=_CALL_TIMEOUT_S, check=False,
        )  # fmt: skip
        if done.returncode:
            raise BenchError(done.stderr.strip().rpartition("\n")[2])
        result: dict[str, Any] = json.loads(done.stdout)
        return result

    @contextmanager
    def working(self) -> Iterator[None]:
        """Run a worker, and stop it in an orderly way at the end."""
        self._start_worker()
        try:
            yield
            self._worker.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._worker.wait(_STOP_TIMEOUT_S)
        finally:
            self._kill_worker()

    def wait(self, jobs: int | None, quiet_s: float) -> None:
        """Supervise the worker until `jobs` distinct jobs have run, or none has for `quiet_s`."""
        seen, deadline = -1, 0.0
        while (ran := len(self.runs())) != seen or time.monotonic() < deadline:
            if jobs is not None and ran >= jobs:
                return
            if ran != seen:
                seen, deadline = ran, time.monotonic() + quiet_s
            if self._worker.poll() is not None:
                self.exits += 1
                self._kill_worker()
                self._start_worker()
            time.sleep(_POLL_S)

    def runs(self) -> dict[int, list[float]]:
        """Return the times at which each job has run, in seconds since the epoch."""
        runs: dict[int, list[float]] = {}
        for line in self._runs.read_text().split("\n")[:-1]:
            number, when = line.split()
            runs.setdefault(int(number), []).append(float(when))
        return runs

    def errors(self) -> Counter[str]:
        """Count the errors in the workers' log."""
        return Counter(_ERROR.findall(self._log.read_text(errors="replace")))

    def _environment(self) -> dict[str, str]:
        options = {"socket_timeout": self.socket_timeout_s} if self.socket_timeout_s else {}
        settings = {"nodes": [(HOST, port) for port in self._ports], "options": options}
        return os.environ | {"PYTHONPATH": str(_ROOT), "BENCH_JOB_SETTINGS": json.dumps(settings)}

    def _start_worker(self) -> None:
        words = self._library.worker.format(self._library.module).split()
        with self._log.open("ab") as log:
            self._worker = subprocess.Popen(
                [self._python, "-m", *words], cwd=self._folder, env=self._environment(),
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip

    def _kill_worker(self) -> None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._worker.pid, signal.SIGKILL)
        self._worker.wait()
