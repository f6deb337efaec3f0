"""A process from the fork server behaves like one that was started normally."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.processes.forkserver import words_of
from tests.support.processes.nodes import Nodes, environment

pytestmark = pytest.mark.slow

KVNODE = (sys.executable, "-m", "kvnode.cli.main")


def run(words: tuple[str, ...], **more: str) -> tuple[int, str, str]:
    """Run a command, and return its exit status, standard output and standard error."""
    done = subprocess.run(
        [*KVNODE, *words], env=environment(**more), capture_output=True, text=True, check=False
    )
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize(
    "words", [("--version",), ("config", "--defaults"), ("get",), ("no-command",), ()]
)
def test_forked_command_has_the_same_output_and_exit_status(words: tuple[str, ...]) -> None:
    # Setting a variable that Python itself reads forces a normal start.
    assert run(words) == run(words, PYTHONHASHSEED="1")


def test_forked_node_is_a_child_of_the_test_and_leads_its_own_session(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster(1)
    pid = nodes.pid("n1")
    assert b"forkserver" in Path(f"/proc/{pid}/cmdline").read_bytes()
    assert os.getsid(pid) == pid
    os.kill(pid, signal.SIGKILL)
    assert os.waitpid(pid, 0) == (pid, signal.SIGKILL)


def test_only_kvnode_is_forked() -> None:
    assert words_of([*KVNODE, "get", "k"]) == ["kvnode", "get", "k"]
    assert words_of([sys.executable, "-m", "kvnode.bench"]) is None
    assert words_of("kvnode get k") is None
