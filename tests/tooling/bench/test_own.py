"""Tests of running other stores' native benchmark tools and parsing their output."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from bench import own
from bench.own import OwnLoad, Point, ToolOutput
from bench.peers import own_etcd
from bench.peers.own_etcd import EtcdBenchmark
from bench.peers.own_redis import RedisBenchmark
from bench.target import BenchError
from tests.unit.bench.builders import a_job

pytestmark = pytest.mark.slow


class Noted:
    """A fake benchmark tool with configurable output, which reports 500 operations per second."""

    notes = ("one",)

    def __init__(self, where: str = "", *, code: str = "print('well')") -> None:
        self.asked: list[int] = []
        self.loaded = 0
        self._code = code

    def load(self, job: Any) -> None:
        self.loaded += job.keys

    def command(self, job: Any, operations: int) -> Sequence[str]:
        self.asked.append(operations)
        return [sys.executable, "-c", self._code]

    def read(self, reported: str, operations: int) -> ToolOutput:
        if reported != "well\n":
            raise ValueError(reported)
        return ToolOutput(ops_per_s=500.0, points=[Point(operations, 2.0)])


def test_number_of_operations_is_derived_from_the_previous_runs_throughput() -> None:
    program = Noted()
    load = OwnLoad(program)
    load.run(a_job("put", is_load=True))
    assert (program.loaded, program.asked) == (50, [])
    figures = load.run(a_job("put", seconds=0.5))
    assert program.asked == [100, 400, 250], "trials grow until one lasts long enough"
    assert (figures.rate, figures.tally.operations) == (500.0, 250)
    assert list(figures.tally.latency) == ["update"]
    assert figures.cpu_s > 0
    load.run(a_job("put", seconds=3.0))
    assert program.asked[3:] == [1500]


def test_run_lasts_as_planned_if_the_tool_rounds_short_durations_up() -> None:
    class Coarse(Noted):
        def read(self, said: str, operations: int) -> ToolOutput:
            elapsed_s = math.ceil(operations / 50_000 / 0.25) * 0.25
            return ToolOutput(ops_per_s=operations / elapsed_s, points=[Point(operations, 2.0)])

    load = OwnLoad(Coarse())
    load.run(a_job("put", seconds=0.05))
    figures = load.run(a_job("put", seconds=1.5))
    assert figures.elapsed_s >= 1.0
    assert figures.rate > 0.8 * 50_000


@pytest.mark.parametrize(
    ("code", "reported"),
    [
        ("print('ill')", "cannot parse the output of the benchmark tool: ill"),
        ("import sys; sys.exit('no cluster')", "no cluster"),
        ("import time; time.sleep(600)", r"did not exit within 1 s"),
    ],
)
def test_tool_without_usable_output_fails_the_benchmark(
    code: str, reported: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(own, "_LATEST_S", 0.0 if "sleep" in code else 60.0)
    with pytest.raises(BenchError, match=reported):
        OwnLoad(Noted(code=code)).run(a_job("get"))


def test_histogram_reproduces_the_percentiles_that_the_tool_reported() -> None:
    reported = own.histogram([Point(500, 1.0), Point(990, 4.0), Point(990, 5.0), Point(1000, 9.0)])
    assert reported.total == 1000
    found = [reported.quantile(share) / 1e6 for share in (0.5, 0.501, 0.99, 0.991, 1.0)]
    assert found == pytest.approx([1.0, 4.0, 4.0, 9.0, 9.0], rel=0.001)


# ---- Redis -------------------------------------------------------------------------------------

REDIS_SAID = """\
Latency by percentile distribution:
0.000% <= 0.368 milliseconds (cumulative count 1)
50.000% <= 5.151 milliseconds (cumulative count 1500)
99.902% <= 76.159 milliseconds (cumulative count 2998)
100.000% <= 82.111 milliseconds (cumulative count 3000)

Cumulative distribution of latencies:
0.000% <= 0.103 milliseconds (cumulative count 0)
99.000% <= 70.143 milliseconds (cumulative count 2970)
100.000% <= 82.111 milliseconds (cumulative count 3000)

Summary:
  throughput summary: 1627.78 requests per second
"""


def test_latencies_in_redis_benchmark_output_are_parsed() -> None:
    reported = RedisBenchmark("127.0.0.1:1,127.0.0.1:2").read(REDIS_SAID, 3000)
    assert reported.ops_per_s == 1627.78
    assert reported.points == [
        *((0, 0.103), (1, 0.368), (1500, 5.151), (2970, 70.143), (2998, 76.159), (3000, 82.111)),
    ]
    with pytest.raises(ValueError, match="latencies of 4000 operations"):
        RedisBenchmark("127.0.0.1:1").read(REDIS_SAID, 4000)


def test_redis_benchmark_gets_the_jobs_keys_value_size_and_concurrency(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("bench.peers.own_redis.program", lambda name, _package: name)
    command = " ".join(RedisBenchmark("127.0.0.1:1,127.0.0.1:2").command(a_job("put"), 90))
    assert command.startswith("redis-benchmark --cluster ")
    assert "-h 127.0.0.1 -p 1 -t set -n 90 -c 4 -d 100 -r 50" in command


# ---- etcd --------------------------------------------------------------------------------------

ETCD_SAID = """
Summary:
  Total:\t0.398473302 secs.
  Slowest:\t0.112306065 secs.
  Requests/sec:\t752.873526267012

Latency distribution:
  50% in 0.016351877 secs.
  99% in 8.6927261e-02 secs.
"""


@pytest.fixture
def etcd(monkeypatch: pytest.MonkeyPatch) -> EtcdBenchmark:
    monkeypatch.setattr(own_etcd, "built", lambda: Path("benchmark"))
    return EtcdBenchmark("127.0.0.1:1,127.0.0.1:2")


def test_etcd_benchmark_output_is_parsed_and_its_errors_are_raised(etcd: EtcdBenchmark) -> None:
    reported = etcd.read(ETCD_SAID, 301)
    assert reported.ops_per_s == pytest.approx(752.87, abs=0.01)
    assert [point.operations for point in reported.points] == [151, 298, 301]
    assert [point.latency_ms for point in reported.points] == pytest.approx(
        [16.352, 86.927, 112.306], abs=0.001
    )
    with pytest.raises(ValueError, match=r"\[3\] no leader"):
        etcd.read(f"{ETCD_SAID}\nError distribution:\n  [3] no leader\n", 301)


def test_etcd_benchmark_gets_the_jobs_keys_value_size_and_concurrency(etcd: EtcdBenchmark) -> None:
    put, get = (" ".join(etcd.command(a_job(workload), 90)) for workload in ("put", "get"))
    assert "put --sequential-keys --key-space-size 50 --key-size 8 --val-size 100" in put
    assert get.startswith("benchmark range read ")
    for command in (put, get):
        assert "--total 90 --endpoints 127.0.0.1:1,127.0.0.1:2 --clients 4 --conns 4" in command
