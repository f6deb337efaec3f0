"""Tests of reading CPU time and memory of processes."""

from __future__ import annotations

import os
import subprocess
import sys
import time

import pytest

from bench import usage
from bench.usage import Usage

pytestmark = pytest.mark.slow


def test_cpu_time_of_another_process_is_read_until_it_is_gone() -> None:
    program = "import time; print(time.process_time(), flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout is not None
        reported_s = float(child.stdout.readline())
        assert reported_s <= usage.cpu_seconds(child.pid) < reported_s + 0.05
        child.communicate(b"\n")
    with pytest.raises(OSError, match="Invalid argument"):
        usage.cpu_seconds(child.pid)


def test_busy_time_excludes_the_idle_and_guest_fields() -> None:
    ticks = os.sysconf("SC_CLK_TCK")
    spent = [1, 2, 3, 100, 200, 4, 5, 6, 50, 60]
    line = " ".join(str(seconds * ticks) for seconds in spent)
    assert usage.busy_seconds(f"cpu  {line}\ncpu0 1 2 3\n") == 1 + 2 + 3 + 4 + 5 + 6


def test_cpu_time_of_a_busy_process_is_measured() -> None:
    before = usage.read({"me": os.getpid()})
    began_s = time.process_time()
    while time.process_time() < began_s + 0.1:
        pass
    used = usage.read({"me": os.getpid()}).since(before)
    assert used.processes["me"] == pytest.approx(0.1, abs=0.05)
    assert used.machine >= used.processes["me"] - 0.05


def test_usage_since_a_reading_is_the_difference() -> None:
    earlier = Usage(processes={"n1": 1.0}, machine=10.0)
    later = Usage(processes={"n1": 1.5}, machine=12.0)
    assert later.since(earlier) == Usage(processes={"n1": 0.5}, machine=2.0)


def test_memory_is_reported_in_mebibytes() -> None:
    assert 5 < usage.resident_mib(os.getpid()) < 4096


def test_thread_wake_ups_are_counted() -> None:
    before = usage.switches(os.getpid())
    for _ in range(20):
        time.sleep(0.001)
    assert usage.switches(os.getpid()) - before >= 20
