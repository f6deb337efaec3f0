"""Tests of dev.py: its messages in a fresh clone, and when it rebuilds the environment.

Building an environment is not tested here, because every CI run begins with that.
"""

from __future__ import annotations

import ast
import importlib.util
import os
import re
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

import dev

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Point dev.py at a temporary directory with stub lock files as its clone."""
    for name in ("pyproject.toml", "run.lock", "dev.lock"):
        (tmp_path / name).write_text(f"# {name}\n")
    (tmp_path / ".venv").mkdir()
    monkeypatch.setattr(dev, "ROOT", tmp_path)
    monkeypatch.setattr(dev, "VENV", tmp_path / ".venv")
    locks = {"run": tmp_path / "run.lock", "dev": tmp_path / "dev.lock"}
    monkeypatch.setattr(dev, "LOCKS", locks)
    return tmp_path


def test_running_python_is_a_supported_version() -> None:
    assert dev.fits()


@pytest.mark.parametrize("version", [(3, 9, 2), (3, 10, 13), (3, 15, 0)])
def test_unsupported_python_switches_to_an_installed_supported_one(
    monkeypatch: pytest.MonkeyPatch, version: tuple[int, int, int]
) -> None:
    """Without the switch, Python 3.15 fails in pip, which finds no rocksdict for it."""
    taken: list[tuple[str, list[str]]] = []
    monkeypatch.setattr(sys, "version_info", version)
    monkeypatch.setattr(
        shutil, "which", {"python3.14": "/bin/false", "python3.12": sys.executable}.get
    )
    monkeypatch.setattr(os, "execv", lambda path, words: taken.append((path, words)))
    with suppress(SystemExit):  # The real execv would not return.
        dev.take_fitting_python(["up", "--detach"])
    assert taken == [(sys.executable, [sys.executable, dev.__file__, "up", "--detach"])]


def test_without_a_supported_python_uv_installs_one(monkeypatch, tmp_path):
    (uv := tmp_path / "uv").write_text(
        f'#!/bin/sh\nif [ "$2" = install ]; then touch "$0.done"; exit; fi\n'
        f'[ -e "$0.done" ] && echo {sys.executable}\n'
    )
    uv.chmod(0o755)
    taken = []
    monkeypatch.setattr(sys, "version_info", (3, 15, 0))
    monkeypatch.setattr(shutil, "which", {"uv": str(uv)}.get)
    monkeypatch.setattr(os, "execv", lambda path, _: taken.append(path))
    with suppress(SystemExit):
        dev.take_fitting_python(["up"])
    assert taken == [sys.executable]


def test_without_a_supported_python_the_error_names_the_supported_versions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "version_info", (3, 15, 0))
    monkeypatch.setattr(shutil, "which", lambda name: None)
    with pytest.raises(
        SystemExit, match=r"^kvnode needs CPython 3\.11 to 3\.14, and .* is [^\n]*$"
    ):
        dev.take_fitting_python(["up"])


def test_dev_py_parses_on_python_3_8_so_that_it_can_report_the_version() -> None:
    ast.parse((ROOT / "dev.py").read_text(), feature_version=(3, 8))


def test_python_without_venv_support_gets_advice_on_what_to_install(
    clone: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(SystemExit, match="apt-get install python3-venv"):
        dev.make_venv()
    assert list((clone / ".venv").iterdir()) == []


def test_the_environment_is_rebuilt_only_if_its_lock_or_the_project_changes(clone, monkeypatch):
    done = []
    monkeypatch.setattr(dev, "make_venv", lambda: done.append("new"))
    monkeypatch.setattr(dev, "install", lambda: done.append("installed"))
    for builds, changed in enumerate(("dev.lock", "pyproject.toml", "pyproject.toml"), 1):
        (clone / changed).write_text(f"# version {builds}\n")
        dev.setup()
        dev.setup()
        assert done == ["new", "installed"] * builds


def test_up_installs_pytest_and_the_plugins_that_its_configuration_loads(clone, monkeypatch):
    commands = []
    monkeypatch.setitem(dev.LOCKS, "dev", ROOT / "requirements-dev.lock")
    for name in ("run", "become"):
        monkeypatch.setattr(dev, name, lambda *words: commands.append(words))
    monkeypatch.setattr(dev.subprocess, "run", lambda _: None)
    dev.up([])
    locks = "".join(Path(each[-1]).read_text() for each in commands if "--requirement" in each)
    installed = set(re.findall(r"^([\w.-]+)==", locks, re.MULTILINE))
    assert {"pytest", "pytest-timeout", "pytest-xdist", "hypothesis"} <= installed


def test_a_tool_that_fails_stops_the_run_with_its_status(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stopped, dev.step("doomed"):
        dev.run(sys.executable, "-c", "raise SystemExit(3)")
    assert stopped.value.code == 3
    assert re.search(r"^-- doomed: failed, \d+\.\d s$", capfd.readouterr().out, re.MULTILINE)


@pytest.fixture
def ran(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, ...]]:
    """Record the commands that dev.py would run, instead of running them."""
    words: list[tuple[str, ...]] = []
    for name in ("setup", "check", "run_check", "become"):
        monkeypatch.setattr(dev, name, lambda *more: words.append(more))
    monkeypatch.chdir(ROOT)  # dev.py changes the directory; this restores it afterwards.
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")  # dev.py removes this variable.
    return words


@pytest.fixture
def ending(clone: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Provide a function that installs fake tools. They echo their arguments, then exit according
    to the given shell `case` branches.
    """
    (clone / "bin").mkdir()
    monkeypatch.setattr(dev, "BIN", clone / "bin")

    def give(how: str) -> None:
        for name in {"python", *(command[1] for command in dev.CHECKS)}:
            tool = clone / "bin" / name
            tool.write_text(f'#!/bin/sh\necho "{name} $*"\ncase "$*" in {how} esac\n')
            tool.chmod(0o755)

    return give


