"""Tests of the cluster size benchmark, in which the test process poses as every node."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from bench import growth
from bench.driver import Result, Settings, Side
from bench.growth import Idle
from bench.target import Target
from kvnode.bench.workers import RunMetrics
from kvnode.bench.workload import Job
from tests.unit.bench.builders import a_job, a_result, some_figures

pytestmark = pytest.mark.slow

SETTINGS = Settings(
    workloads=("put",),
    draw=None,
    in_flight=(4,),
    value_bytes=(100,),
    keys=50,
    seconds=1.0,
    warm_s=0.0,
    rounds=2,
    seed=1,
)


class Answers:
    """A fake load generator that returns immediately."""

    pids = ()

    def run(self, job: Job) -> RunMetrics:
        return some_figures(job)


def test_one_cluster_runs_at_a_time_and_the_order_of_sizes_rotates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(growth, "_REST_S", 0.0)
    running: list[int] = []
    began: list[int] = []
    reported: list[Result] = []

    @contextmanager
    def start(nodes: int) -> Iterator[Side]:
        assert not running
        running.append(nodes)
        began.append(nodes)
        pids = {f"n{number}": os.getpid() for number in range(nodes)}
        target = growth.named(Target(name="kvnode", where="", pids=pids))
        yield Side(target=target, load=Answers())
        running.clear()

    results, idles = growth.grow(SETTINGS, (3, 5), idle_s=0.01, start=start, tell=reported.append)
    assert began == [3, 5, 5, 3]
    assert reported == results
    order = [(0, "3 nodes"), (0, "5 nodes"), (1, "5 nodes"), (1, "3 nodes")]
    assert [(one.round, one.system) for one in results] == order
    assert [(one.round, one.nodes) for one in idles] == [(0, 3), (0, 5), (1, 5), (1, 3)]


def test_relative_cpu_time_is_the_median_of_the_per_round_ratios() -> None:
    # An operation costs 40 µs. With 5 nodes it costs 2, 3 and 9 times that in the three rounds.
    results = [
        a_result(a_job("put", tag=str(number)), number, system=f"{nodes} nodes")
        for number in range(3)
        for nodes in (3, 5)
    ]
    results = [
        replace(one, figures=replace(one.figures, client={"messages": 2_500})) for one in results
    ]
    for number, times in enumerate((2, 3, 9)):
        results[2 * number + 1].cpu_s.update(n1=(40 * times - 10) * 1e-3)
    idles = [
        Idle(nodes=3, round=number, cpu_ms=cpu_ms, wake_ups=300.0)
        for number, cpu_ms in enumerate((8.0, 9.0, 70.0))
    ]
    made = growth.document(machine={}, settings={}, results=results, idles=idles, rings=[])
    grown, idle, rings = growth.tables(json.loads(json.dumps(made)))
    assert [(line[0], *line[-3:]) for line in grown[1:]] == [
        ("3", "40", "1.00x", "2.50"),
        ("5", "120", "3.00x", "2.50"),
    ]
    assert idle[1:] == [["3", "9.0", "300"]]
    assert len(rings) == 1
