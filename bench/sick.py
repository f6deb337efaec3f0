"""Measures what one sick node costs the clients, compared with the same node when it is dead.

Invariants:
- Operations start at a fixed rate, and latency counts from the scheduled start.
- Failures count from the start of the sickness, and latencies from two seconds later.
- Each sickness is compared with a run just before it, in which the same node of the same cluster
  was dead. Only sicknesses of the network run through the test kit's proxies.
- etcd's sick member is its leader.

The sicknesses are those of the tests, so this module needs the development environment.
"""

from __future__ import annotations

import dataclasses
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median_high
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from bench import driver, report
from bench.driver import Load
from bench.filled import fill, let_rest
from bench.peers.processes import program
from bench.target import BenchError, Wanted, starter
from kvclient.testing import Cluster
from kvnode.bench.results import RunResults
from kvnode.bench.workers import Generator, working
from kvnode.bench.workload import Job
from kvnode.cli.cluster.local import LocalCluster
from tests.support.processes.sicknesses import SICK, SICKNESSES, in_background

Row = dict[str, Any]
_GRACE_S = 2.0
_VALUE_BYTES = 100
_SEED = 1
_CONVERGED_S = 3_600.0
_FAILURES = ("failed", "dead failed")
"""The columns with a count of failed operations and its total."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of the benchmark."""

    rate: float
    seconds: float
    keys: int
    """The keys in the cluster, which a wiped or joining node has to receive."""
    nodes: int
    rounds: int
    parent: Path | None

    def job(self, keys: int) -> Job:
        """Return the load: half gets and half puts, on uniformly chosen keys."""
        return Job(
            workload="a", draw="uniform", value_bytes=_VALUE_BYTES, keys=keys, seed=_SEED,
            in_flight=round(self.rate * self.seconds), rate=self.rate, seconds=self.seconds,
        )  # fmt: skip


class _Run(NamedTuple):
    failed: int
    operations: int
    """All operations since the sickness began, including the failed ones."""
    later: RunResults


def _during(sickness: AbstractContextManager[None], load: Load, job: Job) -> _Run:
    with sickness:
        onset = load.run(dataclasses.replace(job, seconds=_GRACE_S, tag="onset")).tally
        later = load.run(job).tally
    failed = onset.faults.total() + later.faults.total()
    return _Run(failed, failed + onset.operations + later.operations, later)


def _row(store: str, name: str, sick: _Run, dead: _Run) -> Row:
    row: Row = {"store": store, "sickness": name}
    for column, run in zip(_FAILURES, (sick, dead), strict=True):
        row[column] = run.failed, run.operations
    for call, kind in (("get", "read"), ("put", "update")):
        p50, p99, dead_p99 = (
            run.latency[kind].quantile(share) / 1e6 if kind in run.latency else float("inf")
            for run, share in ((sick.later, 0.5), (sick.later, 0.99), (dead.later, 0.99))
        )
        row[f"{call} p50 ms"], row[f"{call} p99 ms"] = round(p50, 1), round(p99, 1)
        row[f"{call} p99 / dead"] = round(p99 / dead_p99, 1)
    return row


# ---- kvnode ----


@contextmanager
def _wiped(cluster: Cluster, _plan: Plan) -> Iterator[None]:
    cluster.wipe(SICK)
    cluster.revive(SICK)
    yield


