"""Tests of seeding and shuffling in tests/support/seeds.py and tests/conftest.py."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import seeds

pytestmark = pytest.mark.slow

PROBE = """
from hypothesis import given, strategies as st
drawn = []
@given(st.integers())
def test_probe(number):
    drawn.append(number)
def test_fails(rng):
    assert (sum(drawn), rng.random()) == ()
"""


def test_the_seed_is_fixed_unless_the_environment_gives_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    uncached = seeds.run_seed.__wrapped__
    monkeypatch.delenv(seeds.VARIABLE, raising=False)
    assert uncached() == seeds.DEFAULT
    monkeypatch.setenv(seeds.VARIABLE, "77")
    assert uncached() == 77


def test_each_test_has_a_seed_of_its_own(seed: int, rng: random.Random) -> None:
    assert seed != seeds.derive(seeds.run_seed(), "another")
    assert rng.random() == random.Random(seed).random()


ALONE = ("--disable-plugin-autoload", "-p", "hypothesispytest", "-p", "tests.conftest")
"""The pytest options that load only this project's conftest and the plugin that it needs."""


def probe(where: Path, *, seed: int) -> str:
    """Run the probe tests with this project's conftest, and return pytest's output."""
    (where / "test_probe.py").write_text(PROBE)
    command = [sys.executable, "-m", "pytest", *ALONE, "--rootdir", str(where)]
    env = os.environ | {"KVNODE_SEED": str(seed), "PYTHONPATH": str(seeds.ROOT)}
    done = subprocess.run(
        [*command, "-c", "/dev/null", str(where)],
        cwd=where, env=env, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert "1 failed, 1 passed" in done.stdout, done.stdout + done.stderr
    return done.stdout


def drawn(output: str) -> list[str]:
    return [line for line in output.splitlines() if line.startswith("E       assert (")]


@pytest.mark.long
def test_the_seed_decides_what_hypothesis_draws_and_a_failure_prints_it(tmp_path: Path) -> None:
    first, again, other = (probe(tmp_path, seed=seed) for seed in (7, 7, 8))
    assert drawn(first) == drawn(again) != drawn(other)
    assert "KVNODE_SEED=7 pytest 'test_probe.py::test_fails'" in first


@pytest.mark.long
def test_shuffling_follows_the_seed_and_keeps_the_tests_of_a_file_together(tmp_path: Path) -> None:
    for file in "ab":
        text = "".join(f"def test_{number}(): ...\n" for number in range(10))
        (tmp_path / f"test_{file}.py").write_text(text)

    def order(seed: int, *paths: str) -> list[str]:
        here = (*ALONE, "-c", "/dev/null", "--rootdir", str(tmp_path))
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *here, "--shuffle", "--collect-only", "-q", *paths],
            cwd=tmp_path, capture_output=True, text=True, check=True,
            env=os.environ | {"KVNODE_SEED": str(seed), "PYTHONPATH": str(seeds.ROOT)},
        )  # fmt: skip
        return [line for line in done.stdout.splitlines() if "::" in line]

    first, other = order(7, "."), order(8, ".")
    assert first != other
    assert sorted(first) == sorted(other)
    assert order(7, "test_a.py") in (first[:10], first[10:])


HEARS = """
import subprocess, sys
def test_what_tests_start_hears_every_signal():
    ask = "import signal; print(signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGHUP))"
    said = subprocess.run([sys.executable, "-c", ask], capture_output=True, text=True).stdout
    assert "SIG_IGN" not in said, said
"""


@pytest.mark.long
@pytest.mark.parametrize("spread", [(), ("-p", "xdist", "-n1")])
def test_child_processes_receive_signals_under_nohup_and_in_background_jobs(
    tmp_path: Path, spread: tuple[str, ...]
) -> None:
    (tmp_path / "test_hears.py").write_text(HEARS)
    ignore = "import signal, sys; [signal.signal(s, signal.SIG_IGN) for s in (1, 2)];"
    run = "import pytest; sys.exit(pytest.main(sys.argv[1:]))"
    here = (*ALONE, "-c", "/dev/null", "--rootdir", str(tmp_path))
    done = subprocess.run(
        [sys.executable, "-c", ignore + run, *here, *spread, str(tmp_path)],
        cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(seeds.ROOT)}, capture_output=True,
        text=True, check=False,
    )  # fmt: skip
    assert "1 passed" in done.stdout, done.stdout + done.stderr
