"""Runs a store's native benchmark tool instead of the Python load generator.

These tools take a number of operations rather than a duration, so the number is derived from the
highest throughput of the earlier runs of the same kind. A short run understates the throughput.

Invariants:
- The saved histogram reproduces the percentiles that the tool reported. Latencies between two
  percentiles count as the higher one.
- The benchmark fails if the tool's output cannot be parsed or the tool does not exit.
"""

from __future__ import annotations

import importlib
import re
import resource
import subprocess
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from bench.target import BenchError, Target
from kvnode.bench.histogram import Histogram, bucket_of
from kvnode.bench.results import RunResults
from kvnode.bench.workers import RunMetrics
from kvnode.bench.workload import Job, Kind

KINDS: dict[str, Kind] = {"put": "update", "get": "read"}
"""The workloads that native tools support, and the kind of operation in each."""
_TRIED = 100
"""The minimum number of operations in the trial run that estimates the throughput."""
_TRIAL_S = 0.6
"""The minimum duration of that trial. It spans several steps of redis-benchmark's 0.25 s clock."""
_LATEST_S = 60.0
"""A run is aborted if it exceeds its planned duration by this many seconds."""


class Point(NamedTuple):
    """A point of a cumulative distribution: this many operations took at most this long."""

    operations: int
    latency_ms: float


@dataclass(frozen=True, slots=True, kw_only=True)
class ToolOutput:
    """The parsed output of a benchmark tool."""

    ops_per_s: float
    points: Sequence[Point]
    """The latency distribution in ascending order. The last point covers all operations."""


class Program(Protocol):
    """A store's native benchmark tool."""

    @property
    def notes(self) -> Sequence[str]:
        """Caveats for the results page. They replace the notes about the store's Python client."""

    def load(self, job: Job) -> None:
        """Write the keys that the tool will read."""

    def command(self, job: Job, operations: int) -> Sequence[str]:
        """Return the tool's command line."""

    def read(self, said: str, operations: int) -> ToolOutput:
        """Parse the tool's output, or raise ValueError."""


class OwnLoad:
    """A load generator for bench/driver.py that runs a native benchmark tool."""

    pids: Sequence[int] = ()
    """Empty, because each run starts a new process."""

    def __init__(self, program: Program) -> None:
        """Use `program` to generate the load."""
        self._program = program
        self.notes = program.notes
        self._rates: dict[tuple[str, int, int], float] = {}

    def run(self, job: Job) -> RunMetrics:
        """Run one job and return its metrics, or raise BenchError."""
        if job.is_load:
            self._program.load(job)
            return RunMetrics(job=job, elapsed_s=0.0, tally=RunResults(), cpu_s=0.0, client={})
        if job.workload not in KINDS or job.rate is not None:
            raise BenchError(f"--generator own supports only {' and '.join(KINDS)}, without --rate")
        kind = (job.workload, job.in_flight, job.value_bytes)
        if kind not in self._rates:
            self._rates[kind] = self._trial_rate(job)
        figures = self._run(job, max(job.in_flight, round(self._rates[kind] * job.seconds)))
        self._rates[kind] = max(self._rates[kind], figures.rate)
        return figures

    def _trial_rate(self, job: Job) -> float:
        operations = max(_TRIED, 2 * job.in_flight)
        while (trial := self._run(job, operations)).elapsed_s < _TRIAL_S:
            operations *= 4
        return trial.rate

    def _run(self, job: Job, operations: int) -> RunMetrics:
        before_s = _children_cpu_s()
        said = output(self._program.command(job, operations), job.seconds + _LATEST_S)
        try:
            told = self._program.read(said, operations)
        except ValueError as error:
            raise BenchError(f"cannot parse the output of the benchmark tool: {error}") from error
        return RunMetrics(
            job=job,
            elapsed_s=operations / told.ops_per_s,
            tally=RunResults(latency={KINDS[job.workload]: histogram(told.points)}),
            cpu_s=_children_cpu_s() - before_s,
            client={},
        )


def load_of(target: Target) -> OwnLoad:
    """Return the store's native load generator. Raise BenchError if it has none."""
    if target.generator is None:
        raise BenchError(f"{target.name} has no supported native load generator")
    module, _, name = target.generator.partition(":")
    program: Program = getattr(importlib.import_module(module), name)(target.where)
    return OwnLoad(program)


def histogram(points: Iterable[Point]) -> Histogram:
    """Build a histogram from cumulative points. Values between two points count as the higher."""
    counts: dict[str, int] = {}
    seen = 0
    for operations, latency_ms in points:
        if operations > seen:
            bucket = str(bucket_of(round(latency_ms * 1e6)))
            counts[bucket] = counts.get(bucket, 0) + operations - seen
            seen = operations
    return Histogram.from_json(counts)


def output(command: Sequence[str], timeout_s: float) -> str:
    """Run a program and return its stdout. Raise BenchError if it fails or times out."""
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=timeout_s, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise BenchError(f"{command[0]} did not exit within {timeout_s:.0f} s") from error
    if done.returncode:
        lines = (done.stdout + done.stderr).strip().splitlines()
        raise BenchError(f"{command[0]}: {lines[-1] if lines else 'failed with no output'}")
    return done.stdout


def number(pattern: str, said: str) -> float:
    """Return the number in the pattern's first group. Raise ValueError if there is no match."""
    found = re.search(pattern, said)
    if found is None:
        raise ValueError(f"no match for {pattern!r}")
    return float(found[1])


def _children_cpu_s() -> float:
    """Return the total CPU time of exited child processes. Its growth in a run is the tool's."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