@contextmanager
def _long_absent(cluster: Cluster, plan: Plan) -> Iterator[None]:
    cluster.kill(SICK)
    with cluster.client(timeout=60) as db:
        db.put_many({f"missed{key}": bytes(_VALUE_BYTES) for key in range(plan.keys // 4)})
    cluster.revive(SICK)
    yield


@contextmanager
def _joining(cluster: Cluster, _plan: Plan) -> Iterator[None]:
    with in_background(cluster.async_change(f"add {cluster.newcomers[0]}")):
        yield


_CATCHING_UP = {"wiped": _wiped, "long_absent": _long_absent, "joining": _joining}
"""These replace the tests' forms of the same sicknesses, which slow the repair down."""
NAMES = tuple(name for name in SICKNESSES if name != "dead")


def _kvnode(plan: Plan, name: str) -> Row:
    sickness, is_catching_up = SICKNESSES[name], name in _CATCHING_UP
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(dir=plan.parent))) / "cluster"
        at_full_speed = dataclasses.replace(sickness, is_catching_up=False)
        cluster, _ = stack.enter_context(
            at_full_speed.cluster(plan.nodes, directory, links="link" in name)
        )
        job = plan.job(plan.keys if is_catching_up else min(plan.keys, 10_000))
        cluster.kill(*cluster.ids, signal=signal.SIGTERM)
        fill(LocalCluster.open(directory), job.keys, _VALUE_BYTES, _SEED)
        cluster.start()
        let_rest({node: pid for node in cluster.ids if (pid := cluster.pid(node))})
        load = stack.enter_context(working(Generator(where=cluster.seeds)))
        dead = _during(SICKNESSES["dead"].cause(cluster, SICK), load, job)
        with cluster.client() as db:
            db.wait_converged(timeout=_CONVERGED_S)
            load.run(dataclasses.replace(job, seconds=_GRACE_S, tag="healthy"))
            if not is_catching_up:
                return _row("kvnode", name, _during(sickness.cause(cluster, SICK), load, job), dead)
            sick = _during(_CATCHING_UP[name](cluster, plan), load, job)
            if db.transfers().is_over and db.convergence().is_reached:
                raise BenchError(f"{name}: the node caught up during the run; pass more --keys")
        return _row("kvnode", name, sick, dead)


# ---- etcd ----


@contextmanager
def _signalled(number: int, pid: int) -> Iterator[None]:
    os.kill(pid, number)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGKILL)


@contextmanager
def _stalled_syncs(pid: int) -> Iterator[None]:
    """Hold every sync of a process. Go bypasses the C library, so this needs a tracer."""
    calls = "fsync,fdatasync"
    words = ["-f", "-qq", "-o", os.devnull, "-p", str(pid), "-e", f"trace={calls}"]
    words += ["-e", f"inject={calls}:delay_enter=3600s"]
    with subprocess.Popen([program("strace", "strace"), *words]) as tracer:
        try:
            yield
            if tracer.poll() is not None:
                raise BenchError("strace could not stall etcd's disk; run this as root")
        finally:
            tracer.kill()


_ETCD: dict[str, Callable[[int], AbstractContextManager[None]]] = {
    "dead": partial(_signalled, signal.SIGKILL),
    "frozen": partial(_signalled, signal.SIGSTOP),
    "stalled_syncs": _stalled_syncs,
}


def _etcd(plan: Plan, name: str) -> Row:
    dead = _run_etcd(plan, "dead")
    return _row("etcd", name, _run_etcd(plan, name), dead)


def _run_etcd(plan: Plan, name: str) -> _Run:
    job = plan.job(min(plan.keys, 10_000))
    with (
        starter("etcd")(Wanted(parent=plan.parent)) as target,
        working(Generator(where=target.where, adapter=target.adapter)) as load,
    ):
        load.run(driver.loading(dataclasses.replace(job, in_flight=1)))
        return _during(_ETCD[name](*target.victims()), load, job)


_STORES = {"kvnode": _kvnode, "etcd": _etcd}


def measure(plan: Plan, systems: Sequence[str], names: Sequence[str]) -> Iterator[Row]:
    """Yield the medians of each store for each of the sicknesses that can be caused in it.

    Raises:
        BenchError: A store or a sickness is unknown, or a sickness ended during its run.
    """
    for given, known in ((systems, _STORES), (names, NAMES)):
        if unknown := [each for each in given if each not in known]:
            raise BenchError(f"cannot measure {unknown[0]!r}: choose from {', '.join(known)}")
    for name in names or NAMES:
        for system in systems:
            if system == "kvnode" or name in _ETCD:
                rows = [_STORES[system](plan, name) for _ in range(plan.rounds)]
                median = {column: median_high(row[column] for row in rows) for column in rows[0]}
                yield median | {column: report.out_of(*median[column]) for column in _FAILURES}
