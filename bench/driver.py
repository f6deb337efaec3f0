"""Runs a benchmark: schedules the runs and measures resource usage around each.

Invariants:
- The stores run each workload in turn, and their order rotates between rounds, so that a temporary
  slowdown of the machine is spread over all stores and workloads.
- Each measured run follows an unmeasured run of the same kind. Stores that start slowly are first
  warmed up until their rates are level.
- The CPU time of the nodes is read while no operation is in flight.
"""

from __future__ import annotations

import dataclasses
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, TypeVar

from bench import profiler, usage
from bench.target import Target
from kvnode.bench import summary
from kvnode.bench.keys import Distribution
from kvnode.bench.workers import RunMetrics
from kvnode.bench.workload import WORKLOADS, Job, default_keys, populations

T = TypeVar("T")
CLIENT = "client"
_SAMPLED_LONGER_S = 1.0
"""A profiled run lasts this much longer than its recording, so the whole recording is under
load.
"""
_LEVEL_GAIN = 1.03
"""Rates are level if two passes of the warm-up beat the two before by less than this factor."""
_LEVEL_PASSES = 4
_PASSES_MAX = 14
_SYNCS = 64
_SYNC_BYTES = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The parameters of a benchmark."""

    workloads: Sequence[str]
    draw: Distribution | None
    """The key distribution, or None for each workload's default."""
    in_flight: Sequence[int]
    value_bytes: Sequence[int]
    keys: int | None
    seconds: float
    warm_s: float
    rounds: int
    seed: int
    rate: float | None = None
    profile: Path | None = None
    profile_format: profiler.Format = "raw"

    def jobs(self) -> list[Job]:
        """Return the runs of one round."""
        return [
            Job(
                workload=workload,
                draw=self.draw or WORKLOADS[workload].draw,
                in_flight=in_flight,
                rate=self.rate,
                value_bytes=value_bytes,
                keys=self.keys or default_keys(value_bytes),
                seconds=self.seconds,
                seed=self.seed,
            )
            for value_bytes in self.value_bytes
            for workload in self.workloads
            for in_flight in self.in_flight
        ]


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The measurements of one run against one store."""

    system: str
    round: int
    figures: RunMetrics
    cpu_s: dict[str, float]
    """CPU seconds by process: CLIENT, and each node if the benchmark started the cluster."""
    others_s: float
    """CPU seconds that unrelated processes used during the run. This is a measure of noise."""
    resident_mib: dict[str, float]

    @property
    def job(self) -> Job:
        """The job that was run."""
        return self.figures.job

    def cpu_us(self, process: str) -> float:
        """Return the microseconds of CPU time that a process spent on one operation."""
        return self.cpu_s[process] / max(1, self.figures.tally.operations) * 1e6

    def to_json(self) -> dict[str, Any]:
        """Return the result as a JSON object."""
        return summary.to_json(self.figures) | {
            "system": self.system,
            "round": self.round,
            "cpu_s": self.cpu_s,
            "others_s": self.others_s,
            "resident_mib": self.resident_mib,
        }


class Load(Protocol):
    """The interface of a load generator."""

    @property
    def pids(self) -> Sequence[int]:
        """The ids of the load generator's processes."""

    def run(self, job: Job) -> RunMetrics:
        """Run one job and return its metrics."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Side:
    """A store, and the load generator that is connected to it."""

    target: Target
    load: Load
    notes: list[str] = dataclasses.field(default_factory=list)
    """Caveats that `measure` adds to those of the target."""


def measure(settings: Settings, sides: Sequence[Side], tell: Callable[[Result], None]) -> list[
    Result
]:  # fmt: skip
    """Load the keys and run all rounds. Pass each result to the callback, and return them all."""
    jobs = settings.jobs()
    for job in populations(jobs):
        for side in sides:
            side.load.run(loading(job))
    for side in sides:
        if side.target.settle_s and settings.warm_s:
            side.notes.append(_warm_until_level(side, jobs))
    results = []
    for number in range(settings.rounds):
        for place, job in enumerate(jobs):
            for side in in_turn(sides, number):
                tag = f"{number}.{place}"
                side.load.run(dataclasses.replace(job, seconds=settings.warm_s, tag=f"{tag}w"))
                results.append(_measured(settings, side, dataclasses.replace(job, tag=tag), number))
                tell(results[-1])
    return results


def loading(job: Job) -> Job:
    """Return the job that loads the keys which `job` needs."""
    many = max(64, job.in_flight)
    return dataclasses.replace(job, is_load=True, rate=None, seconds=0.0, in_flight=many)


def _warm_until_level(side: Side, jobs: Sequence[Job]) -> str:
    """Run all workloads in unmeasured passes until their rates stop rising, and return a note."""
    pass_s = side.target.settle_s
    short = [dataclasses.replace(job, seconds=pass_s / len(jobs)) for job in jobs]
    means: list[float] = []
    for number in range(1, _PASSES_MAX + 1):
        runs = [
            side.load.run(dataclasses.replace(job, tag=f"settle{number}.{place}"))
            for place, job in enumerate(short)
        ]
        means.append(statistics.geometric_mean(max(1.0, run.rate) for run in runs))
        if is_level := _is_level(means):
            break
    outcome = "until its rates were level" if is_level else "but its rates were **still rising**"
    latest = " / ".join(f"{mean:,.0f}" for mean in means[-_LEVEL_PASSES:])
    return (
        f"warmed up for {len(means) * pass_s:g} s, {outcome} "
        f"(geometric means of the last passes: {latest} ops/s)"
    )


def _is_level(rates: Sequence[float]) -> bool:
    return len(rates) >= _LEVEL_PASSES and max(rates[-2:]) < _LEVEL_GAIN * max(rates[-4:-2])


def in_turn(sides: Sequence[T], number: int) -> Sequence[T]:
    """Rotate the order for round `number`, because a run is affected by the one before it."""
    first = number % len(sides)
    return [*sides[first:], *sides[:first]]


def _measured(settings: Settings, side: Side, job: Job, number: int) -> Result:
    processes = {**side.target.pids, **_clients(side.load.pids)}
    before, began_s = usage.read(processes), time.monotonic()
    with _profiled(settings, processes, f"{side.target.name}-{_name(job)}", number):
        figures = side.load.run(_stretched(settings, job))
    used, took_s = usage.read(processes).since(before), time.monotonic() - began_s
    nodes = {name: used.processes[name] for name in side.target.pids}
    # A generator that runs as a short-lived process is not in `used`, and reports its own CPU time.
    client_s = max(figures.cpu_s, sum(used.processes.values()) - sum(nodes.values()))
    others_s = max(0.0, used.machine - sum(nodes.values()) - client_s)
    return Result(
        system=side.target.name,
        round=number,
        figures=dataclasses.replace(figures, job=job),
        cpu_s={**nodes, CLIENT: figures.cpu_s},
        # Scale down, to exclude the time that the generator took to start.
        others_s=others_s * min(1.0, figures.elapsed_s / took_s),
        resident_mib={name: usage.resident_mib(pid) for name, pid in processes.items()},
    )


def _clients(pids: Sequence[int]) -> Mapping[str, int]:
    return {f"{CLIENT}{number or ''}": pid for number, pid in enumerate(pids)}


def _name(job: Job) -> str:
    return f"{job.workload}-{job.in_flight}-{job.value_bytes}B"


def _profiled(
    settings: Settings, processes: dict[str, int], name: str, number: int
) -> AbstractContextManager[None]:
    """Return a context that records profiles, if they were requested and this is the first
    round.
    """
    if settings.profile is None or number:
        return nullcontext()
    return profiler.recording(
        processes,
        folder=settings.profile,
        name=name,
        seconds=settings.seconds,
        form=settings.profile_format,
    )


def _stretched(settings: Settings, job: Job) -> Job:
    if settings.profile is None:
        return job
    return dataclasses.replace(job, seconds=job.seconds + _SAMPLED_LONGER_S)


def sync_p50_ms(folder: Path) -> float:
    """Return the median time of an fdatasync after appending 4 KiB to a file in `folder`."""
    took_s = []
    with tempfile.TemporaryFile(buffering=0, dir=folder) as file:
        for _ in range(_SYNCS):
            file.write(b"\0" * _SYNC_BYTES)
            began_s = time.perf_counter()
            os.fdatasync(file.fileno())
            took_s.append(time.perf_counter() - began_s)
    return statistics.median(took_s) * 1e3
