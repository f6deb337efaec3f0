"""Measures what a slow link between two regions of three nodes costs.

The latencies come from one cluster, whose delay is switched on and off in alternating runs. The
traffic between regions crosses the relay even without a delay.

Each delay gets a new cluster for catching up. Part of that time is fixed pauses, which pull the
ratio towards 1. A catch-up on a hundredth of the writes measures them, so they can be subtracted.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from bench.driver import in_turn
from bench.target import BenchError
from kvclient import Client
from kvclient.testing.ports import Ports
from kvnode.cli.cluster.local import LocalCluster

FORMAT = 2
DELAY_MS = 40

_SIDES = {"direct": 0, "delayed": DELAY_MS}
_KEYS = [b"key:%d" % number for number in range(1_000)]
_VALUE = b"v" * 100
_BATCH = 1_000
_TIMEOUT_S = 300.0
_POLL_S = 0.25
_GLOBAL_PUT = "global put p50, ms"


@contextmanager
def _started(parent: Path | None) -> Iterator[tuple[LocalCluster, Client]]:
    """Run a cluster with the regions eu and us, and a client in eu."""
    with (
        tempfile.TemporaryDirectory(prefix="kvnode-bench-", dir=parent) as folder,
        closing(Ports(6)) as ports,
    ):
        cluster = LocalCluster(Path(folder))
        up = [sys.executable, "-m", "kvnode.cli.main", "up", "--regions", "eu=3,us=3", "--detach"]
        up += ["--data", folder, "--base-port", str(ports.numbers[0])]
        try:
            if subprocess.run(up, stdout=subprocess.DEVNULL, check=False).returncode:
                raise BenchError("the cluster did not start")
            with Client(cluster.addresses, region="eu", timeout=_TIMEOUT_S) as db:
                db.put_many(dict.fromkeys(_KEYS, _VALUE), consistency="each")
                db.wait_converged(_TIMEOUT_S)
                yield cluster, db
        finally:
            cluster.stop(timeout_s=0)


def _latencies(db: Client, seconds: float) -> Iterator[tuple[str, float]]:
    """Yield the percentiles of each operation, with one request in flight."""
    operations: dict[str, Callable[[bytes], object]] = {
        "local put": partial(db.put, value=_VALUE),
        "global put": partial(db.put, value=_VALUE, consistency="global"),
        "local get": db.get,
    }
    for name, operation in operations.items():
        took_ms: list[float] = []
        end = time.perf_counter() + seconds
        while (began := time.perf_counter()) < end or not took_ms:
            operation(_KEYS[len(took_ms) % len(_KEYS)])
            took_ms.append(1_000 * (time.perf_counter() - began))
        yield f"{name} p50, ms", statistics.median(took_ms)
        if name.startswith("local"):  # A run has too few global puts for a p99.
            yield f"{name} p99, ms", sorted(took_ms)[len(took_ms) * 99 // 100]


def _catch_up_s(cluster: LocalCluster, db: Client, keys: range) -> float:
    """Write new keys during a cut, and return the time from healing until every node has them."""
    cluster.links().cut("us")
    for first in range(0, len(keys), _BATCH):
        db.put_many({b"missed:%d" % at: _VALUE for at in keys[first : first + _BATCH]})
    cluster.links().heal()
    began = time.perf_counter()
    while not all(one and one.records >= len(_KEYS) + keys.stop for one in db.status().values()):
        if time.perf_counter() - began > _TIMEOUT_S:
            raise BenchError(f"region us did not catch up within {_TIMEOUT_S:.0f} s")
        time.sleep(_POLL_S)
    return time.perf_counter() - began


def measure(
    *, seconds: float, rounds: int, writes: int, parent: Path | None, report: Callable[[str], None]
) -> list[dict[str, Any]]:
    """Return a row for each figure, with its value in every run without and with the delay.

    Raises:
        BenchError: The cluster did not start, or did not catch up.
        KVError: An operation failed.
    """
    rows: dict[str, dict[str, Any]] = {}

    def record(side: str, figure: str, value: float) -> None:
        rows.setdefault(figure, {"figure": figure}).setdefault(side, []).append(value)
        report(f"{side}  {figure}  {value:.2f}")

    with _started(parent) as (cluster, db):
        dict(_latencies(db, seconds))  # The warm-up would otherwise slow only the direct side.
        for number in range(rounds):
            for side in in_turn(tuple(_SIDES), number):
                cluster.links().delay(_SIDES[side])
                for figure, value in _latencies(db, seconds):
                    record(side, figure, value)
    for side, delay_ms in _SIDES.items():
        with _started(parent) as (cluster, db):
            cluster.links().delay(delay_ms)
            few = writes // 100
            short_s = _catch_up_s(cluster, db, range(few))
            record(side, f"catching up on {few:,} writes, s", short_s)
            long_s = _catch_up_s(cluster, db, range(few, few + writes))
            record(side, f"catching up on {writes:,} writes, s", long_s)
            record(side, "the difference between these two, s", long_s - short_s)
    return [*rows.values()]


def document(
    *, machine: Mapping[str, Any], settings: Mapping[str, Any], rows: Sequence[Mapping[str, Any]]
) -> dict[str, Any]:
    """Return the JSON document with all results."""
    head = {"format": FORMAT, "kind": "regions", "machine": machine, "settings": settings}
    return {**head, "delay_ms": DELAY_MS, "rows": [*rows]}


def table(kept: Mapping[str, Any]) -> list[list[str]]:
    """Return the table for a result document, starting with its header row."""
    lines = [["figure", "no delay", f"{kept['delay_ms']} ms each way", "ratio"]]
    for row in kept["rows"]:
        direct, delayed = (statistics.median(row[side]) for side in _SIDES)
        if row["figure"] == _GLOBAL_PUT:
            ratio = f"{delayed / (2 * kept['delay_ms']):.2f} round trips"
        else:
            pairs = zip(row["delayed"], row["direct"], strict=True)
            ratio = f"{statistics.median(slow / fast for slow, fast in pairs):.2f}x"
        lines.append([row["figure"], f"{direct:,.2f}", f"{delayed:,.2f}", ratio])
    return lines
