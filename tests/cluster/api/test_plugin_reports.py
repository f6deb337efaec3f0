"""The pytest plugin reports a test's rounds, and only the log lines that can explain a failure."""

import re
import subprocess
import sys

import pytest

from tests.support.processes.nodes import environment
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

FAILING = """
import pathlib, pytest

@pytest.mark.kvcluster(nodes=3, directory={directory})
def test_that_fails(kvcluster):
    with kvcluster.node("n1").log.open("a") as log:
        log.write("2027-01-01T00:00:00.000Z ERROR planted\\nTraceback of the planted error\\n")
    kvcluster.kill("n3")
    assert kvcluster.ids == ("n2",)
"""
PASSING = """
from concurrent.futures import ThreadPoolExecutor
from kvclient.testing import fixture

def test_with_rounds(shared_kvcluster, monkeypatch):
    monkeypatch.setattr(fixture, "_PROGRESS_S", {progress_s})
    with shared_kvcluster.client() as db:
        for fault in shared_kvcluster.each_fault(crashes=True, races=True):
            with fault, ThreadPoolExecutor() as threads:
                threads.submit(db.get, "a"), threads.submit(db.get, "b")

def test_without_rounds():
    pass
"""


def run_pytest(folder, source, *options):
    (folder / "conftest.py").write_text('pytest_plugins = ["kvclient.testing.fixture"]\n')
    (folder / "pytest.ini").write_text("[pytest]\nshared_kvcluster = nodes = 1\n")
    (folder / "test_it.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "--strict-markers", "--disable-plugin-autoload"]
    return subprocess.run(
        [*command, *options],
        cwd=folder,
        env=environment(),
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("is_kept", long_except([False, True], True))
def test_a_failed_test_shows_errors_exits_and_where_kept_logs_are(tmp_path, is_kept):
    directory = "pathlib.Path('kept').absolute()" if is_kept else None
    output = run_pytest(tmp_path, FAILING.format(directory=directory)).stdout
    assert "1 failed" in output and "assert ('n1', 'n2', 'n3') == ('n2',)" in output
    logs = output.partition("log of n1")[2]
    assert "ERROR planted\nTraceback of" in logs and " INFO " not in logs
    assert re.search(r"^n3 .*signal 9$", logs, re.MULTILINE)
    paths = re.findall(r"^/.*node\.log$", logs, re.MULTILINE)
    assert len(paths) == 3 * is_kept
    assert all(" INFO " in (tmp_path / path).read_text() for path in paths)


@pytest.mark.parametrize("options", [[], ["-p", "xdist", "-n", "1"]], ids=["alone", "xdist"])
@pytest.mark.parametrize("progress_s", long_except([0, 3_600], 0))
def test_a_passed_test_shows_its_rounds_and_a_long_one_its_progress(tmp_path, options, progress_s):
    done = run_pytest(tmp_path, PASSING.format(progress_s=progress_s), "-q", *options)
    *_, summary, last = done.stdout.splitlines()
    assert re.fullmatch(r"2 passed in \S+", last), done.stdout
    # In all; without a fault; two failures of each read; no write to crash at; four orders.
    assert "test_with_rounds" in summary and re.findall(r"\d+", summary) == [*"91404"]
    counts = re.findall(r"(\d+) rounds", done.stderr)
    assert counts == ([] if progress_s else [*"123456789"])
