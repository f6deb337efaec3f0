"""Measures how long four idle nodes take to deliver hints and to reap tombstones.

    python -m bench.recovery [--keys 100000]
    OLD/.venv/bin/python -P bench/recovery.py    # the same for another checkout

The module imports only `kvclient`, so that it can measure any release.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable

from kvclient.testing import Cluster

_BATCH = 1_000
_PATIENCE_S = 600


def seconds_until(is_done: Callable[[], bool]) -> float:
    """Return the time until `is_done` holds, or raise TimeoutError."""
    began = time.monotonic()
    while not is_done():
        if time.monotonic() > began + _PATIENCE_S:
            raise TimeoutError(f"the cluster did not finish within {_PATIENCE_S} s")
        time.sleep(0.2)
    return time.monotonic() - began


def measure(count: int) -> None:
    """Print the duration of each of the two jobs for `count` keys of 100 bytes."""
    keys = [b"key:%08d" % number for number in range(count)]
    batches = [keys[at : at + _BATCH] for at in range(0, count, _BATCH)]
    with Cluster(4, links=False) as nodes, nodes.client(timeout=60) as db:

        def total(metric: str) -> float:
            return sum(nodes.metric(name, metric) for name in nodes.running)

        nodes.kill("n3")
        for batch in batches:
            db.put_many(dict.fromkeys(batch, bytes(100)))
        hints = total("hints_pending")
        nodes.revive("n3")
        print(f"{hints:,.0f} hints: {seconds_until(lambda: not total('hints_pending')):.1f} s")

        began = time.monotonic()  # Reaping begins while the deletes are still arriving.
        for batch in batches:
            db.delete_many(batch)
        seconds_until(lambda: not total("records"))
        print(f"deleting and reaping {count:,} keys: {time.monotonic() - began:.1f} s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--keys", type=int, default=100_000)
    measure(parser.parse_args().keys)
