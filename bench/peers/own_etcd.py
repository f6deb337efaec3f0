"""Runs etcd's tools/benchmark, a Go program that uses one gRPC client per concurrent operation.

No Debian package contains it, so `go` builds it into the user's cache on first use. It comes from a
newer etcd than Debian's server, with the same protocol, because the older tool cannot be fetched as
a module. Writes cycle through the keys. All reads are linearizable and ask for the same key, which
is all that the tool supports.
"""

from __future__ import annotations

import base64
import json
import math
import re
import subprocess
import urllib.request
from collections.abc import Sequence
from pathlib import Path

from bench.own import Point, ToolOutput, number
from bench.peers.processes import cache, program
from bench.target import BenchError
from kvnode.bench.store import TIMEOUT_S
from kvnode.bench.workload import Job

VERSION = "v3.5.11"
_PACKAGE = "go.etcd.io/etcd/v3/tools/benchmark"
_MODULE = "module bench\n\ngo 1.20\n"
_POINT = re.compile(r"([\d.]+)% in ([\d.e+-]+) secs")
_CONNECTIONS_MAX = 100
_KEY = "read"


class EtcdBenchmark:
    """Builds the command line of etcd's benchmark tool and parses its output."""

    notes = (
        f"measured with etcd's benchmark tool {VERSION}, which always reads the same key",
        "reads are linearizable; every write is synced by a majority",
    )

    def __init__(self, where: str) -> None:
        """Target the members at "host:port,..."."""
        self._members = where
        self._program = str(built())

    def load(self, job: Job) -> None:
        """Write the single key that the tool reads."""
        key, value = (base64.b64encode(x).decode() for x in (_KEY.encode(), b"x" * job.value_bytes))
        url = f"http://{self._members.partition(',')[0]}/v3/kv/put"
        request = urllib.request.Request(url, json.dumps({"key": key, "value": value}).encode())
        urllib.request.urlopen(request, timeout=TIMEOUT_S).close()

    def command(self, job: Job, operations: int) -> Sequence[str]:
        """Return the tool's command line."""
        what = ["range", _KEY]
        if job.workload == "put":
            what = ["put", "--sequential-keys", "--key-space-size", str(job.keys)]
            what += ["--key-size", "8", "--val-size", str(job.value_bytes)]
        connections = min(job.in_flight, _CONNECTIONS_MAX)
        return [
            *(self._program, *what, "--precise", "--total", str(operations)),
            *("--endpoints", self._members, "--clients", str(job.in_flight)),
            *("--conns", str(connections)),
        ]

    def read(self, said: str, operations: int) -> ToolOutput:
        """Parse the tool's output, or raise ValueError."""
        if "Error distribution" in said:
            raise ValueError(said.partition("Error distribution:")[2].strip())
        points = [
            Point(math.ceil(float(percent) / 100 * operations), float(seconds) * 1e3)
            for percent, seconds in _POINT.findall(said)
        ]
        slowest_s = number(r"Slowest:\s*([\d.e+-]+) secs", said)
        return ToolOutput(
            ops_per_s=number(r"Requests/sec:\s*([\d.e+-]+)", said),
            points=[*points, Point(operations, slowest_s * 1e3)],
        )


def built() -> Path:
    """Return the path of the tool, building it if necessary. Raise BenchError if the build
    fails.
    """
    folder = cache(f"etcd-benchmark-{VERSION}")
    found = folder / "benchmark"
    if not found.exists():
        go = program("go", "golang")
        (folder / "go.mod").write_text(_MODULE)
        # `go install PACKAGE@VERSION` rejects modules with replace directives, and this one has
        # them.
        for command in (["get", f"{_PACKAGE}@{VERSION}"], ["build", "-o", found.name, _PACKAGE]):
            done = subprocess.run(
                [go, *command], cwd=folder, capture_output=True, text=True, check=False
            )
            if done.returncode:
                raise BenchError(f"go cannot build etcd's benchmark: {done.stderr.strip()[-300:]}")
    return found
