"""Tests of how bench/timeline.py reads and summarizes the output of perf."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bench import timeline

SCRIPT = """\
 7/7  1.000000: PERF_RECORD_SWITCH IN
 8/8  1.000100: PERF_RECORD_SWITCH OUT preempt
 8/9  1.000200: syscalls:sys_enter_fdatasync: fd: 0x00000005
the rest of a written buffer
 5/5  1.000250: PERF_RECORD_SWITCH OUT
 8/9  1.000300: syscalls:sys_exit_fdatasync: 0x0
 8/9  1.000900: PERF_RECORD_SWITCH OUT
"""
STEPS = list(timeline.parse(SCRIPT, {7: "client", 8: "n1"}))


def rows(table: str) -> list[str]:
    return [" ".join(line.split()) for line in table.splitlines()[1:]]


def test_timeline_has_the_steps_of_the_named_processes_during_the_operation() -> None:
    assert rows(timeline.timeline(STEPS, 1.00005, 1.0005)) == [
        "50 loop: preempted",
        "150 thread: fdatasync",
        "250 thread: synced",
    ]


def test_counts_are_per_operation_and_kind_of_thread() -> None:
    assert rows(timeline.counts(STEPS, 2)) == [
        "fdatasync 0.0 0.0 0.5",
        "preempted 0.0 0.5 0.0",
        "sleeps 0.0 0.0 0.5",
    ]


@pytest.mark.parametrize("detail", ["fd: 0x{:08x}, count: 0x1", "[FAILED TO PARSE] fd={} count=1"])
def test_write_names_its_target_where_proc_shows_it(tmp_path: Path, detail: str) -> None:
    pid = os.getpid()
    with (tmp_path / "000004.log").open("w") as log:
        line = f"{pid}/{pid} 1.0: syscalls:sys_enter_write: {detail.format(log.fileno())}"
        (step,) = timeline.parse(line, {pid: "n1"})
    assert step.action == ("write log" if Path("/proc/self/fd").exists() else "write file")
