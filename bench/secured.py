"""Measures the cost of TLS by running the same load on a plaintext and a secured cluster.

    python -m bench.secured [--rounds 5] [--seconds 3]

Both clusters stay up. Each round measures both, in alternating order, and the medians are reported.
Connection setup, about 1 ms of a node's CPU time, is not included.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from kvclient.testing import Cluster

_LOADS = (("put", 512), ("get", 512), ("get", 1))
"""Pairs of a workload and the number of operations in flight."""


def ops_per_s(cluster: Cluster, workload: str, in_flight: int, seconds: float) -> float:
    """Return the throughput of one cluster."""
    with tempfile.TemporaryDirectory() as made:
        told = Path(made) / "told"
        asked = ("--workload", workload, "--in-flight", str(in_flight), "--seconds", str(seconds))
        bench(cluster, *asked, "--only", "run", "--json", str(told))
        run = json.loads(told.read_text())["runs"][-1]
        return float(sum(row["ops_per_s"] for row in run["rows"] if row["operation"] != "all"))


def bench(cluster: Cluster, *words: str) -> None:
    """Run `kvnode bench` on a cluster."""
    command = [sys.executable, "-m", "kvnode.cli.main", "bench", "--keys", "2000"]
    command += ["--data", str(cluster.directory), *words]
    subprocess.run(command, check=True, capture_output=True)


def main() -> None:
    """Print one line of results for each workload."""
    parser = argparse.ArgumentParser(prog="python -m bench.secured", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0)
    asked = parser.parse_args()
    with Cluster(3, links=False) as plain, Cluster(3, links=False, is_secured=True) as secured:
        for cluster in (plain, secured):
            bench(cluster, "--workload", "put", "--in-flight", "512", "--only", "load")
        print("workload, in flight: median ops/s in plaintext, with TLS; TLS/plaintext per round")
        for workload, in_flight in _LOADS:
            found: dict[Cluster, list[float]] = {plain: [], secured: []}
            for number in range(asked.rounds):
                for cluster in (plain, secured) if number % 2 else (secured, plain):
                    done = ops_per_s(cluster, workload, in_flight, asked.seconds)
                    found[cluster].append(done)
            clear, tls = (statistics.median(each) for each in found.values())
            pairs = zip(found[secured], found[plain], strict=True)
            shares = " ".join(f"{own / other:.2f}" for own, other in pairs)
            print(f"{workload}, {in_flight}: {clear:,.0f}, {tls:,.0f}; {shares}", flush=True)


if __name__ == "__main__":
    main()
