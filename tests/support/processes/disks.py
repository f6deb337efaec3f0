"""Runs a cluster in which each node has a small disk of its own."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.processes.nodes import Nodes
from tests.support.stores import small_disk


@contextmanager
def on_small_disks(nodes: Nodes, mebibytes: int) -> Iterator[None]:
    """Mount a small disk for each node of a cluster that has not been started yet.

    The test is skipped if disks cannot be mounted. The nodes are killed on exit.
    """
    with ExitStack() as disks:
        for name in nodes.ids:
            disks.enter_context(small_disk(nodes.node(name).folder, mebibytes))
        try:
            yield
        finally:
            nodes.kill()


def used_mib(folder: Path) -> float:
    """Return the used space, in MiB, of the disk that holds a directory."""
    space = os.statvfs(folder)
    return (space.f_blocks - space.f_bfree) * space.f_frsize / (1 << 20)
