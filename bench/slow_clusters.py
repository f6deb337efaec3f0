"""Measures typed writes where nodes are slow but healthy, and where retries could only do harm.

    python -m bench.slow_clusters --baseline OLD/.venv/bin/python

Every run has its own three nodes, and prints one line of JSON for each case.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

import kvclient
from kvclient.testing import Cluster

_Call = Callable[[kvclient.AsyncClient, int], Awaitable[object]]
_CALLS: dict[str, _Call] = {
    "put": lambda db, n: db.hash(f"cart:{n}").put("figs", b"1"),
    "put, one key": lambda db, n: db.hash("busy").put(f"{n % 100}", b"1"),
    "incr, one field": lambda db, _: db.hash("counts").incr("orders"),
    "score, one key": lambda db, n: db.sorted_set("board").incr(f"{n % 10}"),
    "append": lambda db, _: db.list("jobs").append(b"job"),
    "popleft": lambda db, _: db.list("jobs").popleft(),
}


async def _measure(url: str, case: str, name: str, *, callers: int, calls: int) -> None:
    errors: Counter[str] = Counter()

    async def caller(first: int) -> None:
        for number in range(first, calls, callers):
            try:
                await _CALLS[name](db, number)
            except (kvclient.KVError, IndexError) as error:
                errors[type(error).__name__] += 1

    async with kvclient.AsyncClient(url) as db:
        began = time.monotonic()
        await asyncio.gather(*map(caller, range(callers)))
        seconds = round(time.monotonic() - began, 2)
    row = {"version": kvclient.__version__, "case": case, "call": name, "seconds": seconds}
    print(json.dumps(row | {"errors": errors}), flush=True)


async def _run(cluster: Cluster) -> None:
    await _measure(cluster.url, "burst", "put", callers=2_000, calls=2_000)
    for name in [*_CALLS][1:]:
        await _measure(cluster.url, "busy", name, callers=50, calls=2_000)
    for node in cluster.running:
        cluster.slow_disk(node, 300)
    for name in _CALLS:
        await _measure(cluster.url, "slow disks", name, callers=5, calls=10)
    for node in cluster.running:
        cluster.slow_disk(node, 0)
    (route := cluster.route()).slow(300)
    for name in _CALLS:
        await _measure(route.url, "distant", name, callers=10, calls=30)


def main(words: Sequence[str] | None = None) -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(prog="python -m bench.slow_clusters", description=__doc__)
    parser.add_argument("--baseline", help="the Python of another installation to compare with")
    parser.add_argument("--rounds", type=int, default=1)
    options = parser.parse_args(words)
    for _ in range(options.rounds):
        if options.baseline:
            subprocess.run([options.baseline, "-I", __file__], check=True, cwd="/")
        with Cluster(3) as cluster:
            asyncio.run(_run(cluster))
    return 0


if __name__ == "__main__":
    sys.exit(main())
