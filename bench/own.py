"""A store's own load generator in place of ours: a program that comes with it.

Decides how long it runs and what is made of its words. Such programs take a number of operations,
not a time, so a run is as many as the last one of its kind did in that time. Laws: the percentiles
that the program told are those of the histogram that is kept; between two of them it holds the
higher; a program that says nothing of use, or does not end, ends the benchmark. Held by
tests/unit/bench/test_own.py. Leaves out what each program is asked: bench/peers/own_*.py.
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
"""What these programs can be asked, of our workloads."""
_TRIED = 100
"""Operations at least, two of each caller, to learn how many to ask for."""
_LATEST_S = 60.0
"""A run that takes so much longer than it should is ended."""


class Point(NamedTuple):
    """So many of a run's operations took at most so long."""

    operations: int
    latency_ms: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Told:
    """What a program said of a run."""

    ops_per_s: float
    points: Sequence[Point]
    """In ascending order; the last is of all."""


class Program(Protocol):
    """A store's load generator."""

    @property
    def notes(self) -> Sequence[str]:
        """What a reader of its figures must know, in place of what our client's need."""

    def load(self, job: Job) -> None:
        """Put what its reads will ask for."""

    def command(self, job: Job, operations: int) -> Sequence[str]:
        """Return what starts it."""

    def read(self, said: str, operations: int) -> Told:
        """Return what its output means. Raises: ValueError."""


class OwnLoad:
    """Carries out runs by such a program: see bench/driver.py."""

    pids: Sequence[int] = ()
    """None that lasts from run to run."""

    def __init__(self, program: Program) -> None:
        """Ask by `program`."""
        self._program = program
        self.notes = program.notes
        self._rates: dict[tuple[str, int, int], float] = {}

    def run(self, job: Job) -> RunMetrics:
        """Carry out one run. Raises: BenchError."""
        if job.is_load:
            self._program.load(job)
            return RunMetrics(job=job, elapsed_s=0.0, tally=RunResults(), cpu_s=0.0, client={})
        if job.workload not in KINDS or job.rate is not None:
            raise BenchError(f"--generator own is for {' and '.join(KINDS)} without --rate")
        kind = (job.workload, job.in_flight, job.value_bytes)
        if kind not in self._rates:
            self._rates[kind] = self._run(job, max(_TRIED, 2 * job.in_flight)).rate
        figures = self._run(job, max(job.in_flight, round(self._rates[kind] * job.seconds)))
        self._rates[kind] = figures.rate
        return figures

    def _run(self, job: Job, operations: int) -> RunMetrics:
        before_s = _children_cpu_s()
        said = output(self._program.command(job, operations), job.seconds + _LATEST_S)
        try:
            told = self._program.read(said, operations)
        except ValueError as error:
            raise BenchError(f"cannot read what the generator said: {error}") from error
        return RunMetrics(
            job=job,
            elapsed_s=operations / told.ops_per_s,
            tally=RunResults(latency={KINDS[job.workload]: histogram(told.points)}),
            cpu_s=_children_cpu_s() - before_s,
            client={},
        )


def load_of(target: Target) -> OwnLoad:
    """Return the store's own load generator. Raises: BenchError, if it has none."""
    if target.generator is None:
        raise BenchError(f"{target.name} has no load generator of its own that we know of")
    module, _, name = target.generator.partition(":")
    program: Program = getattr(importlib.import_module(module), name)(target.where)
    return OwnLoad(program)


def histogram(points: Iterable[Point]) -> Histogram:
    """Return a histogram with these points: what lies between two of them counts as the higher."""
    counts: dict[str, int] = {}
    seen = 0
    for operations, latency_ms in points:
        if operations > seen:
            bucket = str(bucket_of(round(latency_ms * 1e6)))
            counts[bucket] = counts.get(bucket, 0) + operations - seen
            seen = operations
    return Histogram.from_json(counts)


def output(command: Sequence[str], timeout_s: float) -> str:
    """Return what a program says. Raises: BenchError, if it fails or does not end."""
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=timeout_s, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise BenchError(f"{command[0]} did not end within {timeout_s:.0f} s") from error
    if done.returncode:
        lines = (done.stdout + done.stderr).strip().splitlines()
        raise BenchError(f"{command[0]}: {lines[-1] if lines else 'failed without a word'}")
    return done.stdout


def number(pattern: str, said: str) -> float:
    """Return the number that a pattern finds. Raises: ValueError."""
    found = re.search(pattern, said)
    if found is None:
        raise ValueError(f"nothing like {pattern!r} in it")
    return float(found[1])


def _children_cpu_s() -> float:
    """Return the CPU time of all children that have ended: between two runs, the generator's."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
