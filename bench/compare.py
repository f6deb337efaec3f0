"""Compares the performance of two checkouts, to judge a change.

Each checkout runs its own nodes, client and load generator. Both clusters stay up on the same
machine and are measured alternately.

Each round measures a metric on both checkouts back to back, and the order alternates between
rounds. The report gives the median values and the median of the per-round ratios, so that a
temporary slowdown of the machine affects both checkouts.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from bench import usage
from bench.driver import Load, in_turn, loading
from bench.report import aligned
from bench.target import BenchError, Target
from kvnode.bench import summary
from kvnode.bench.workers import Generator, RunMetrics, working
from kvnode.bench.workload import BATCH, Job, default_keys

_SERVE = """\
import json, pathlib, signal, sys
from bench.cluster import started
from bench.target import Wanted
signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # Exiting stops the nodes.
with started(Wanted(parent=pathlib.Path(sys.argv[1]) if sys.argv[1] else None)) as target:
    print(json.dumps([target.where, dict(target.pids)]), flush=True)
    sys.stdin.readline()
"""
_COMMIT = "from kvnode.bench import machine; print(machine.describe()['commit'])"
_MEGABYTE = 1_000_000
_MEGABYTES_PER_S = 10.0
_GETS_PER_S = 500.0
"""The rate of gets that run alongside the large puts. It is low enough not to saturate the CPU."""
_WARM_SHARE = 0.25


@dataclass(frozen=True, slots=True, kw_only=True)
class Side:
    """A checkout's running cluster and its load generators."""

    pids: Mapping[str, int]
    load: Load
    beside: Load
    """A second load generator, for concurrent background load."""


class Figure(NamedTuple):
    """A metric that is measured on both checkouts."""

    about: str
    measure: Callable[[Side, float], float]
    """Measures the metric on one checkout for the given number of seconds."""
    least: float = 0.0
    """The lower bound of the target for new/old, or 0 if there is none. `most` is the upper
    bound.
    """
    most: float = 0.0


class Row(NamedTuple):
    """The result for one metric."""

    name: str
    old: float
    new: float
    ratio: float
    quartiles: tuple[float, float]


def _job(workload: str, in_flight: int, seconds: float, **more: Any) -> Job:
    value_bytes = more.pop("value_bytes", 100)
    return Job(
        workload=workload,
        draw="uniform",
        value_bytes=value_bytes,
        keys=default_keys(value_bytes),
        seed=1,
        in_flight=in_flight,
        seconds=seconds,
        **more,
    )


def _run(load: Load, job: Job) -> RunMetrics:
    figures = load.run(job)
    if faults := figures.tally.faults:
        raise BenchError(f"{job.workload}, {job.in_flight:,} in flight: failed with {dict(faults)}")
    return figures


def _latency_ms(figures: RunMetrics, quantile: str) -> float:
    return summary.latency_ms(figures.tally.all_latencies())[quantile]


def _lone(workload: str) -> Callable[[Side, float], float]:
    """Return a function that measures the median latency with one operation in flight, in ms."""
    return lambda side, seconds: _latency_ms(_run(side.load, _job(workload, 1, seconds)), "p50")


def _cost(workload: str, in_flight: int, value_bytes: int = 100) -> Callable[[Side, float], float]:
    """Return a function that measures the CPU time per operation of nodes and client, in µs."""

    def measure(side: Side, seconds: float) -> float:
        before = usage.read(side.pids)
        figures = _run(side.load, _job(workload, in_flight, seconds, value_bytes=value_bytes))
        nodes_s = sum(usage.read(side.pids).since(before).processes.values())
        return 1e6 * (nodes_s + figures.cpu_s) / max(1, figures.tally.operations)

    return measure


def _keys(workload: str) -> Callable[[Side, float], float]:
    """Return a function that measures the throughput of batch calls, in keys per second."""
    return lambda side, seconds: BATCH * _run(side.load, _job(workload, 1, seconds)).rate


def _beside_megabytes(side: Side, seconds: float) -> float:
    """Return the factor by which concurrent 1 MB puts increase the p99 latency of gets."""
    gets = _job("get", 64, seconds, rate=_GETS_PER_S)
    alone_ms = _latency_ms(_run(side.load, gets), "p99")
    puts = _job("put", 16, 1.2 * seconds, rate=_MEGABYTES_PER_S, value_bytes=_MEGABYTE)
    with ThreadPoolExecutor(1) as other:
        putting = other.submit(_run, side.beside, puts)
        beside_ms = _latency_ms(_run(side.load, gets), "p99")
        putting.result()
    return beside_ms / alone_ms


