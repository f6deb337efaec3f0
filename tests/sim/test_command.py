"""The `python -m tests.sim` command: replay, and the cases that must not pass by mistake."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from itertools import islice
from pathlib import Path

import pytest

from tests.sim import __main__ as command
from tests.sim import many
from tests.sim.bugs.registry import MUTANTS
from tests.sim.run import Verdict, Violation
from tests.sim.workloads.generate import generate, seeds_from
from tests.sim.workloads.plan import Plan

ROOT = Path(__file__).resolve().parents[2]
SEED = 4
"""A seed with a short plan."""


@pytest.mark.slow
@pytest.mark.long
def test_run_prints_its_trace_digest_and_replaying_its_plan_prints_the_same(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "plan.json"
    assert command.main(["--seed", str(SEED), "--write", str(path)]) == 0
    last = capsys.readouterr().out.splitlines()[-1]
    assert last.startswith("trace ")
    assert len(bytes.fromhex(last.removeprefix("trace "))) >= 16
    assert Plan.from_json(path.read_text()) == generate(SEED)
    assert command.main(["--replay", str(path)]) == 0
    assert capsys.readouterr().out.splitlines()[-1] == last


def test_violation_exits_1_and_prints_the_shrink_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    verdict = Verdict(SEED, Violation("2-deleted-stays-deleted", "its story"), digest="ab")
    monkeypatch.setattr(command, "run", lambda plan: verdict)
    assert command.main(["--seed", str(SEED), "--keep", "o1,f0"]) == 1
    output = capsys.readouterr().out
    assert "2-deleted-stays-deleted: its story" in output
    assert f"shrink: python -m tests.sim --seed {SEED} --keep o1,f0 --shrink" in output


def test_run_of_many_seeds_prints_totals_and_the_failing_seeds(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(plan: Plan) -> Verdict:
        violation = Violation("3-x", "") if plan.seed == 2 else None
        return Verdict(plan.seed, violation, simulated_us=1_800_000_000)

    monkeypatch.setattr(many, "run", run)
    assert command.main(["--seeds", "1-4"]) == 1
    output = capsys.readouterr().out
    assert "4 runs, 2.00 simulated hours" in output
    assert "violation: seed 2: 3-x" in output


@pytest.mark.slow
@pytest.mark.long
def test_jobs_option_works_with_the_spawn_start_method() -> None:
    # As with Python 3.14's default, workers do not import the package's `__main__`.
    words = (
        "import multiprocessing, runpy, sys; multiprocessing.set_start_method('spawn');"
        f"sys.argv = ['', '--seeds', '{SEED}-{SEED}', '--jobs', '2'];"
        "runpy.run_module('tests.sim', run_name='__main__', alter_sys=True)"
    )
    output = subprocess.run(
        [sys.executable, "-c", words], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert output.returncode == 0, output.stderr
    assert "1 runs, " in output.stdout


@pytest.mark.slow
@pytest.mark.parametrize(("lasts_us", "runs"), [(1_800_000_000, 3), (0, 100)])
def test_hours_option_runs_until_the_virtual_time_or_violation_limit_is_reached(
    lasts_us: int, runs: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    seeds: list[int] = []

    def run(plan: Plan) -> Verdict:
        seeds.append(plan.seed)
        return Verdict(plan.seed, None if lasts_us else Violation("3-x", ""), simulated_us=lasts_us)

    monkeypatch.setattr(many, "run", run)
    assert command.main(["--hours", "1.5", "--from", "7"]) == (not lasts_us)
    assert seeds == [*islice(seeds_from(7), runs)]
    assert capsys.readouterr().out.splitlines()[-1].startswith(f"{runs} runs, ")


def test_replay_rejects_a_file_that_is_not_a_valid_plan(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "plan.json"
    unknown = replace(generate(SEED), knobs={"core NO_SUCH": 1}).to_json()
    for text in ("[]", "{", '{"format": 1}', "\xff", unknown):
        path.write_text(text)
        with pytest.raises(SystemExit) as exit_:
            command.main(["--replay", str(path)])
        assert exit_.value.code == 2
        assert len(capsys.readouterr().err.splitlines()) == 1


@pytest.mark.parametrize("line", ["--seeds 9-1", "--minutes -1", "--seed 1 --keep zz"])
def test_arguments_that_select_nothing_to_run_are_rejected(line: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        command.main(line.split())


def test_mutants_option_lists_every_mutant(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["--mutants"]) == 0
    rows = capsys.readouterr().out.splitlines()[2:]
    assert [row.split(" | ")[1] for row in rows] == list(MUTANTS)