def run_test_verb(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], *args: str
) -> tuple[object, list[str]]:
    """Run `dev.py test ARGS` with fake tools; count the passed checks, and list the test runs."""
    monkeypatch.setattr(dev, "setup", lambda: None)
    monkeypatch.chdir(ROOT)  # restored afterwards, like the variable below
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    commands = []
    monkeypatch.setattr(dev, "become", lambda *words: commands.append(words))
    dev.test(list(args))
    return capfd.readouterr().out.count(": ok\n"), commands


@pytest.mark.parametrize(
    ("args", "checks", "selection"),
    [
        ((), len(dev.CHECKS), ("-m", "not slow")),
        (("--slow",), 0, (*dev.SPARE_WORKER, "-m", "slow and not long")),
        (("--long",), 0, (*dev.SPARE_WORKER, "-m", "long")),
        (("--all", "--shuffle"), len(dev.CHECKS), (*dev.SPARE_WORKER, "--shuffle")),
    ],
)
def test_a_tier_runs_its_checks_and_its_tests(ending, monkeypatch, capfd, args, checks, selection):
    ending("")
    command = (*dev.PYTEST, *dev.PARALLEL, *dev.DURATIONS, *selection)
    assert run_test_verb(monkeypatch, capfd, *args) == (checks, [command])


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (
            [],
            [
                ("pytest", *dev.OLD_DATA),
                ("tests.released", *dev.PARALLEL),
                ("tests.released.calls",),
            ],
        ),
        (["data", "-k", "0.2.0"], [("pytest", *dev.OLD_DATA, "-k", "0.2.0")]),
        (["calls", "--faults", "kill"], [("tests.released.calls", "--faults", "kill")]),
        (["-k", "put"], [("tests.released", "-k", "put")]),
    ],
)
def test_the_verb_released_checks_old_data_old_tests_and_calls(monkeypatch, args, expected):
    commands = []
    monkeypatch.setattr(dev, "setup", lambda: None)
    monkeypatch.chdir(ROOT)
    for name in ("run", "become"):
        monkeypatch.setattr(dev, name, lambda *words: commands.append(words[2:]))
    dev.released(args)
    assert commands == expected


def test_a_failed_check_shows_its_output_and_fails_the_run(ending, monkeypatch, capfd) -> None:
    ending("check*) exit 3;;")
    with pytest.raises(SystemExit, match=r"1 of \d+ checks failed"):
        run_test_verb(monkeypatch, capfd)
    assert "ruff check ." in capfd.readouterr().out


def test_verdicts_are_whole_lines_in_the_order_of_the_checks(ending, monkeypatch, capfd):
    ending('"") sleep 0.2;;')  # The first check, which has no arguments, ends last.
    monkeypatch.setattr(dev, "setup", lambda: None)
    dev.check([])
    assert capfd.readouterr().out.splitlines() == [f"-- {name}: ok" for name, *_ in dev.CHECKS]


def test_test_verb_lets_nodes_write_bytecode(ran: list[tuple[str, ...]]) -> None:
    dev.test(["tests/cluster"])
    assert ("python", "-m", "pytest", "tests/cluster") in ran
    assert "PYTHONDONTWRITEBYTECODE" not in os.environ


@pytest.mark.parametrize("lock", dev.LOCKS.values(), ids=lambda lock: lock.name)
def test_lock_file_has_exact_hashed_pins_and_says_how_to_regenerate_it(
    lock: Path,
) -> None:
    head, *pins = re.split(r"\n(?=[a-z])", lock.read_text())
    assert "python3 dev.py lock" in head
    assert pins
    assert all(re.match(r"[\w.-]+==\S+ .*--hash=sha256:", pin, re.DOTALL) for pin in pins)


def test_dev_lock_contains_every_pin_of_the_runtime_lock() -> None:
    run_pins, dev_pins = (
        set(re.findall(r"^([\w.-]+==\S+)", lock.read_text(), re.MULTILINE))
        for lock in (dev.LOCKS["run"], dev.LOCKS["dev"])
    )
    assert run_pins < dev_pins
