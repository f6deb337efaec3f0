"""Tests of the soak runner: it runs the named jobs, and reports their failures."""

from __future__ import annotations

import os
import re
from dataclasses import replace
from pathlib import Path

import pytest

from tests.soak import __main__ as soak
from tests.soak import branches
from tests.support import seeds
from tests.support.scale import SHARE, VARIABLE

pytestmark = pytest.mark.slow

GOOD = """
import os
from tests.support.scale import lasting
def test_it() -> None:
    assert os.environ["KVNODE_SOAK"] == "1"
    assert lasting(1, soak_s=10) == 5
"""
BAD = """
from tests.support.measurements import report_measurements
def test_it() -> None:
    report_measurements("a form", worst_ms=7, failed=0)
    assert False, "as planned"
"""


@pytest.fixture(autouse=True)
def _lean(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the generated tests with this project's options, and only the plugins that those need."""
    plugins = "-p timeout -p hypothesispytest -p tests.conftest"
    monkeypatch.setenv("PYTEST_ADDOPTS", f"--disable-plugin-autoload {plugins}")


def job(tmp_path: Path, text: str) -> soak.Job:
    test = tmp_path / "test_planted.py"
    test.write_text(text)
    return soak.Job("planted", (str(test),))


def test_job_runs_the_requested_number_of_times_with_the_given_share(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(SHARE, "1")  # restored afterwards
    monkeypatch.setattr(soak, "JOBS", (job(tmp_path, GOOD),))
    assert soak.main(["planted", "--runs", "2", "--share", "0.5"]) == 0
    table = capsys.readouterr().out.partition("| job |")[2]
    assert (
        len(re.findall(r"^\| planted \| \d+ \| 1 passed in [\d.]+s \| \d+ s \|$", table, re.M)) == 2
    )


def test_failed_job_fails_the_soak_and_its_measurements_are_in_the_table(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(soak, "JOBS", (job(tmp_path, BAD),))
    assert soak.main([]) == 1
    reported, _, table = capsys.readouterr().out.partition("| job |")
    assert "as planned" in reported
    assert "| a form: worst ms 7, failed 0; FAILED: 1 failed" in table


@pytest.mark.long
def test_job_of_simulated_hours_runs_the_simulator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0})  # One short plan is enough.
    result = soak.run(soak.Job("planted", hours=1e-6), 7)
    assert "simulated hours in" in result.said
    assert result.said.endswith(": 0 violations")


def test_every_job_names_tests_that_exist() -> None:
    for test in (test for one in soak.JOBS for test in one.tests):
        path, _, name = test.partition("::")
        assert (soak.ROOT / path).exists(), test
        if name:
            assert f"def {name.partition('[')[0]}(" in (soak.ROOT / path).read_text(), test


def test_every_file_with_a_time_bound_is_in_a_job_that_enforces_it() -> None:
    enforcing = [one for one in soak.JOBS if one.settings.get(VARIABLE) != "0"]
    named = tuple(test.partition("::")[0] for one in enforcing for test in one.tests)
    bounded = {
        str(path.relative_to(soak.ROOT))
        for path in (soak.ROOT / "tests").rglob("test_*.py")
        if "soak_bound(" in path.read_text()
    } - {"tests/tooling/test_scale.py", "tests/tooling/test_soak.py"}
    assert bounded
    assert [path for path in sorted(bounded) if not path.startswith(named)] == []


def test_each_soak_explores_with_a_fresh_seed_unless_one_is_given(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    used: list[int] = []
    monkeypatch.setenv(SHARE, "1")  # restored afterwards
    monkeypatch.setattr(soak, "run", lambda _, seed: used.append(seed) or soak.Result("", 0, ()))
    monkeypatch.setattr(seeds, "fresh", lambda: 500)
    monkeypatch.delenv(seeds.VARIABLE, raising=False)
    soak.main(["laws", "--runs", "2"])
    monkeypatch.setenv(seeds.VARIABLE, "7")
    soak.main(["laws", "--runs", "2"])
    assert used == [500, 501, 7, 8]


# ---- branches -----------------------------------------------------------------------------------

MEASURED = """
from kvnode.core.versions.dvvset import Record, covers, find
from tests.unit.core.builders import context, dot, record, version
def test_it() -> None:
    assert covers(context("a2"), dot("a1"))
    assert find(record(version("a1")), dot("b1")) is None
"""


@pytest.mark.long
def test_coverage_job_reports_its_branches_and_fails_below_the_minimum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(branches, "PARTS", {"versions": ("core/versions/dvvset",)})
    few = replace(job(tmp_path, MEASURED), is_measured=True)
    result = soak.run(few, 1)
    assert result.said.startswith("FAILED: 1 passed")
    (line,) = result.told
    assert line.startswith("FAILED: branches of versions: ")
    assert "->" in line
    monkeypatch.setattr(branches, "LEAST", 1.0)
    assert soak.run(few, 1).said.startswith("1 passed")


def test_branch_coverage_is_summed_per_component() -> None:
    def module(taken: int, there: int, *left: tuple[int, int]) -> dict[str, object]:
        summary = {"covered_branches": taken, "num_branches": there}
        return {"summary": summary, "missing_branches": left}

    covered = ("write_acks", "write_op", "commit_sender", "replication", "routes", "operations")
    coverage = {f"kvnode/core/requests/quorum/{name}.py": module(25, 25) for name in covered}
    coverage["kvnode/core/requests/quorum/write_coordinator.py"] = module(98, 100, (7, 9), (8, -1))
    lines, is_good = branches.judge({"files": coverage})
    (line,) = [line for line in lines if "of write:" in line]
    assert (
        line == "branches of write: 248 of 250, 99.2 %; "
        "not taken: core/requests/quorum/write_coordinator 7->9 8->-1"
    )
    assert not is_good  # The report has no data for the other components.


def test_module_that_was_never_imported_fails_its_component() -> None:
    lines, is_good = branches.judge({"files": {}})
    assert not is_good
    assert len(lines) == len(branches.PARTS)
    assert all(line.startswith("FAILED: ") and "never imported" in line for line in lines)


def test_every_module_that_is_measured_exists() -> None:
    assert [name for name in branches.files() if not (soak.ROOT / name).exists()] == []
