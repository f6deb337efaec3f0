"""`kvnode bench`: measures the throughput and latency of a running cluster.

The exit status is 0 if every operation succeeded, 1 if any failed, and 130 after an interrupt.
Invalid settings are reported before the load starts. Ctrl-C ends the run and prints the results so
far. Results go to standard output and progress to standard error. The load generator is in
kvnode.bench.
"""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from types import FrameType
from typing import Any

import kvclient
from kvnode.bench import machine, summary, workers
from kvnode.bench.store import TIMEOUT_S, Options
from kvnode.bench.workers import Generator, RunMetrics, WorkerDied, Workers
from kvnode.bench.workload import WORKLOADS, Job, default_keys, key_at, populations, thread_of
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.errors import FAILED, INTERRUPTED, CommandError, UsageError, nearest
from kvnode.storage.durable import write_file

FORMAT = 1
"""The version of the JSON results."""
_LATENCIES = ("mean", *summary.QUANTILES, "max")
_COLUMNS = ("workload", "operation", "operations", "ops/s", *(f"{n} ms" for n in _LATENCIES))


def bench(arguments: Arguments) -> int:
    """Load the keys, run the workloads and print the results."""
    jobs = planned(arguments)
    where = ",".join(target.reachable(arguments))
    options = {key: getattr(arguments, key) for key in ("keyspace", "r", "w")}
    options |= target.region_options(arguments)
    options = {key: value for key, value in options.items() if value is not None}
    interrupts.set_outcome("the run is incomplete; keys that begin with bench: stay in the cluster")
    for job in populations(jobs):
        _check_settings(where, options, job, arguments)
    if arguments.json is not None and not arguments.json.is_fifo():
        with arguments.json.open("a"):
            """Fail now if the file is not writable, rather than after a long run."""
    try:
        done = _run_jobs(Generator(where=where, options=options, processes=arguments.processes),
                          jobs, arguments)  # fmt: skip
    except WorkerDied as error:
        raise CommandError(str(error)) from error
    show(done)
    if arguments.json is not None:
        write_file(arguments.json, summary.text(document(arguments, done)))
    if len(done) < len(jobs) or not done[-1].is_whole:
        interrupts.report()
        return INTERRUPTED  # A run without results was interrupted during its warm-up.
    return FAILED if any(one.tally.faults for one in done) else 0


# ---- planning --------------------------------------------------------------------------------


def planned(arguments: Arguments) -> list[Job]:
    """Return the benchmark runs that the options request, the load phase first. Raises UsageError
    for invalid options.
    """
    for name in arguments.workload:
        if name not in WORKLOADS:
            hint = nearest(name, WORKLOADS) if len(name) > 1 else ""
            raise UsageError(
                f"unknown workload {name!r}{hint or ': choose from ' + ', '.join(WORKLOADS)}"
            )
    jobs = [_job(name, arguments) for name in arguments.workload]
    loads = [replace(job, is_load=True, rate=None, seconds=0.0) for job in populations(jobs)]
    match arguments.only:
        case "load":
            return loads
        case "run":
            return jobs
        case _:
            return [*loads, *jobs]


def _job(name: str, arguments: Arguments) -> Job:
    return Job(
        workload=name,
        draw=arguments.draw or WORKLOADS[name].draw,
        value_bytes=arguments.value_bytes,
        keys=arguments.keys or default_keys(arguments.value_bytes),
        seed=arguments.seed,
        in_flight=arguments.in_flight,
        rate=arguments.rate,
        seconds=arguments.seconds,
        tag=f"{name}{time.time_ns():x}",
    )


def _check_settings(where: str, options: Options, job: Job, arguments: Arguments) -> None:
    """Try one operation of each kind, so that an invalid keyspace, r, w or size fails early.

    Raises:
        kvclient.KVError: An operation failed.
    """
    key = key_at(0, job.value_bytes)
    thread = thread_of(0, job.value_bytes, WORKLOADS[job.workload].thread)
    with kvclient.Client(
        where, keyspace=arguments.keyspace, timeout=TIMEOUT_S, **target.region_options(arguments)
    ) as db:
        target.check_cluster(db.topology.cluster_id, arguments)
        keys = db.collection(thread) if thread else db
        if job.is_load:
            keys.put(key, bytes(job.value_bytes), w=options.get("w"))
        if keys.get(key, r=options.get("r")) is None:
            raise CommandError("the keys are not loaded: run with --only load before --only run")


