"""Commands run on a copy of a running cluster's directory must not reach that cluster."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.processes.nodes import Nodes

pytestmark = pytest.mark.slow

COPY = "is a copy of the running cluster's directory"


@pytest.fixture
def copied(cluster: Callable[..., Nodes]) -> tuple[Nodes, Path]:
    """Provide a running cluster, and a copy of its directory taken while it was running."""
    nodes = cluster()
    with nodes.client() as client:
        client.put("k", b"v")
    copy = nodes.local.directory.with_name("copy")
    for name in nodes.ids:  # Pause the nodes, so that no file is deleted during the copy.
        nodes.local.signal(name, signal.SIGSTOP)
    shutil.copytree(nodes.local.directory, copy)
    for name in nodes.ids:
        nodes.local.signal(name, signal.SIGCONT)
    return nodes, copy


def test_commands_on_a_copied_directory_do_not_affect_the_running_cluster(
    copied: tuple[Nodes, Path],
) -> None:
    nodes, copy = copied
    before = nodes.local.pids()
    assert nodes.run("down", data=copy) == (0, "no node was running\n")
    assert "n1 is not running" in nodes.run("kill", "n1", data=copy)[1]
    for words in (("start", "n1"), ("up", "--detach")):
        status, printed = nodes.run(*words, data=copy)
        assert (status, "is in use" in printed) == (1, True), printed
    for command in (("put", "k", "w"), ("get", "k"), ("hints",), ("ring",), ("delete", "k")):
        status, printed = nodes.run(*command, data=copy)
        assert (status, COPY in printed) == (1, True), printed
    shown = nodes.run("status", data=copy)[1].splitlines()[1:]
    assert [line.split("\t")[2:4] for line in shown] == [["-", "down"]] * 3
    assert nodes.local.pids() == before
    with nodes.client() as client:
        assert client.get("k") == b"v"


@pytest.mark.long
def test_copied_cluster_starts_once_the_original_is_stopped(copied: tuple[Nodes, Path]) -> None:
    nodes, copy = copied
    nodes.stop()
    moved = copy.rename(copy.with_name("moved"))
    try:
        assert nodes.run("up", "--detach", data=moved)[0] == 0
        assert nodes.run("get", "k", data=moved) == (0, "v")
        assert COPY in nodes.run("get", "k")[1]
    finally:
        assert nodes.run("down", data=moved) == (0, "stopped 3 nodes\n")
