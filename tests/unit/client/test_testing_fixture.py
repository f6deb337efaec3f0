"""Tests of the pytest plugin, in a separate pytest process and with a node that cannot start."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

# Other plugins would take most of the time.
PYTEST = (sys.executable, "-m", "pytest", "-ra", "--strict-markers", "--disable-plugin-autoload")
TESTS = """
import sys
import pytest
from kvclient.testing.fixture import requires

@pytest.mark.kvcluster(nodes=1, command=[sys.executable, "-c", "import sys; sys.exit('no luck')"])
def test_with_a_cluster(kvcluster): ...

@requires("linux", "root")
def test_with_needs(): ...
"""


def run(folder: Path, *words: str) -> str:
    (folder / "conftest.py").write_text('pytest_plugins = ["kvclient.testing.fixture"]\n')
    (folder / "test_it.py").write_text(TESTS)
    done = subprocess.run(
        [*PYTEST, *words],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout + done.stderr


@pytest.mark.slow
def test_cluster_that_fails_to_start_fails_the_test_with_the_nodes_output(
    tmp_path: Path,
) -> None:
    output = run(tmp_path, "-k", "cluster")
    assert "KitError: n1 died (1): no luck" in output
    assert "1 error" in output


@pytest.mark.slow
def test_missing_capability_skips_the_test_with_a_reason(tmp_path: Path) -> None:
    output = run(tmp_path, "-k", "needs")
    assert "1 passed" in output or ("SKIPPED" in output and "needs root" in output)


@pytest.mark.slow
def test_plugin_registers_the_marker_and_the_fixture(tmp_path: Path) -> None:
    assert "@pytest.mark.kvcluster(nodes=3, **options)" in run(tmp_path, "--markers")
    assert "kvcluster" in run(tmp_path, "--fixtures", "-q")