# ---- the runs --------------------------------------------------------------------------------


def _run_jobs(generator: Generator, jobs: Sequence[Job], arguments: Arguments) -> list[RunMetrics]:
    done: list[RunMetrics] = []
    with workers.working(generator) as load, _stopped_by_ctrl_c(load):
        for job in jobs:
            _print_progress(_about(job))
            if not job.is_load:
                warm = replace(job, seconds=arguments.warm, tag=f"{job.tag}w")
                if not load.run(warm).is_whole:
                    break
            done.append(load.run(job, _ProgressPrinter(job)))
            if not done[-1].is_whole:
                break
    return done


@contextmanager
def _stopped_by_ctrl_c(load: Workers) -> Iterator[None]:
    """Make the first Ctrl-C end the run, and a second one end the command."""

    def stop(_number: int, _frame: FrameType | None) -> None:
        signal.signal(signal.SIGINT, before)
        load.stop()

    before = signal.signal(signal.SIGINT, stop)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


class _ProgressPrinter:
    """Prints a run's progress every second."""

    def __init__(self, job: Job) -> None:
        self._job, self._done, self._failed, self._second = job, 0, 0, 0

    def __call__(self, done: int, failed: int) -> None:
        self._second += 1
        fresh, worse = done - self._done, failed - self._failed
        self._done, self._failed = done, failed
        of = f" of {self._job.keys:,}" if self._job.is_load else ""
        line = f"{self._second:>5} s {fresh:>9,} ops/s{f'  {done:,}{of} keys' if of else ''}"
        _print_progress(line + (f"  {terminal.count(worse, 'operation')} failed" if worse else ""))


def _print_progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _about(job: Job) -> str:
    size = terminal.size(job.value_bytes)
    if job.is_load:
        return f"loading {terminal.count(job.keys, 'key')} of {size}"
    pace = f"{job.in_flight:,} in flight"
    if job.rate is not None:
        pace = f"{job.rate:,.0f} per second, at most {pace}"
    about = WORKLOADS[job.workload].about
    return f"workload {job.workload} ({about}), {job.draw} keys, {size}: {pace}, {job.seconds:g} s"


# ---- results ---------------------------------------------------------------------------------


def show(done: Sequence[RunMetrics]) -> None:
    """Print a row for each operation type of each run, followed by the failures."""
    rows = [_cells(metrics, row) for metrics in done for row in summary.rows(metrics)]
    if rows:
        terminal.table(
            _COLUMNS, rows, right=",".join(_COLUMNS[2:]), spare="mean ms,p90 ms,p99.9 ms"
        )
    for metrics in done:
        name = "loading the keys" if metrics.job.is_load else f"workload {metrics.job.workload}"
        if not metrics.is_whole:
            print(f"{name}: interrupted after {terminal.seconds(metrics.elapsed_s)}")
        if metrics.tally.faults:
            reasons = ", ".join(
                f"{n:,} {reason}" for reason, n in metrics.tally.faults.most_common()
            )
            print(f"{name}: failed operations: {reasons}")
        if metrics.tally.late.total:
            late = summary.latency_ms(metrics.tally.late)
            print(
                f"{name}: the load generator sent requests {late['p50']:.2f} ms (p50) and "
                f"{late['p99']:.2f} ms (p99) later than --rate scheduled them; the latencies "
                "above include this delay"
            )


def _cells(metrics: RunMetrics, row: dict[str, Any]) -> list[str]:
    latency = row["latency_ms"]
    return [
        _name(metrics.job),
        row["operation"],
        f"{row['operations']:,}",
        f"{row['ops_per_s']:,.0f}",
        *(f"{latency[name]:.2f}" for name in _LATENCIES),
    ]


def _name(job: Job) -> str:
    return "load" if job.is_load else job.workload


def document(arguments: Arguments, done: Sequence[RunMetrics]) -> dict[str, Any]:
    """Return the settings and full results of the runs, for the --json file."""
    settings = {name: value for name, value in vars(arguments).items() if name != "json"}
    return {
        "format": FORMAT,
        "machine": machine.describe(),
        "settings": settings,
        "runs": [summary.to_json(metrics) for metrics in done],
    }
