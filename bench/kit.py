"""Measures what the test kit costs an application's tests: `python -m bench.kit`.

It times a reset and a round of `each_fault` on three healthy nodes, and then a whole pytest run of
the same small tests with each fixture.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from bench import report, starting
from bench.target import BenchError
from kvclient import Client, KVError
from kvclient.testing import Cluster

_SUITE = """
import pytest

pytest_plugins = ["kvclient.testing.fixture"]

@pytest.mark.parametrize("number", range({tests}))
def test_order({fixture}, number):
    with {fixture}.client() as db:
        db.put_if("order", b"figs", absent=True)
        assert db.incr("orders") == 1
        assert db.get("order") == b"figs"
"""


def _place_order(db: Client) -> None:
    db.get("cart")
    db.put_if("order", b"figs", absent=True)
    db.decr("stock")
    db.put("receipt", b"figs")
    db.delete("cart")


def resets_s(cluster: Cluster, db: Client, count: int) -> Iterator[float]:
    """Yield the durations of resets, each of which follows a few writes."""
    for _ in range(count):
        _place_order(db)
        began = time.monotonic()
        cluster.reset()
        yield time.monotonic() - began


def rounds_s(cluster: Cluster, db: Client, **options: bool) -> list[float]:
    """Return the duration of each round of `each_fault`, including the application's calls."""
    times = [time.monotonic()]
    for fault in cluster.each_fault(only=None, **options):
        db.put("stock", b"10")
        with fault, suppress(KVError):
            _place_order(db)
        times.append(time.monotonic())
    return [end - start for start, end in pairwise(times)]


def suite_s(fixture: str, tests: int) -> float:
    """Return the duration of a pytest run, or raise BenchError if a test fails."""
    with tempfile.TemporaryDirectory(prefix="kvnode-bench-") as folder:
        Path(folder, "test_orders.py").write_text(_SUITE.format(fixture=fixture, tests=tests))
        began = time.monotonic()
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-qx", "--disable-plugin-autoload"],
            cwd=folder,
            env=starting.with_bytecode(),
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise BenchError(f"the tests with {fixture} failed:\n{done.stdout}{done.stderr}")
        return time.monotonic() - began


def _row(name: str, durations_s: Iterable[float]) -> list[str]:
    each = [*durations_s]
    return [name, str(len(each)), f"{statistics.median(each):.3f}", f"{max(each):.3f}"]


def main() -> None:
    """Run the measurements, and print their results."""
    parser = argparse.ArgumentParser(prog="python -m bench.kit", description=__doc__)
    parser.add_argument("--tests", type=int, default=50, help="tests and resets (default: 50)")
    if (tests := parser.parse_args().tests) < 1:
        parser.error("--tests must be at least 1")
    with Cluster(3) as cluster, Client(cluster.url) as db:
        rows = [
            ["step", "count", "median, s", "longest, s"],
            _row("reset", resets_s(cluster, db, tests)),
            _row("round of each_fault", rounds_s(cluster, db)),
            _row("with crashes and races", rounds_s(cluster, db, crashes=True, races=True)),
        ]
    print(report.aligned(rows), flush=True)
    shared_s, own_s = suite_s("shared_kvcluster", tests), suite_s("kvcluster", tests)
    print(
        f"{tests} tests take {shared_s:.1f} s with shared_kvcluster, which is "
        f"{shared_s / own_s:.0%} of their {own_s:.1f} s with kvcluster."
    )


if __name__ == "__main__":
    main()
