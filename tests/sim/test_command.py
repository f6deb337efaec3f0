"""The `python -m tests.sim` command: its output, exit codes and usage errors."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from dataclasses import replace
from itertools import islice
from pathlib import Path

import pytest

from tests.sim import __main__ as command
from tests.sim import many
from tests.sim.run import Verdict, Violation
from tests.sim.workloads.generate import generate, seeds_from
from tests.sim.workloads.plan import Plan

ROOT = Path(__file__).resolve().parents[2]
SEED = 4
"""A seed with a short plan."""


@pytest.mark.slow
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


@pytest.mark.parametrize(("words", "count"), [(["--seed", "1"], 2), (["--seeds", "1-3"], 6)])
def test_the_use_of_each_excuse_is_printed(
    words: list[str],
    count: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def run(plan: Plan) -> Verdict:
        return Verdict(plan.seed, excuses=Counter({"sloppy-stale-read": 2}))

    monkeypatch.setattr(many, "run", run)
    monkeypatch.setattr(command, "run", run)
    assert command.main(words) == 0
    assert (
        f"{count} excuses: 0 small-quorums, {count} sloppy-stale-read," in capsys.readouterr().out
    )


def test_violation_exits_1_and_prints_the_shrink_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    verdict = Verdict(SEED, Violation("2-deleted-stays-deleted", "its story"), digest="ab")
    monkeypatch.setattr(command, "run", lambda plan: verdict)
    assert command.main(["--seed", str(SEED), "--keep", "o1,f0"]) == 1
    output = capsys.readouterr().out
    assert "2-deleted-stays-deleted: its story" in output
    assert f"shrink: python -m tests.sim --seed {SEED} --keep o1,f0 --shrink" in output


def test_plan_options_apply_to_both_seed_and_seeds(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    plans: list[Plan] = []

    def run(plan: Plan) -> Verdict:
        plans.append(plan)
        return Verdict(plan.seed, Violation("3-x", ""))

    monkeypatch.setattr(command, "run", run)
    monkeypatch.setattr(many, "run", run)
    words = ["--nodes", "5", "--rate", "20", "--usual"]
    command.main(["--seed", "2", *words])
    assert "--seed 2 --nodes 5 --rate 20 --usual --shrink" in capsys.readouterr().out
    command.main(["--seeds", "2-2", *words])

    assert plans == 2 * [generate(2, nodes=5, rate=20, is_usual=True)]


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


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ([], "required"),
        (["--seed", "x"], "expected a whole number"),
        (["--seeds", "7"], "expected two numbers"),
        (["--seeds", "9-1"], "ends before it begins"),
        (["--minutes", "-1"], "expected a number of minutes"),
        (["--hours", "x"], "expected a number of hours"),
        (["--seed", "1", "--seeds", "1-2"], "not allowed with"),
        (["--seed", "1", "--nodes", "2"], "expected a whole number of 3 to 9"),
        (["--seed", "1", "--rate", "0"], "expected a whole number of 1 to 100"),
        (["--seed", "1", "--keep", "o1,zz"], "no item zz"),
        (["--seed", "1", "--keep", ","], "expected names"),
        (["--replay", "/nowhere/plan.json"], "No such file"),
        (["--seed", "1", "--what"], "unrecognized"),
        (["--seeds", "1-2", "--shrink"], "only of one plan"),
        (["--minutes", "1", "--keep", "o1"], "only of one plan"),
    ],
)
def test_invalid_argument_exits_2_with_a_one_line_error(
    words: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as exit_:
        command.main(words)
    assert exit_.value.code == 2
    stderr = capsys.readouterr().err
    assert expected in stderr
    assert len(stderr.splitlines()) == 1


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
