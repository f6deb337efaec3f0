"""`kvnode demo` passes only if every step happens, and never leaves a node or a file behind.

test_readme.py compares its output with the README.
"""

from __future__ import annotations

import signal
import subprocess
import tempfile

import pytest

from kvclient import Client
from kvclient.testing import Cluster
from kvnode.cli import demo
from kvnode.cli.main import main
from tests.support.processes.nodes import KVNODE, environment, pids_with

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _nothing_is_left(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    yield
    assert pids_with(str(tmp_path)) == []
    assert list(tmp_path.iterdir()) == []


def failure(capsys) -> str:
    assert main(["demo"]) == 1
    printed, complaints = capsys.readouterr()
    assert "passed" not in printed
    assert complaints.startswith("kvnode: the demo failed to confirm ")
    return complaints


@pytest.mark.long
def test_demo_fails_if_a_fault_has_no_effect(monkeypatch, capsys):
    def do_nothing(*_):
        monkeypatch.setattr(demo, "WAIT_S", 0.2)

    monkeypatch.setattr(Cluster, "kill", do_nothing)
    assert "and put fig" in failure(capsys)


@pytest.mark.long
def test_demo_fails_if_its_get_repairs_nothing(monkeypatch, capsys):
    get_record = Client.get_record

    def read_twice(*arguments, **options):
        get_record(*arguments, **options)
        return get_record(*arguments, **options)

    monkeypatch.setattr(Client, "get_record", read_twice)
    assert "the read repair" in failure(capsys)


def test_demo_fails_if_the_newest_value_wins_the_conflict(monkeypatch, capsys):
    monkeypatch.setattr(demo, "SETTINGS", f'{demo.SETTINGS}[keyspace.default]\nresolve = "newest"')
    assert "found (b'plum'" in failure(capsys)


@pytest.mark.long
@pytest.mark.parametrize(
    ("ending", "after"), [(signal.SIGINT, "1. Ring"), (signal.SIGTERM, "and put fig")]
)
def test_interrupted_demo_removes_its_cluster(ending, after, tmp_path):
    with subprocess.Popen(
        [*KVNODE, "demo"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(TMPDIR=str(tmp_path)),
    ) as command:
        assert any(after in line for line in command.stdout)
        assert list(tmp_path.iterdir())
        command.send_signal(ending)
        _, complaints = command.communicate(timeout=60)
    assert command.returncode == 130
    assert complaints == (
        "kvnode: interrupted: the demo is incomplete, and its temporary cluster was removed\n"
    )