FIGURES: dict[str, Figure] = {
    "lone-get": Figure("get, 1 in flight, p50 ms", _lone("get"), most=0.6),
    "lone-put": Figure("put, 1 in flight, p50 ms", _lone("put"), most=0.8),
    "get-16": Figure("get, 16 in flight, CPU us/op", _cost("get", 16), most=0.75),
    "get-1024": Figure("get, 1,024 in flight, CPU us/op", _cost("get", 1024), most=0.75),
    "put-1024": Figure("put, 1,024 in flight, CPU us/op", _cost("put", 1024), most=0.75),
    "put-many": Figure("put_many of 500 keys, keys/s", _keys("put-many"), least=2.0),
    "get-many": Figure("get_many of 500 keys, keys/s", _keys("get-many"), least=2.5),
    "large-get": Figure("get of 1 MB, 4 in flight, CPU us/op", _cost("get", 4, _MEGABYTE), most=1),
    "megabytes": Figure("get p99 with / without 10 MB/s of puts", _beside_megabytes),
}


def interpreter(checkout: Path) -> tuple[str, dict[str, str]]:
    """Return the Python and the environment that run a checkout's code, or raise BenchError."""
    if not (checkout / "bench" / "cluster.py").exists():
        raise BenchError(f"{checkout} is not a checkout of kvnode")
    root = checkout.resolve()
    own = root / ".venv" / "bin" / "python"
    path = os.pathsep.join(str(root / part) for part in (".", "client", "proto"))
    return str(own) if own.exists() else sys.executable, {**os.environ, "PYTHONPATH": path}


@contextmanager
def running(checkout: Path, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Run a checkout's Python with pipes. The program must exit when its input is closed."""
    python, environment = interpreter(checkout)
    with subprocess.Popen(
        [python, *arguments], cwd=checkout, env=environment, text=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE,
    ) as process:  # fmt: skip
        yield process


def commit_of(checkout: Path) -> str:
    """Return the commit of a checkout, as result files name it."""
    with running(checkout, "-c", _COMMIT) as process:
        return process.communicate()[0].strip() or "unknown"


@contextmanager
def cluster_of(checkout: Path, folder: Path | None) -> Iterator[Target]:
    """Run a three-node cluster from a checkout, or raise BenchError."""
    with running(checkout, "-c", _SERVE, str(folder or "")) as server:
        assert server.stdout is not None
        if not (line := server.stdout.readline()):
            raise BenchError(f"the cluster of {checkout} failed to start; see its output above")
        where, pids = json.loads(line)
        yield Target(name="kvnode", where=where, pids=pids)


@contextmanager
def serving(checkout: Path, folder: Path | None) -> Iterator[Side]:
    """Run a three-node cluster and two load generators from a checkout, or raise BenchError."""
    python, environment = interpreter(checkout)
    with cluster_of(checkout, folder) as target, ExitStack() as stack:
        generator = Generator(where=target.where, python=python, environment=environment)
        load, beside = (stack.enter_context(working(generator)) for _ in range(2))
        yield Side(pids=target.pids, load=load, beside=beside)


def measure(
    sides: Sequence[Side],
    names: Sequence[str],
    *,
    rounds: int,
    seconds: float,
    tell: Callable[[str], None],
) -> list[Row]:
    """Measure the named metrics on both checkouts. Raise BenchError if an operation fails."""
    for side in sides:
        _run(side.load, loading(_job("put", 64, 0.0)))
        if {"megabytes", "large-get"}.intersection(names):
            _run(side.load, loading(_job("put", 16, 0.0, value_bytes=_MEGABYTE)))
    taken: dict[str, list[tuple[float, float]]] = {name: [] for name in names}
    for number in range(rounds):
        for name in names:
            found = {}
            for place in in_turn(range(2), number):
                FIGURES[name].measure(sides[place], _WARM_SHARE * seconds)
                found[place] = FIGURES[name].measure(sides[place], seconds)
            taken[name].append((found[0], found[1]))
            tell(f"round {number + 1}  {name}  {found[0]:,.2f}  {found[1]:,.2f}")
    return [summarized(name, pairs) for name, pairs in taken.items()]


def summarized(name: str, pairs: Sequence[tuple[float, float]]) -> Row:
    """Return the medians and the ratios of each round's old and new value."""
    old, new = (statistics.median(each) for each in zip(*pairs, strict=True))
    ratios = sorted(after / before for before, after in pairs)
    quarter = len(ratios) // 4
    return Row(name, old, new, statistics.median(ratios), (ratios[quarter], ratios[-1 - quarter]))


def table(rows: Sequence[Row]) -> str:
    """Format the results as a text table, with the target for each metric."""
    head = ("figure", "old", "new", "new/old", "quartiles", "target")
    return aligned([head, *map(_cells, rows)])


def _cells(row: Row) -> tuple[str, ...]:
    about, _, least, most = FIGURES[row.name]
    wanted = f">= {least:g}" if least else f"<= {most:g}" if most else "new <= 2"
    low, high = row.quartiles
    return (
        about, f"{row.old:,.2f}", f"{row.new:,.2f}", f"{row.ratio:.3f}", f"{low:.3f}-{high:.3f}",
        wanted,
    )  # fmt: skip
