"""Measures counts, backups, joins and refills of three filled nodes, optionally under load.

    python -m bench.bulk count backup --keys 5000000 --siblings 100 --rate 10
    python -m bench.bulk join refill --keys 2000000 --baseline OLD

Every run starts from a copy of the same data, and is timed through the CLI. With `--baseline`,
the runs alternate with those of another checkout. Each run prints one line of JSON.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import kvclient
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


def main(words: Sequence[str] | None = None) -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(prog="python -m bench.bulk", description="Measure bulk work.")
    parser.add_argument("cases", nargs="+", choices=CASES)
    parser.add_argument("--keys", type=int, default=300_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--siblings", type=int, default=0, help="further keys that have siblings")
    parser.add_argument("--rate", type=float, default=0.0, help="gets per second meanwhile")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--baseline", type=Path, help="another checkout to compare with")
    parser.add_argument("--cache", type=Path, help="a directory that keeps the data between calls")
    options = parser.parse_args(words)
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    checkouts = [_HERE, options.baseline.resolve()] if options.baseline else [_HERE]
    with (
        tempfile.TemporaryDirectory(prefix="kvnode-bench-", dir=options.cache) as made,
        closing(Ports(_NODES + 1)) as ports,
    ):
        source = (options.cache or Path(made)) / f"{options.keys}x{options.value_bytes}"
        if not source.exists():
            _create(Path(made) / "new", ports.numbers[0], options).rename(source)
        for _ in range(options.rounds):
            for case in options.cases:
                for checkout in checkouts:
                    figures = _run(case, checkout, source, Path(made) / "run", options)
                    print(
                        json.dumps({"case": case, "checkout": checkout.name} | figures), flush=True
                    )
            checkouts.reverse()
    return 0


def _create(directory: Path, port: int, options: argparse.Namespace) -> Path:
    settings = configured(_NODES, port, Durability.FSYNC)
    limits = dataclasses.replace(settings.limits, scrub_bytes_per_s=0, settle_after_ms=3_600_000)
    cluster = LocalCluster.create(directory, dataclasses.replace(settings, limits=limits))
    try:
        serving("kvnode", cluster)  # The first start initializes the data directories.
        cluster.stop()
        fill(cluster, options.keys, options.value_bytes, _SEED)
        let_rest(serving("kvnode", cluster).pids)
    finally:
        cluster.stop()
    return directory


def _run(
    case: str, checkout: Path, source: Path, directory: Path, options: argparse.Namespace
) -> dict[str, Any]:
    shutil.copytree(source, directory, copy_function=_copy)
    cluster, kvnode = LocalCluster.open(directory), partial(_kvnode, checkout, directory)
    seeds = ",".join(cluster.addresses)
    try:
        with ThreadPoolExecutor(_NODES) as pool:  # Before 0.6.0, `start` takes one node.
            list(pool.map(partial(kvnode, "start"), cluster.nodes))
        with kvclient.Client(seeds, timeout=30) as db:
            for number in range(options.siblings):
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
                "refill": partial(_refill, kvnode, db, options.keys),
            }
            return _measure(work[case], seeds, options)
    finally:
        LocalCluster.open(directory).stop()  # It may have a fourth node now.
        shutil.rmtree(directory)


def _measure(work: Callable[[], str], seeds: str, options: argparse.Namespace) -> dict[str, Any]:
    job = Job(
        workload="get", draw="uniform", value_bytes=options.value_bytes, keys=options.keys,
        seed=_SEED, in_flight=1_024, rate=options.rate, seconds=1.0,
    )  # fmt: skip
    gets = RunResults()
    with workers.working(workers.Generator(where=seeds)) as load, ThreadPoolExecutor(1) as pool:
        if options.rate:
            load.run(job)
        began = time.monotonic()
        running = pool.submit(lambda: (work(), time.monotonic() - began))
        while options.rate and not running.done():
            gets.add(load.run(job).tally)
    output, seconds = running.result()
    figures: dict[str, Any] = {"seconds": round(seconds, 2)}
    if gets.operations:
        figures["p99_ms"] = round(gets.all_latencies().quantile(0.99) / 1e6, 1)
        figures["failed"] = sum(gets.faults.values())
    if estimates := [line for line in output.splitlines() if "idle" in line]:
        figures["plan"] = estimates[0]
    return figures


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


if __name__ == "__main__":
    raise SystemExit(main())
