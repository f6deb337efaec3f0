"""Runs the plans of many seeds, optionally in several processes, and sums up the results.

The worker function is here because worker processes must be able to import it with any start
method, which is not possible from a package's `__main__`.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from tests.sim.checks.excuses import format_counts
from tests.sim.run import Verdict, run
from tests.sim.workloads.generate import generate


@dataclass(slots=True)
class Sum:
    """The totals of many runs."""

    runs: int = 0
    simulated_us: int = 0
    cpu_s: float = 0.0
    operations: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    excuses: Counter[str] = field(default_factory=Counter)
    violations: dict[int, str] = field(default_factory=dict)

    def add(self, verdict: Verdict) -> None:
        """Add one run to the totals."""
        self.runs += 1
        self.simulated_us += verdict.simulated_us
        self.cpu_s += verdict.cpu_s
        self.operations += verdict.operations
        self.faults += verdict.faults
        self.excuses += verdict.excuses
        if verdict.violation is not None:
            self.violations[verdict.seed] = verdict.violation.invariant

    def lines(self) -> list[str]:
        """Return the totals as lines of text, the overall summary last."""
        hours, speed = self.simulated_us / 3.6e9, self.simulated_us / 1e6 / max(self.cpu_s, 0.001)
        outcomes = ", ".join(f"{count:,} {name}" for name, count in self.operations.most_common())
        faults = ", ".join(f"{count:,} {name}" for name, count in self.faults.most_common())
        took = f"{self.cpu_s:,.0f} s of CPU ({speed:.0f} simulated seconds a second)"
        runs = f"{self.runs:,} runs, {hours:.2f} simulated hours in {took}"
        return [
            f"{self.operations.total():,} operations: {outcomes}",
            f"{self.faults.total():,} faults: {faults}",
            format_counts(self.excuses),
            *(f"violation: seed {seed}: {name}" for seed, name in sorted(self.violations.items())),
            f"{runs}: {len(self.violations)} violations",
        ]


def verdicts(seeds: Iterable[int], *, jobs: int, overrides: dict[str, Any]) -> Iterator[Verdict]:
    """Run the plans of these seeds, at most `jobs` at a time, and yield verdicts as they finish.

    `overrides` are keyword arguments for `generate`.
    """
    work = partial(_run_seed, overrides=overrides)
    if jobs == 1:
        yield from map(work, seeds)
        return
    left = iter(seeds)
    with ProcessPoolExecutor(jobs) as pool:
        running: set[Future[Verdict]] = set()
        while True:
            for seed in itertools.islice(left, jobs - len(running)):
                running.add(pool.submit(work, seed))
            if not running:
                return
            done, running = wait(running, return_when=FIRST_COMPLETED)
            for future in done:
                yield future.result()


def _run_seed(seed: int, *, overrides: dict[str, Any]) -> Verdict:
    return run(generate(seed, **overrides))
