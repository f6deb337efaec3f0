"""Runs redis-benchmark, a C program that uses one connection per concurrent operation.

In cluster mode it has one thread per master and picks keys uniformly. It does not pipeline, and
does not send WAIT.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from bench.own import Point, ToolOutput, number, output
from bench.peers.processes import program
from kvnode.bench.workload import Job

_POINT = re.compile(r"% <= ([\d.]+) milliseconds \(cumulative count (\d+)\)")
_PUTS_A_KEY = 5
"""Puts per key in the load phase. Keys are picked at random, so e**-5 (0.7%) are never written."""
_LOAD_TIMEOUT_S = 120.0


class RedisBenchmark:
    """Builds the command line of redis-benchmark and parses its output."""

    notes = (
        "measured with redis-benchmark, which sends no WAIT, so only the master must have a write",
        "reads go only to the master",
        "the tool rounds a run's duration up to a multiple of 0.25 s, which understates throughput",
    )

    def __init__(self, where: str) -> None:
        """Target the cluster with these masters."""
        self._host, _, self._port = where.partition(",")[0].partition(":")

    def load(self, job: Job) -> None:
        """Write nearly every key that the tool may read."""
        output(self._command("set", job, _PUTS_A_KEY * job.keys), _LOAD_TIMEOUT_S)

    def command(self, job: Job, operations: int) -> Sequence[str]:
        """Return the tool's command line."""
        return self._command({"put": "set", "get": "get"}[job.workload], job, operations)

    def read(self, said: str, operations: int) -> ToolOutput:
        """Parse the tool's output, or raise ValueError."""
        points = {Point(int(count), float(ms)) for ms, count in _POINT.findall(said)}
        if not points or max(points).operations != operations:
            raise ValueError(
                f"the output does not contain the latencies of {operations} operations"
            )
        rate = number(r"throughput summary: ([\d.]+) requests per second", said)
        return ToolOutput(ops_per_s=rate, points=sorted(points))

    def _command(self, test: str, job: Job, operations: int) -> Sequence[str]:
        return [
            *(program("redis-benchmark", "redis-tools"), "--cluster", "--precision", "3"),
            *("-h", self._host, "-p", self._port, "-t", test, "-n", str(operations)),
            *("-c", str(job.in_flight), "-d", str(job.value_bytes), "-r", str(job.keys)),
        ]
