"""End-to-end test: loads Python's standard library into five nodes that are killed in turn.

Each kill happens while a command is running, and at most one node is dead at a time. `load` must
report 0 failures, and `verify` must find every byte.
"""

from __future__ import annotations

import re
import shutil
import sysconfig
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.nodes import Nodes, finished, output, until
from tests.support.scale import is_soak

pytestmark = pytest.mark.slow

_BEGUN = 200
"""After this many of its thousands of operations, a load or verify is certainly running."""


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


def operations(nodes: Nodes) -> float:
    return sum(nodes.metric(name, "operations") for name in nodes.local.running())


def killing(nodes: Nodes, victim: str, *words: str) -> str:
    """Run a command, kill a node while it is running, and return the command's output."""
    before = operations(nodes)
    with finished(nodes.command(*words, "--seeds", nodes.seeds)) as command:
        until(lambda: operations(nodes) > before + _BEGUN or command.poll() is not None)
        nodes.kill(victim)
        assert command.poll() is None, "it was over before the node died"
        return output(command, within_s=100)


def counted(said: str, verb: str) -> int:
    """Return the number of files that a command reports as processed."""
    found = re.search(rf"^{verb} ([\d,]+) files", said, re.MULTILINE)
    assert found is not None, said
    return int(found[1].replace(",", ""))


def test_a_library_loads_and_verifies_while_nodes_die_in_turn(
    cluster: Callable[..., Nodes], library: Path
) -> None:
    nodes = cluster(5)
    files = sum(1 for path in library.rglob("*") if path.is_file() and not path.is_symlink())
    assert files > 500  # The exact number depends on the Python installation.

    said = killing(nodes, "n2", "load", str(library))
    assert ": 0 failed" in said
    assert counted(said, "loaded") == files
    with finished(nodes.command("verify", str(library), "--seeds", nodes.seeds)) as command:
        assert_all_there(output(command, within_s=60), files)

    nodes.start("n2")
    for victim in ("n4", "n5"):
        nodes.wait_linked()
        assert_all_there(killing(nodes, victim, "verify", str(library)), files)
        nodes.start(victim)


def assert_all_there(said: str, files: int) -> None:
    assert ": 0 differ, 0 missing, 0 failed" in said
    assert counted(said, "verified") == files
