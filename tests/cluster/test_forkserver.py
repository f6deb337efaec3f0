"""What begins as a fork is what it would be, had it begun by itself."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.forkserver import words_of
from tests.support.nodes import Nodes, environment

pytestmark = pytest.mark.slow

KVNODE = (sys.executable, "-m", "kvnode.cli.main")


def said(words: tuple[str, ...], **more: str) -> tuple[int, str, str]:
    """Run a command; return its status and what it says on both streams."""
    done = subprocess.run(
        [*KVNODE, *words], env=environment(**more), capture_output=True, text=True, check=False
    )
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize(
    "words", [("--version",), ("config", "--defaults"), ("get",), ("no-command",), ()]
)
def test_a_command_says_and_ends_as_ever(words: tuple[str, ...]) -> None:
    # A variable that Python itself reads: no fork may stand for this one.
    assert said(words) == said(words, PYTHONHASHSEED="1")


def test_a_node_is_our_own_child_in_a_session_of_its_own(cluster: Callable[..., Nodes]) -> None:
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
