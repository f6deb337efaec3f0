"""Tests of managing another store's processes, with processes that only sleep."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from bench.peers import processes
from bench.target import BenchError

pytestmark = pytest.mark.slow

SLEEP = [sys.executable, "-c", "import time; print('up', flush=True); time.sleep(600)"]
DEAF = """
import signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
open("deaf", "w")
time.sleep(600)
"""


def test_processes_and_directory_are_cleaned_up_after_an_exception(tmp_path: Path) -> None:
    pids: dict[str, int] = {}

    def fail() -> None:
        with processes.processes("x", tmp_path) as running:
            running.start("one", SLEEP)
            running.start("two", SLEEP)
            pids.update(running.pids)
            raise KeyError

    with pytest.raises(KeyError):
        fail()
    assert list(tmp_path.iterdir()) == []
    assert [Path(f"/proc/{pid}").exists() for pid in pids.values()] == [False, False]


def test_process_that_ignores_sigterm_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processes, "_STOP_TIMEOUT_S", 0.2)
    with processes.processes("x", tmp_path) as running:
        running.start("one", [sys.executable, "-c", DEAF])
        running.wait("it is deaf", (running.folder / "deaf").exists)
        (pid,) = running.pids.values()
    assert not Path(f"/proc/{pid}").exists()


def test_unexpected_exit_is_reported_with_the_end_of_the_log(tmp_path: Path) -> None:
    with processes.processes("x", tmp_path) as running:
        running.start("one", [sys.executable, "-c", "print('no such port'); raise SystemExit(3)"])
        with pytest.raises(BenchError, match="one exited unexpectedly: no such port"):
            running.wait("a response", lambda: False)
