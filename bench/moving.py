"""Measures the cost of adding a sixth node to a cluster of five under a fixed request rate.

    python -m bench.moving --keys 20000 --value-bytes 1000 --rate 500

It reports the clients' p99 latency before and during rebalancing, and compares the time, bytes and
memory with the plan's estimates.

Invariants:
- Both latencies are measured in slices of the same length, with the new node's process already
  running, so other load on the machine affects both.
- The plan is requested before any data moves.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import kvclient
from bench import usage
from bench.cluster import configured, serving
from bench.driver import Load
from bench.filled import fill, let_rest
from kvclient.testing.ports import Ports
from kvnode.bench import workers
from kvnode.bench.results import RunResults
from kvnode.bench.workload import Job
from kvnode.cli.changes.new_nodes import NewNodes
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.jobs.integrity.scrub import FIRST_US
from kvnode.core.ring.topology import Durability
from kvnode.runtime.settings.config import NodeConfig

NODES = 5
_POLL_S = 0.1
_SLICE_S = 1.0
"""The load runs in slices of this length, so that it stops soon after rebalancing ends."""
_TIMEOUT_S = 3_600.0
_SEED = 1


@dataclasses.dataclass(slots=True)
class Move:
    """The measurements of a joining node."""

    plan: kvclient.Plan
    took_s: float = 0.0
    waiting_mib: float = 0.0
    """The node's resident memory before it joins."""
    peak_mib: float = 0.0
    cpu_s: float = 0.0
    stored: int = 0
    """The bytes on the node's disk after it has joined."""


def main(words: Sequence[str] | None = None) -> int:
    """Run the benchmark once and print the results as JSON."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.moving", description="Measure the cost of adding a node."
    )
    parser.add_argument("--keys", type=int, default=20_000)
    parser.add_argument("--value-bytes", type=int, default=1_000)
    parser.add_argument(
        "--rate", type=float, default=0.0, help="operations per second; 0 for no load"
    )
    parser.add_argument(
        "--seconds", type=float, default=10.0, help="duration of the load before the node joins"
    )
    asked = parser.parse_args(words)
    # Exit through the cleanup code, which stops the nodes.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with (
        tempfile.TemporaryDirectory(prefix="kvnode-bench-") as made,
        closing(Ports(2 * NODES)) as ports,
    ):
        settings = configured(NODES, ports.numbers[0], Durability.FSYNC)
        cluster = LocalCluster.create(Path(made) / "cluster", settings)
        try:
            serving("kvnode", cluster)  # The first start initializes the data directories.
            cluster.stop()
            fill(cluster, asked.keys, asked.value_bytes, _SEED)
            target = serving("kvnode", cluster)
            generator = workers.Generator(where=target.where)
            # Otherwise the first scrub would start during the measurement.
            time.sleep(FIRST_US / 1e6)
            let_rest(target.pids)
            with workers.working(generator) as load:
                print(json.dumps(measure(cluster, load, asked), indent=1))
        finally:
            # Reopen the cluster, so that the new node is stopped too.
            LocalCluster.open(cluster.directory).stop()
    return 0


def measure(cluster: LocalCluster, load: Load, asked: argparse.Namespace) -> dict[str, Any]:
    """Add a node to a cluster under load, and return the results."""
    job = Job(
        workload="a",
        draw="uniform",
        value_bytes=asked.value_bytes,
        keys=asked.keys,
        seed=_SEED,
        in_flight=1_024,
        rate=asked.rate or None,
        seconds=_SLICE_S,
    )
    before, during = RunResults(), RunResults()
    with NewNodes(cluster.directory) as new, ExitStack() as stack:
        pool = ThreadPoolExecutor(1)
        # Do not wait: the join never finishes once the nodes are stopped.
        stack.callback(pool.shutdown, wait=False)
        node = new.name_next()
        new.start()
        for _ in range(round(asked.seconds / _SLICE_S) if asked.rate else 0):
            before.add(load.run(job).tally)
        joining = pool.submit(add, cluster, new, node)
        while asked.rate and not joining.done():
            during.add(load.run(job).tally)
        return figures(joining.result(), before, during)


def add(cluster: LocalCluster, new: NewNodes, node: NodeConfig) -> Move:
    """Add a node that is already running, and return once it has received its partitions."""
    with kvclient.Client(",".join(cluster.addresses)) as db:
        plan = db.plan(f"add {node.id} {node.address}")
        move, pid = Move(plan), LocalCluster.open(cluster.directory).pids()[node.id]
        assert pid is not None
        move.waiting_mib = usage.resident_mib(pid)
        used, began = usage.read({node.id: pid}), time.monotonic()
        new.may_have_joined = True
        db.change(plan)
        while not db.transfers().is_over:
            move.peak_mib = max(move.peak_mib, usage.resident_mib(pid))
            if time.monotonic() - began > _TIMEOUT_S:
                raise TimeoutError(f"rebalancing did not finish within {_TIMEOUT_S:.0f} s")
            time.sleep(_POLL_S)
        move.took_s = time.monotonic() - began
        move.cpu_s = usage.read({node.id: pid}).since(used).processes[node.id]
        files = (cluster.directory / node.id / "store").rglob("*")
        move.stored = sum(each.stat().st_size for each in files if each.is_file())
        return move


def figures(move: Move, before: RunResults, during: RunResults) -> dict[str, Any]:
    """Return the measurements together with the plan's estimates."""
    plan = move.plan
    told: dict[str, Any] = {
        "took_s": round(move.took_s, 1),
        "planned_s": [plan.seconds, plan.seconds_busy],
        "stored_bytes": move.stored,
        "planned_bytes": plan.bytes,
        "newcomer_cpu_s": round(move.cpu_s, 1),
        "newcomer_peak_mib": round(move.peak_mib),
        "newcomer_more_mib": round(move.peak_mib - move.waiting_mib),
        "planned_more_mib": plan.memory >> 20,
    }
    if before.operations and during.operations:
        p99 = [tally.all_latencies().quantile(0.99) / 1e6 for tally in (before, during)]
        told["p99_ms"] = [round(each, 1) for each in p99]
        told["p99_ratio"] = round(p99[1] / p99[0], 2)
        told["failed"] = sum(before.faults.values()) + sum(during.faults.values())
    return told


if __name__ == "__main__":
    raise SystemExit(main())
