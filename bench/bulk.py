"""Measures counts, backups, joins and refills of three filled nodes, optionally under load.

    python -m bench bulk count backup --keys 5000000 --siblings 100 --rate 10
    python -m bench bulk join refill --keys 2000000 --baseline OLD

Every run starts from a copy of the same data, and is timed through the CLI. With `--baseline`,
the runs alternate with those of another checkout.
"""

from __future__ import annotations

import dataclasses
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import kvclient
from bench import report
from bench.cluster import configured, serving
from bench.filled import fill, let_rest
from kvclient.testing.ports import Ports
from kvnode.bench import workers
from kvnode.bench.results import RunResults
from kvnode.bench.workload import Job
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.ring.topology import Durability

CASES = ("count", "backup", "join", "refill")
_HERE = Path(__file__).resolve().parent.parent
_NODES, _SEED = 3, 1
_POLL_S = 0.2
_TIMEOUT_S = 3_600


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of the benchmark."""

    keys: int
    value_bytes: int
    siblings: int
    """The number of further keys that have siblings."""
    rate: float
    """The gets per second during the work, or 0 for none."""
    rounds: int
    baseline: Path | None
    parent: Path | None
    cache: Path | None
    """A directory that keeps the filled nodes for the next call, and replaces `parent`."""


def measure(plan: Plan, cases: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield the figures of each run."""
    checkouts = [_HERE, plan.baseline.resolve()] if plan.baseline else [_HERE]
    with (
        tempfile.TemporaryDirectory(prefix="kvnode-bench-", dir=plan.cache or plan.parent) as made,
        closing(Ports(_NODES + 1)) as ports,
    ):
        source = (plan.cache or Path(made)) / f"{plan.keys}x{plan.value_bytes}"
        if not source.exists():
            _create(Path(made) / "new", ports.numbers[0], plan).rename(source)
        for _ in range(plan.rounds):
            for case in cases:
                for checkout in checkouts:
                    row = {"case": case, "version": "this" if checkout is _HERE else "baseline"}
                    yield row | _run(case, checkout, source, Path(made) / "run", plan)
            checkouts.reverse()


def _create(directory: Path, port: int, plan: Plan) -> Path:
    settings = configured(_NODES, port, Durability.FSYNC)
    limits = dataclasses.replace(settings.limits, scrub_bytes_per_s=0, settle_after_ms=3_600_000)
    cluster = LocalCluster.create(directory, dataclasses.replace(settings, limits=limits))
    try:
        serving("kvnode", cluster)  # The first start initializes the data directories.
        cluster.stop()
        fill(cluster, plan.keys, plan.value_bytes, _SEED)
        let_rest(serving("kvnode", cluster).pids)
    finally:
        cluster.stop()
    return directory


def _run(case: str, checkout: Path, source: Path, directory: Path, plan: Plan) -> dict[str, Any]:
    shutil.copytree(source, directory, copy_function=_copy)
    cluster, kvnode = LocalCluster.open(directory), partial(_kvnode, checkout, directory)
    seeds = ",".join(cluster.addresses)
    try:
        kvnode("start", *cluster.nodes)
        with kvclient.Client(seeds, timeout=30) as db:
            for number in range(plan.siblings):
                context = db.put(f"siblings:{number}", b"").context
                for value in (b"a", b"b"):
                    db.put(f"siblings:{number}", value, context=context)
            if case == "refill":
                kvnode("kill", "n3")
                shutil.rmtree(cluster.nodes["n3"].folder)
            let_rest({name: pid for name, pid in cluster.pids().items() if pid})
            work: dict[str, Callable[[], str]] = {
                "count": partial(kvnode, "count"),
                "backup": partial(kvnode, "backup", str(directory / "backups")),
                "join": partial(kvnode, "add", "--yes"),
                "refill": partial(_refill, kvnode, db, plan.keys),
            }
            return _measure(work[case], seeds, plan)
    finally:
        LocalCluster.open(directory).stop()  # It may have a fourth node now.
        shutil.rmtree(directory)


def _measure(work: Callable[[], str], seeds: str, plan: Plan) -> dict[str, Any]:
    job = Job(
        workload="get", draw="uniform", value_bytes=plan.value_bytes, keys=plan.keys,
        seed=_SEED, in_flight=1_024, rate=plan.rate, seconds=1.0,
    )  # fmt: skip
    gets = RunResults()
    with workers.working(workers.Generator(where=seeds)) as load, ThreadPoolExecutor(1) as pool:
        if plan.rate:
            load.run(job)
        began = time.monotonic()
        running = pool.submit(lambda: (work(), time.monotonic() - began))
        while plan.rate and not running.done():
            gets.add(load.run(job).tally)
    output, seconds = running.result()
    failed = gets.faults.total()
    p99_ms = round(gets.all_latencies().quantile(0.99) / 1e6, 1) if gets.operations else None
    return {
        "seconds": round(seconds, 2),
        "get p99 ms": p99_ms,
        "failed gets": report.out_of(failed, failed + gets.operations) if plan.rate else None,
        "estimate": next((line.strip() for line in output.splitlines() if "idle" in line), None),
    }


def _refill(kvnode: Callable[..., str], db: kvclient.Client, keys: int) -> str:
    output, deadline = kvnode("start", "n3"), time.monotonic() + _TIMEOUT_S
    while not (status := db.status()["n3"]) or status.unproven_partitions or status.records < keys:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the refill did not finish within {_TIMEOUT_S} s")
        time.sleep(_POLL_S)
    return output


def _kvnode(checkout: Path, directory: Path, *words: str) -> str:
    """Run a command of a checkout on the cluster, and return its output."""
    path = os.pathsep.join(str(checkout / each) for each in ("", "client", "proto"))
    command = [sys.executable, "-m", "kvnode.cli.main", *words, "--data", str(directory)]
    environment = os.environ | {"PYTHONPATH": path}
    return subprocess.check_output(
        command, cwd=checkout, env=environment, text=True, timeout=_TIMEOUT_S
    )


def _copy(source: str, target: str) -> None:
    """Link RocksDB's immutable files and load them into the page cache. Copy all other files."""
    if source.endswith((".sst", ".blob")):
        os.link(source, target)
        Path(target).read_bytes()
    else:
        shutil.copy2(source, target)
