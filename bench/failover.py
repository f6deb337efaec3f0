"""Measures what clients see when a node is killed with SIGKILL under a steady load.

Invariants:
- Operations start at a fixed rate, and latency counts from the scheduled start, so operations that
  are due during an outage are included.
- The node that is killed is the one whose loss hurts most: the leader, if the store has one.
- The killed node is not restarted.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from bench import driver, report
from bench.driver import Load
from bench.target import BenchError, Target
from kvnode.bench import summary
from kvnode.bench.results import WINDOW_MS
from kvnode.bench.workers import RunMetrics
from kvnode.bench.workload import Job

FORMAT = 2
WORKLOAD = "a"
VALUE_BYTES = 100
_COLUMNS = ("store", "round", "failed", "error s", "stall s", "worst ms", "p50 ms", "p99.9 ms")


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of a failover test."""

    rate: float
    """Operations per second. This should be well below the capacity of the slowest store."""
    seconds: float
    kill_after_s: float
    in_flight: int | None
    """The limit on concurrent operations. None means that stuck operations never delay new ones."""
    keys: int
    seed: int

    def job(self) -> Job:
        """Return the load: half reads and half updates, with uniformly distributed keys."""
        return Job(
            workload=WORKLOAD,
            draw="uniform",
            value_bytes=VALUE_BYTES,
            keys=self.keys,
            seed=self.seed,
            in_flight=self.in_flight or round(self.rate * self.seconds),
            rate=self.rate,
            seconds=self.seconds,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Loss:
    """The result of one failover test."""

    system: str
    round: int
    plan: Plan
    figures: RunMetrics
    notes: Sequence[str]

    def outage(self) -> dict[str, float]:
        """Summarize the failures and latencies from the kill onwards."""
        # The run's clock starts slightly after the kill timer, so the outage can begin one window
        # early.
        first = max(0, int(self.plan.kill_after_s * 1000 / WINDOW_MS) - 1)
        windows = self.figures.tally.windows[first:]
        return summary.outage(windows) | {"total": sum(one.done + one.failed for one in windows)}

    def to_json(self) -> dict[str, Any]:
        """Return the result as a JSON object."""
        told: dict[str, Any] = {
            "system": self.system,
            "round": self.round,
            "notes": list(self.notes),
        }
        told["kill_after_s"] = self.plan.kill_after_s
        return told | summary.to_json(self.figures) | {"outage": self.outage()}


def lose_one(plan: Plan, target: Target, load: Load, number: int) -> Loss:
    """Load the keys, run the workload, and kill a node while it runs.

    Raises:
        BenchError: No node was killed, so the run measured no failover.
    """
    job = plan.job()
    load.run(driver.loading(dataclasses.replace(job, in_flight=1)))
    if target.settle_s:
        load.run(dataclasses.replace(job, seconds=target.settle_s, tag="settle"))
    victims, killed = list(target.victims()), list[int]()
    timer = threading.Timer(plan.kill_after_s, _kill, [victims, killed])
    timer.start()
    try:
        figures = load.run(job)
    finally:
        timer.cancel()
        timer.join()
    if killed != victims:
        raise BenchError(
            f"no node of {target.name} was killed: the run ended first, or the node had already "
            "exited"
        )
    return Loss(system=target.name, round=number, plan=plan, figures=figures, notes=target.notes)


def _kill(pids: Sequence[int], killed: list[int]) -> None:
    """Kill the processes and append each to `killed`. Runs in a timer thread, so it cannot
    raise.
    """
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
            killed.append(pid)


def table(losses: Sequence[Loss]) -> str:
    """Format the results as a text table."""
    return report.aligned([_COLUMNS, *map(_cells, losses)])


def _cells(loss: Loss) -> list[str]:
    outage = loss.outage()
    latency = summary.latency_ms(loss.figures.tally.all_latencies())
    return [
        loss.system,
        str(loss.round + 1),
        report.out_of(outage["failed"], outage["total"]),
        f"{outage['error_s']:.0f}",
        f"{outage['silent_s']:.1f}",
        f"{outage['worst_ms']:,.0f}",
        f"{latency['p50']:.2f}",
        f"{latency['p99.9']:.1f}",
    ]


def progress(loss: Loss) -> str:
    """Return a progress line for a finished failover test."""
    reasons = ", ".join(f"{n} {why}" for why, n in loss.figures.tally.faults.most_common())
    outage = loss.outage()
    told = f"{outage['failed']:,.0f} failed ({reasons or 'none'})"
    return f"{loss.system}: {told}, worst {outage['worst_ms']:,.0f} ms"


def document(
    *, machine: dict[str, Any], settings: dict[str, Any], results: Sequence[Loss]
) -> dict[str, Any]:
    """Return the JSON document with the results of all failover tests."""
    return {
        "format": FORMAT,
        "kind": "failover",
        "machine": machine,
        "settings": settings,
        "runs": [one.to_json() for one in results],
    }
