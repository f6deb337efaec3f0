"""`kvnode bench`: validating options, planning runs and printing results."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from kvnode.bench import workers
from kvnode.bench.histogram import Histogram
from kvnode.bench.workers import RunMetrics
from kvnode.bench.workload import Job
from kvnode.cli.arguments import Arguments, parse
from kvnode.cli.cluster import target
from kvnode.cli.commands import COMMANDS
from kvnode.cli.errors import UsageError
from kvnode.cli.load import bench
from kvnode.cli.load.bench import document, planned, show
from kvnode.cli.main import main
from tests.unit.bench.builders import a_job, some_figures


def arguments(*flags: str) -> Arguments:
    return parse("bench", COMMANDS["bench"], flags)


def plan(*flags: str) -> list[Job]:
    return planned(arguments(*flags))


def test_bench_defaults_to_workload_a_on_ten_thousand_keys() -> None:
    loading, running = plan()
    assert (loading.is_load, loading.keys, loading.rate) == (True, 10_000, None)
    assert (running.workload, running.draw, running.value_bytes) == ("a", "zipfian", 100)
    assert (running.in_flight, running.rate, running.seconds) == (64, None, 10.0)


def test_flags_are_carried_into_every_run() -> None:
    loading, *running = plan(
        *("--workload", "b,d", "--draw", "uniform", "--keys", "7", "--value-bytes", "10KiB"),
        *("--in-flight", "3", "--rate", "2.5", "--seconds", "1", "--seed", "9"),
    )
    assert loading.rate is None  # The load phase is not rate-limited.
    assert [run.workload for run in running] == ["b", "d"]
    assert {(r.draw, r.keys, r.value_bytes, r.in_flight, r.rate, r.seed) for r in running} == {
        ("uniform", 7, 10_240, 3, 2.5, 9)
    }
    assert running[0].tag != running[1].tag


def test_an_unwritable_json_file_is_reported_before_the_load_starts(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setattr(target, "reachable", lambda _: ("a:1",))
    monkeypatch.setattr(bench, "_check_settings", lambda *_: None)
    monkeypatch.setattr(bench, "_run_jobs", pytest.fail)
    assert main(["bench", "--json", str(tmp_path / "no" / "such.json")]) == 1
    assert "such.json" in capsys.readouterr().err


class Stopped:
    """A fake load generator that is interrupted during the run with this number."""

    def __init__(self, number: int) -> None:
        self.left = number

    def run(self, job: Job, course: object = None) -> RunMetrics:
        self.left -= 1
        return replace(some_figures(job), is_whole=self.left > 0)

    def stop(self) -> None: ...


@pytest.mark.parametrize(
    ("number", "status"), [(1, 130), (2, 130), (3, 130), (4, 0)],
    ids=["while loading", "while warming up", "while running", "never"],
)  # fmt: skip
def test_ctrl_c_in_any_phase_of_bench_exits_with_130(
    number: int, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(target, "reachable", lambda _: ("a:1",))
    monkeypatch.setattr(bench, "_check_settings", lambda *_: None)
    monkeypatch.setattr(workers, "working", lambda _: nullcontext(Stopped(number)))
    assert main(["bench"]) == status


def test_only_selects_the_load_phase_or_the_run_phase() -> None:
    assert [job.is_load for job in plan("--only", "load")] == [True]
    assert [job.is_load for job in plan("--only", "run")] == [False]


@pytest.mark.parametrize(
    ("flags", "reported"),
    [
        (["--workload", "putt"], "unknown workload 'putt': did you mean 'put'?"),
        (["--workload", "g"], "unknown workload 'g': choose from a, b, c, d, e, f, put, get"),
        (["--in-flght", "3"], "option --in-flght for bench: did you mean '--in-flight'?"),
        (["--rate", "0"], "expected a number of operations per second above 0, got '0'"),
        (["--value-bytes", "1GiB"], "expected a size from 1 to 16MiB"),
        (["--value-bytes", "0"], "expected a size from 1 to 16MiB"),
    ],
)
def test_invalid_bench_options_are_usage_errors(flags: list[str], reported: str) -> None:
    with pytest.raises(UsageError) as refused:
        plan(*flags)
    assert reported in str(refused.value)


def test_bench_reports_an_unreachable_cluster_before_the_load_starts(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["bench", "--seeds", "127.0.0.1:1"]) == 1
    assert "no node answers at 127.0.0.1:1" in capsys.readouterr().err


def test_results_have_a_row_per_operation_type_followed_by_the_problems(
    capsys: pytest.CaptureFixture[str],
) -> None:
    figures = some_figures(a_job(), faults={"Timeout": 2})
    tally = replace(figures.tally, late=Histogram([1_000_000]))
    show([replace(figures, tally=tally, is_whole=False)])
    lines = capsys.readouterr().out.splitlines()
    assert [line.split("\t")[:4] for line in lines[1:4]] == [
        ["a", "read", "500", "500"],
        ["a", "update", "500", "500"],
        ["a", "all", "1,000", "1,000"],
    ]
    assert lines[4:] == [
        "workload a: interrupted after 1.00 s",
        "workload a: failed operations: 2 Timeout",
        (
            "workload a: the load generator sent requests 1.00 ms (p50) and 1.00 ms (p99) later "
            "than --rate scheduled them; the latencies above include this delay"
        ),
    ]


def test_the_json_results_contain_settings_machine_and_runs() -> None:
    figures = some_figures(a_job(), faults=Counter({"Timeout": 2}))
    kept = document(arguments("--seed", "5", "--workload", "a"), [figures])
    assert kept["settings"]["seed"] == 5
    assert kept["machine"].keys() > {"commit", "packages", "processors"}
    assert kept["runs"][0]["tally"]["faults"] == {"Timeout": 2}
