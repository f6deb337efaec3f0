"""Tests of the order of benchmark runs, with load generators that only record their jobs."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from bench import driver
from bench.driver import CLIENT, Result, Settings, Side
from bench.target import Target
from kvnode.bench.workers import RunMetrics
from kvnode.bench.workload import Job
from tests.unit.bench.builders import some_figures

pytestmark = pytest.mark.slow

SETTINGS = Settings(
    workloads=("put", "get"),
    draw=None,
    in_flight=(1, 16),
    value_bytes=(100,),
    keys=50,
    seconds=5.0,
    warm_s=2.0,
    rounds=2,
    seed=1,
)
Told = list[tuple[str, str, int, float]]


class NotedLoad:
    """A fake load generator that records its jobs."""

    def __init__(self, system: str, reported: Told, tags: list[str]) -> None:
        self.pids = (os.getpid(),)
        self._system, self._told, self._tags = system, reported, tags

    def run(self, job: Job) -> RunMetrics:
        name = "load" if job.is_load else job.workload
        self._told.append((self._system, name, job.in_flight, job.seconds))
        self._tags.append(job.tag)
        return some_figures(job, operations=10)


def measured(settings: Settings, *systems: str) -> tuple[Told, list[str], list[Result]]:
    reported: Told = []
    tags: list[str] = []
    pids = {"n1": os.getpid()}
    sides = [
        Side(target=Target(name=name, where="", pids=pids), load=NotedLoad(name, reported, tags))
        for name in systems
    ]
    results: list[Result] = []
    assert driver.measure(settings, sides, results.append) == results
    return reported, tags, results


def test_each_round_runs_every_workload_after_a_warm_up() -> None:
    reported, _, results = measured(SETTINGS, "x")
    kinds = [(workload, n) for workload in ("put", "get") for n in (1, 16)]
    runs = [("x", workload, n, seconds) for workload, n in kinds for seconds in (2.0, 5.0)]
    assert reported == [("x", "load", 64, 0.0), *runs, *runs]
    assert [(one.round, one.job.workload, one.job.in_flight) for one in results] == [
        (number, *kind) for number in (0, 1) for kind in kinds
    ]


def test_order_of_the_stores_rotates_between_rounds() -> None:
    settings = Settings(
        workloads=("a",), draw=None, in_flight=(4,), value_bytes=(100,), keys=50, seconds=5.0,
        warm_s=2.0, rounds=2, seed=1,
    )  # fmt: skip
    _, _, results = measured(settings, "x", "y")
    assert [(one.round, one.system) for one in results] == [(0, "x"), (0, "y"), (1, "y"), (1, "x")]


def test_store_that_starts_slowly_is_warmed_up_with_every_workload() -> None:
    reported: Told = []
    target = Target(name="x", where="", pids={"n1": os.getpid()}, settle_s=20.0)
    side = Side(target=target, load=NotedLoad("x", reported, []))
    driver.measure(SETTINGS, [side], lambda _: None)
    kinds = [(workload, n) for workload in ("put", "get") for n in (1, 16)]
    assert reported[1:5] == [("x", workload, n, 5.0) for workload, n in kinds]
    assert len(reported) == 1 + 4 * 4 + 2 * 8


@pytest.mark.parametrize(("rising", "note"), [(5, "140 s, until"), (99, "280 s, but")])
def test_warm_up_lasts_while_the_rates_rise_and_reports_its_outcome(rising: int, note: str) -> None:
    class RisingLoad(NotedLoad):
        def run(self, job: Job) -> RunMetrics:
            super().run(job)
            return some_figures(job, operations=100 * max(1, min(rising, (len(tags) + 2) // 4)))

    tags: list[str] = []
    target = Target(name="x", where="", pids={"n1": os.getpid()}, settle_s=20.0)
    side = Side(target=target, load=RisingLoad("x", [], tags))
    driver.measure(SETTINGS, [side], lambda _: None)
    assert note in side.notes[0]


def test_no_two_runs_of_a_store_insert_the_same_keys() -> None:
    _, tags, _ = measured(SETTINGS, "x")
    assert len(tags[1:]) == len(set(tags[1:])) == 16


def test_result_reports_cpu_time_and_converts_to_json() -> None:
    result = measured(SETTINGS, "x")[2][0]
    assert result.cpu_us(CLIENT) == pytest.approx(10.0)
    assert set(result.cpu_s) == {"n1", CLIENT}
    kept = json.loads(json.dumps(result.to_json()))
    assert kept["job"]["workload"] == "put"
    assert kept["system"] == "x"
    assert kept["tally"]["latency_ns"]["update"]


def test_fdatasync_probe_leaves_no_file_behind(tmp_path: Path) -> None:
    assert driver.sync_p50_ms(tmp_path) > 0
    assert list(tmp_path.iterdir()) == []


def test_two_probes_can_share_a_directory(tmp_path, monkeypatch):
    fdatasync, medians = os.fdatasync, []

    def probe_meanwhile(descriptor):
        monkeypatch.setattr(os, "fdatasync", fdatasync)
        medians.append(driver.sync_p50_ms(tmp_path))

    monkeypatch.setattr(os, "fdatasync", probe_meanwhile)
    medians.append(driver.sync_p50_ms(tmp_path))
    assert len(medians) == 2 and min(medians) > 0
