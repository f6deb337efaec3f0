"""The spare worker starts no cluster, and no test is left out because of it."""

import os
import subprocess
import sys

import pytest

from tests.support import spare_worker
from tests.support.processes.nodes import environment

pytestmark = pytest.mark.slow

TEST = """
import os, pathlib

def test_it():
    worker = os.environ["PYTEST_XDIST_WORKER"]
    pathlib.Path(__file__).with_suffix(".ran").write_text(f"{worker} {os.nice(0)}")
"""


def run(root, *names):
    """Run a test file of each name on two workers. Return its worker and that one's niceness."""
    files = [root / "tests" / name for name in names]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(TEST)
    plugins = ("--disable-plugin-autoload", "-p", "xdist", "-p", spare_worker.__name__)
    command = [sys.executable, "-m", "pytest", *plugins, "-n", "2", "--dist", "loadfile"]
    subprocess.run(command, cwd=root, env=environment(), check=True)
    return [file.with_suffix(".ran").read_text() for file in files]


def test_the_spare_worker_passes_over_clusters_and_has_a_low_priority(tmp_path):
    clusters = [f"cluster/test_{number}.py" for number in range(4)]
    clusters.append("tooling/bench/test_rates.py")
    *others, simulated = run(tmp_path, *clusters, "sim/test_plan.py")
    assert others == [f"gw1 {os.nice(0)}"] * len(clusters)
    assert simulated == f"gw0 {min(os.nice(0) + 5, 19)}"


def test_the_spare_worker_begins_with_the_tests_whose_time_is_virtual(tmp_path):
    workers = run(tmp_path, "docs/test_page.py", "sim/test_plan.py")
    assert [each.split()[0] for each in workers] == ["gw1", "gw0"]


def test_the_spare_worker_goes_on_to_other_unit_tests(tmp_path):
    workers = run(tmp_path, "cluster/test_nodes.py", "unit/test_client.py")
    assert [each.split()[0] for each in workers] == ["gw1", "gw0"]


def test_a_single_file_runs_although_xdist_keeps_only_one_worker(tmp_path):
    assert run(tmp_path, "cluster/test_alone.py")[0].startswith("gw")
