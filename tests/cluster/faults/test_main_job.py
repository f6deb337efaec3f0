"""End-to-end test: loads Python's standard library into five nodes that are killed in turn.

Each kill happens while a command is running, and at most one node is dead at a time. `load` must
report 0 failures, and `verify` must find every byte.
"""

from __future__ import annotations

import re
import shutil
import signal
import sysconfig
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.processes import tripwire
from tests.support.processes.nodes import Nodes, finished, output, until
from tests.support.scale import is_soak

pytestmark = pytest.mark.slow

_KILL_AFTER = 200
"""The number of files after which a node is killed. More than 300 are still to be processed."""


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide a copy of Python's standard library, because the original could change.

    Installed packages and caches are excluded. Its tests and its static library, which can make up
    two thirds of the size, are included only in a soak.
    """
    copy = tmp_path_factory.mktemp("main-job") / "library"
    skipped = ["site-packages", "dist-packages", "__pycache__"]
    skip = shutil.ignore_patterns(*skipped, *([] if is_soak() else ["test", "tests", "config-*"]))
    shutil.copytree(sysconfig.get_path("stdlib"), copy, symlinks=True, ignore=skip)
    return copy


def killing(nodes: Nodes, victim: str, *words: str) -> str:
    """Run a command, kill a node in the middle of its work, and return the command's output."""
    program = tripwire.program(after=_KILL_AFTER, signal=signal.SIGKILL, pid=nodes.pid(victim))
    with finished(nodes.command(*words, "--seeds", nodes.seeds, program=program)) as command:
        printed = output(command, within_s=100)
    until(lambda: victim not in nodes.local.running(), what=f"the exit of {victim}")
    return printed


def counted(printed: str, verb: str) -> int:
    """Return the number of files that a command reports as processed."""
    found = re.search(rf"^{verb} ([\d,]+) files", printed, re.MULTILINE)
    assert found is not None, printed
    return int(found[1].replace(",", ""))


@pytest.mark.long
def test_a_library_loads_and_verifies_while_nodes_die_in_turn(
    cluster: Callable[..., Nodes], library: Path
) -> None:
    nodes = cluster(5)
    files = sum(1 for path in library.rglob("*") if path.is_file() and not path.is_symlink())
    assert files > 500  # The exact number depends on the Python installation.

    printed = killing(nodes, "n2", "load", str(library))
    assert ": 0 failed" in printed
    assert counted(printed, "loaded") == files
    with finished(nodes.command("verify", str(library), "--seeds", nodes.seeds)) as command:
        assert_all_there(output(command, within_s=60), files)

    nodes.start("n2")
    for victim in ("n4", "n5"):
        nodes.wait_linked()
        assert_all_there(killing(nodes, victim, "verify", str(library)), files)
        nodes.start(victim)


def assert_all_there(printed: str, files: int) -> None:
    assert ": 0 differ, 0 missing, 0 failed" in printed
    assert counted(printed, "verified") == files
