"""Tests of the failover benchmark, with a fake load and a sleeping process as the node."""

from __future__ import annotations

import signal
import subprocess
import sys
from dataclasses import replace

import pytest

from bench import failover
from bench.target import BenchError, Target
from kvnode.bench.workers import RunMetrics
from kvnode.bench.workload import Job
from tests.tooling.bench.results import PLAN, a_loss
from tests.unit.bench.builders import some_figures

pytestmark = pytest.mark.slow


class WaitsForTheEnd:
    """A fake load generator whose run lasts until the node has been killed."""

    pids = (1,)

    def __init__(self, node: subprocess.Popen[bytes]) -> None:
        self.node = node
        self.seen: list[tuple[bool, float | None]] = []

    def run(self, job: Job) -> RunMetrics:
        self.seen.append((job.is_load, job.rate))
        if not job.is_load:
            self.node.wait(timeout=30)
        return some_figures(job)


def test_node_is_killed_during_the_fixed_rate_run() -> None:
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]) as node:
        load = WaitsForTheEnd(node)
        target = Target(name="x", where="", pids={"n1": node.pid}, notes=("one",))
        loss = failover.lose_one(PLAN, target, load, 2)
        assert node.returncode == -signal.SIGKILL
    assert load.seen == [(True, None), (False, 100.0)]
    assert (loss.system, loss.round, loss.notes) == ("x", 2, ("one",))


def test_failover_run_in_which_no_node_was_killed_is_an_error() -> None:
    with subprocess.Popen([sys.executable, "-c", ""]) as gone:
        gone.wait()
        target = Target(name="x", where="", pids={"n1": gone.pid})
        plan = replace(PLAN, kill_after_s=0.0)
        with pytest.raises(BenchError, match="no node of x was killed"):
            failover.lose_one(plan, target, WaitsForTheEnd(gone), 0)
        with pytest.raises(BenchError, match="no node of x was killed"):
            failover.lose_one(replace(PLAN, kill_after_s=600), target, WaitsForTheEnd(gone), 0)


def test_failover_reports_failures_seconds_with_errors_and_worst_latency() -> None:
    row = failover.table([a_loss()]).splitlines()[1].split()
    assert row == ["x", "1", "3", "of", "8", "1", "0.2", "1,234", "2.00", "2.0"]
    assert failover.progress(a_loss()) == "x: 3 failed (3 Timeout), worst 1,234 ms"


def test_slow_operations_before_the_kill_are_not_part_of_the_outage() -> None:
    late = replace(a_loss(), plan=replace(PLAN, kill_after_s=0.3))
    assert late.outage()["worst_ms"] == 1234.0
    later = replace(a_loss(), plan=replace(PLAN, kill_after_s=0.4))
    assert (later.outage()["worst_ms"], later.outage()["failed"]) == (0.0, 0)
    assert later.to_json()["outage"] == later.outage()
