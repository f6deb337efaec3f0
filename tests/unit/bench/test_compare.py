"""Claims about bench/compare.py, with load generators that take more or less time."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bench import compare
from bench.compare import FIGURES, Row, Side
from bench.target import BenchError
from kvnode.bench.workers import RunMetrics
from kvnode.bench.workload import Job
from tests.unit.bench.builders import some_figures


class NotedLoad:
    """Stands in for the generator's processes."""

    def __init__(self, name: str, told: list[str], operations: int) -> None:
        self.pids = (os.getpid(),)
        self._name, self._told, self._operations = name, told, operations

    def run(self, job: Job) -> RunMetrics:
        if not job.is_load:
            self._told.append(self._name)
        return some_figures(job, operations=self._operations)


def sides(told: list[str]) -> list[Side]:
    loads = (NotedLoad("old", told, 10), NotedLoad("new", told, 30))
    return [Side(pids={"n1": os.getpid()}, load=load, beside=load) for load in loads]


def test_both_take_turns_and_each_round_begins_with_the_other() -> None:
    told: list[str] = []
    compare.measure(sides(told), ["lone-get"], rounds=2, seconds=1.0, tell=lambda _: None)
    assert told == ["old", "old", "new", "new", "new", "new", "old", "old"]  # warmed up first


def test_the_ratio_is_that_of_the_new_one_to_the_old_one() -> None:
    (row,) = compare.measure(sides([]), ["get-many"], rounds=3, seconds=1.0, tell=lambda _: None)
    assert row.ratio == pytest.approx(3.0)
    assert row.new == pytest.approx(3 * row.old)


def test_each_figure_can_be_taken_and_told() -> None:
    rows = compare.measure(sides([]), [*FIGURES], rounds=1, seconds=1.0, tell=lambda _: None)
    assert [row.name for row in rows] == [*FIGURES]
    assert len(compare.table(rows).splitlines()) == 1 + len(FIGURES)


def test_a_table_tells_what_is_wanted() -> None:
    shown = compare.table([Row("put-1024", 200.0, 150.0, 0.75, (0.7, 0.8))])
    assert shown.splitlines()[1].split()[-4:] == ["0.750", "0.700-0.800", "<=", "0.75"]


def test_what_is_no_checkout_is_refused(tmp_path: Path) -> None:
    with pytest.raises(BenchError, match="is no checkout"), compare.serving(tmp_path, None):
        pass
