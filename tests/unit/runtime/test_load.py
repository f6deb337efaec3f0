"""Tests of the node's CPU and memory measurements."""

from __future__ import annotations

import mmap
import sys
import threading
import time
from pathlib import Path

import pytest

from kvnode.runtime.load import busy_seconds, memory_bytes, waited_seconds


def test_busy_time_includes_time_waiting_for_a_cpu(tmp_path):
    reported = tmp_path / "schedstat"
    reported.write_text("1500000000 250000000 77\n")
    assert busy_seconds(reported) == 1.75
    assert waited_seconds(reported) == 0.25


@pytest.mark.parametrize("text", [None, "", "0 0"])
def test_busy_time_falls_back_to_process_time_without_schedstat(tmp_path, text):
    reported = tmp_path / "schedstat"
    if text is not None:
        reported.write_text(text)
    before = time.process_time()
    assert before <= busy_seconds(reported) <= time.process_time()
    assert waited_seconds(reported) == 0


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells of one thread")
def test_busy_time_excludes_the_work_of_other_threads():
    def work() -> None:
        until = time.thread_time() + 0.2
        while time.thread_time() < until:
            pass
        seen.append(busy_seconds())
        own.append(busy_seconds(Path("/proc/thread-self/schedstat")))

    own: list[float] = []
    seen = [busy_seconds()]
    other = threading.Thread(target=work)
    other.start()
    other.join()
    # On a busy machine both threads wait for a CPU, but the working thread waits more.
    assert 0 <= seen[1] - seen[0] < own[0]


def test_memory_usage_falls_when_the_process_frees_memory():
    size = 64 << 20
    # The allocator may keep the memory of a freed object, but a mapping goes back to the kernel.
    with mmap.mmap(-1, size) as held:
        held[:: mmap.PAGESIZE] = b"x" * (size // mmap.PAGESIZE)
        before = memory_bytes()
    # Growth would be unreliable to test, because the kernel may page out idle memory meanwhile.
    assert 1 << 20 < memory_bytes() <= before - size // 2
