"""Tests of the report on adding a node, which compares measurements with the plan."""

from __future__ import annotations

import pytest

import kvclient
from bench.moving import Move, figures
from kvnode.bench.results import RunResults
from kvnode.bench.workload import Kind

pytestmark = pytest.mark.slow

PLAN = kvclient.Plan(
    epoch=1, copies=128, copies_total=768, bytes=30_000_000, seconds=2, seconds_busy=5,
    memory=160 << 20, by_node={}, warnings=(), changes=(),
)  # fmt: skip


def tally(*took_ms: int, fault: str | None = None) -> RunResults:
    made = RunResults()
    for each in took_ms:
        made.record(next(iter(Kind)), 0, each * 1_000_000, None)
    if fault:
        made.record(next(iter(Kind)), 0, 1, fault)
    return made


def test_report_has_the_p99_ratio_during_rebalancing_and_the_failures() -> None:
    move = Move(PLAN, took_s=3.04, waiting_mib=60.0, peak_mib=90.2, cpu_s=1.26, stored=31_000_000)
    reported = figures(move, tally(10, 20), tally(10, 30, fault="Unavailable"))
    assert (reported["p99_ratio"], reported["failed"]) == (1.5, 1)
    assert (reported["took_s"], reported["planned_s"]) == (3.0, [2, 5])
    assert (reported["stored_bytes"], reported["planned_bytes"]) == (31_000_000, 30_000_000)
    assert (reported["newcomer_more_mib"], reported["planned_more_mib"]) == (30, 160)
