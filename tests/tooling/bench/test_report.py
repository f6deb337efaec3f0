"""Tests of the tables and JSON documents that summarize benchmark runs."""

from __future__ import annotations

from dataclasses import replace

import pytest

from bench import report
from bench.driver import CLIENT
from tests.unit.bench.builders import a_job, a_result

pytestmark = pytest.mark.slow


def test_rows_are_medians_over_rounds_in_the_order_of_the_first_round() -> None:
    put, get = a_job("put"), a_job("get")
    results = [
        a_result(job, number, operations=operations)
        for number, operations in enumerate((1000, 9000, 2000))
        for job in (replace(put, tag=str(number)), replace(get, tag=str(number)))
    ]
    rows = report.medians(results)
    assert [(row["workload"], row["ops_per_s"], row["rounds"]) for row in rows] == [
        ("put", 2000, 3),
        ("get", 2000, 3),
    ]
    assert [rows[0]["latency_ms"][name] for name in ("p50", "p99")] == pytest.approx([2, 2], 1e-3)
    assert rows[0]["by_operation"].keys() == {"read", "update"}
    assert rows[0]["ops_per_s_runs"] == [1000, 9000, 2000]
    assert rows[0]["cpu_us_per_op"] == pytest.approx({"n1": 30.0, CLIENT: 10.0})


def test_table_reports_failed_operations() -> None:
    results = [a_result(a_job("put"), number, faults={"Timeout": 2}) for number in (0, 1)]
    text = report.table(report.medians(results), cpu=False)
    assert text.endswith("FAILED in kvnode, put at 4 in flight, 100 bytes: 4 Timeout")


def test_table_reports_retried_operations() -> None:
    result = a_result(a_job("put"))
    figures = replace(
        result.figures, client={"operations": 3000, "attempts": 4500, "frames_sent": 100}
    )
    result = replace(result, figures=figures)
    text = report.table(report.medians([result]), cpu=False)
    assert text.endswith(
        "DISTURBED in kvnode, put at 4 in flight, 100 bytes: 50.0% of operations were retried"
    )


def test_run_without_a_successful_operation_still_has_a_row() -> None:
    rows = report.medians([a_result(a_job("put"), operations=0, faults={"Unavailable": 9})])
    assert "9 Unavailable" in report.table(rows, cpu=True)


def test_json_document_contains_every_run_and_the_machine() -> None:
    results = [a_result(a_job("put"), number) for number in (0, 1)]
    made = report.document(
        machine={"processors": 2}, settings={"seed": 1}, notes={}, results=results
    )
    assert made["format"] == report.FORMAT
    assert (made["machine"], made["settings"]) == ({"processors": 2}, {"seed": 1})
    assert [run["round"] for run in made["runs"]] == [0, 1]
    assert len(made["medians"]) == 1
