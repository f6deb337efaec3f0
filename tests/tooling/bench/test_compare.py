"""Tests of comparing two checkouts, with fake load generators of different speeds."""

from __future__ import annotations

import os

import pytest

from bench import compare
from bench.compare import FIGURES, Side
from kvnode.bench.workers import RunMetrics
from kvnode.bench.workload import Job
from tests.unit.bench.builders import some_figures

pytestmark = pytest.mark.slow


class NotedLoad:
    """A fake load generator that records its runs."""

    def __init__(self, name: str, reported: list[str], operations: int) -> None:
        self.pids = (os.getpid(),)
        self._name, self._told, self._operations = name, reported, operations

    def run(self, job: Job) -> RunMetrics:
        if not job.is_load:
            self._told.append(self._name)
        return some_figures(job, operations=self._operations)


def sides(reported: list[str]) -> list[Side]:
    loads = (NotedLoad("old", reported, 10), NotedLoad("new", reported, 30))
    return [Side(pids={"n1": os.getpid()}, load=load, beside=load) for load in loads]


def test_order_of_the_checkouts_alternates_between_rounds() -> None:
    reported: list[str] = []
    compare.measure(sides(reported), ["lone-get"], rounds=2, seconds=1.0, tell=lambda _: None)
    # Each measurement follows a warm-up run.
    assert reported == ["old", "old", "new", "new", "new", "new", "old", "old"]


def test_ratio_is_new_divided_by_old() -> None:
    (row,) = compare.measure(sides([]), ["get-many"], rounds=3, seconds=1.0, tell=lambda _: None)
    assert row.ratio == pytest.approx(3.0)
    assert row.new == pytest.approx(3 * row.old)


def test_every_metric_can_be_measured_and_printed() -> None:
    rows = compare.measure(sides([]), [*FIGURES], rounds=1, seconds=1.0, tell=lambda _: None)
    assert [row.name for row in rows] == [*FIGURES]
    assert len(compare.table(rows).splitlines()) == 1 + len(FIGURES)
