"""Measures clusters of several sizes: their startup, their idle cost, and the loss of nodes.

Each cluster is started by `kvnode up`, and left alone while its idle cost is measured. A client
then writes and reads while nodes are killed, and one is frozen. No two of them share a partition,
so every operation should succeed.
"""

from __future__ import annotations

import asyncio
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import kvclient
from bench import report, starting, usage
from bench.target import BenchError
from kvclient.testing.ports import Ports
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.ring.partners import partners_of
from kvnode.runtime.topology_codec import decode_topology
from kvproto import kv_pb2
from kvproto.transport.stream import call_unary

_UP_S = 300.0
_SETTLE_S = 7.0
"""How long a new cluster gets for its first anti-entropy round and status reports."""
_BETWEEN_S = 3.0
"""The time between two failures."""
_TIMEOUT_S = 5.0
"""The time after which an operation counts as failed. It is the client's default."""
_COLUMNS = {
    "nodes": ("nodes", ".0f"),
    "up_s": ("duration of `up`, s", ".1f"),
    "start_cpu_s": ("CPU per node until then, s", ".2f"),
    "cpu_ms": ("idle CPU per node, ms/s", ".1f"),
    "wake_ups": ("wake-ups per node per second", ".0f"),
    "mib": ("memory per node, MiB", ".0f"),
    "lost": ("nodes lost", ".0f"),
    "operations": ("operations meanwhile", ",.0f"),
    "failed": ("failed", ",.0f"),
    "slowest_ms": ("slowest, ms", ",.0f"),
}


def once(nodes: int, *, idle_s: float, losses: int, parent: Path | None) -> dict[str, float]:
    """Start a cluster, measure it, and stop it. Return a figure for each column of the table.

    Raises:
        BenchError: The cluster did not start.
    """
    with (
        tempfile.TemporaryDirectory(prefix="kvnode-bench-", dir=parent) as made,
        closing(Ports(nodes)) as ports,
    ):
        folder = Path(made) / "cluster"
        try:
            up_s = _up(folder, nodes, ports.numbers[0])
            cluster = LocalCluster.open(folder)
            pids = {name: pid for name, pid in cluster.pids().items() if pid is not None}
            start_cpu_s = sum(usage.read(pids).processes.values()) / nodes
            time.sleep(_SETTLE_S)
            return {
                "nodes": nodes,
                "up_s": up_s,
                "start_cpu_s": start_cpu_s,
                **_idle_cost(pids, idle_s),
                "mib": max(map(usage.resident_mib, pids.values())),
                **_lose_nodes(cluster, losses),
            }
        finally:
            starting.stop(folder)


def _up(folder: Path, nodes: int, port: int) -> float:
    began_s = time.monotonic()
    status = subprocess.call(
        [*starting.UP, "--nodes", str(nodes), "--data", str(folder), "--base-port", str(port)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        env=starting.with_bytecode(),
        timeout=_UP_S,
    )
    if status:
        raise BenchError(f"`kvnode up` exited with status {status}")
    return time.monotonic() - began_s


def _idle_cost(pids: dict[str, int], seconds: float) -> dict[str, float]:
    """Return the CPU time and the wake-ups of idle nodes, per node and second."""
    before, woken = usage.read(pids), sum(map(usage.switches, pids.values()))
    time.sleep(seconds)
    used, node_s = usage.read(pids).since(before), seconds * len(pids)
    return {
        "cpu_ms": 1e3 * sum(used.processes.values()) / node_s,
        "wake_ups": (sum(map(usage.switches, pids.values())) - woken) / node_s,
    }


def _victims(cluster: LocalCluster, most: int) -> list[str]:
    """Return up to `most` nodes, no two of which share a partition."""
    call = call_unary(cluster.addresses[0], "/kvnode.v1.Cluster/GetTopology", b"", timeout_s=10)
    topology = decode_topology(kv_pb2.Topology.FromString(asyncio.run(call)))
    chosen: dict[int, str] = {}
    for member in topology.members:
        if len(chosen) < most and partners_of(topology, member.number).isdisjoint(chosen):
            chosen[member.number] = member.id
    return [*chosen.values()]


def _lose_nodes(cluster: LocalCluster, losses: int) -> dict[str, float]:
    """Kill nodes under load, and freeze the last of several instead."""
    victims, is_done = _victims(cluster, losses), threading.Event()
    seeds = ",".join(cluster.addresses)
    with kvclient.Client(seeds, timeout=_TIMEOUT_S) as db, ThreadPoolExecutor(1) as pool:
        load = pool.submit(_write_and_read, db, is_done)
        try:
            for name in victims:
                time.sleep(_BETWEEN_S)
                is_frozen = name == victims[-1] != victims[0]
                cluster.signal(name, signal.SIGSTOP if is_frozen else signal.SIGKILL)
            time.sleep(_BETWEEN_S)
        finally:
            is_done.set()
        return {"lost": len(victims), **load.result()}


def _write_and_read(db: kvclient.Client, is_done: threading.Event) -> dict[str, float]:
    """Put and get new keys until `is_done`. A get that misses its put counts as failed.

    The last put and get start after `is_done`, so they follow every loss on a slow machine too.
    """
    operations, failed, slowest_s, is_last = 0, 0, 0.0, False
    while operations % 2 or not is_last:
        if not operations % 2:
            is_last = is_done.is_set()
        key, began_s = b"%d" % (operations // 2), time.monotonic()
        try:
            if operations % 2:
                failed += db.get(key) != key
            else:
                db.put(key, key)
        except kvclient.KVError:
            failed += 1
        operations, slowest_s = operations + 1, max(slowest_s, time.monotonic() - began_s)
    return {"operations": operations, "failed": failed, "slowest_ms": 1e3 * slowest_s}


# ---- Reporting ----


def document(
    *, machine: Mapping[str, Any], settings: Mapping[str, Any], results: Sequence[dict[str, float]]
) -> dict[str, Any]:
    """Return the JSON document with all results."""
    head = {"format": report.FORMAT, "kind": "idle", "machine": machine, "settings": settings}
    return {**head, "runs": [*results]}


def table(kept: Mapping[str, Any]) -> list[list[str]]:
    """Return the table for a result document, starting with its header row."""
    rows = [[format(run[name], how) for name, (_, how) in _COLUMNS.items()] for run in kept["runs"]]
    return [[title for title, _ in _COLUMNS.values()], *rows]
