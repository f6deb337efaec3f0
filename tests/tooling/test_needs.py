"""When CI runs as root, a test that is skipped for a missing capability fails."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.needs import VARIABLE, is_promised

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
CONFTEST = """
import os
from tests.conftest import pytest_runtest_makereport

os.geteuid = lambda: {user}
"""
TESTS = """
import pytest

def test_within(): pytest.importorskip("missing_tool")

@pytest.mark.skipif(True, reason="needs root")
def test_marked(): ...

def test_long(): pytest.skip("runs only in a soak")

@pytest.mark.xfail
def test_wrong(): assert False, "needs mending"
"""


def run(folder: Path, *, user: int, variable: str) -> tuple[str, dict[str, int]]:
    """Run pytest on tests that skip. Return its output, and the number of tests per outcome."""
    (folder / "conftest.py").write_text(CONFTEST.format(user=user))
    (folder / "test_it.py").write_text(TESTS)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-ra", "--disable-plugin-autoload"],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), VARIABLE: variable},
        capture_output=True,
        text=True,
        check=False,
    )
    ends = re.findall(r"(\d+) (\w+)", done.stdout.splitlines()[-1].partition(" in ")[0])
    return done.stdout, {how: int(count) for count, how in ends}


def test_in_ci_as_root_a_missing_tool_fails_and_a_soak_is_skipped(tmp_path: Path) -> None:
    reported, ends = run(tmp_path, user=0, variable="1")
    assert ends == {"failed": 1, "error": 1, "skipped": 1, "xfailed": 1}, reported
    assert "this machine lacks what .ci/run promises: could not import 'missing_tool'" in reported
    assert "this machine lacks what .ci/run promises: needs root" in reported


def test_outside_ci_a_missing_capability_only_skips_the_test(tmp_path: Path) -> None:
    reported, ends = run(tmp_path, user=0, variable="")
    assert ends == {"skipped": 3, "xfailed": 1}, reported


@pytest.mark.parametrize(
    ("user", "variable", "is_there"),
    [(0, "1", True), (1000, "1", False), (0, "", False), (0, "0", False)],
)
def test_capabilities_are_required_only_in_ci_as_root(
    user: int, variable: str, is_there: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setenv(VARIABLE, variable)
    assert is_promised("needs root") is is_there
    assert not is_promised("runs only in a soak")


def test_ci_script_sets_the_variable_that_requires_capabilities() -> None:
    assert f"export {VARIABLE}=1\n" in (ROOT / ".ci/run").read_text()
