"""Kills and freezes the nodes of a cluster, one at a time, while workers run."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from kvclient.testing import Cluster
from tests.support.processes.nodes import until
from tests.support.processes.sicknesses import SICKNESSES

_FAULT_S = 2.5
"""The least duration of a fault, which is long enough for a frozen node to lose its latches."""


@contextmanager
def working(steps: Sequence[Callable[[], object]]) -> Iterator[Callable[[], None]]:
    """Repeat each step in a thread of its own. Yield a function that raises the error of a step."""
    is_over = threading.Event()

    def repeat(step: Callable[[], object]) -> None:
        while not is_over.is_set():
            step()

    def raise_errors() -> None:
        for run in runs:
            if run.done():
                run.result()

    with ThreadPoolExecutor(len(steps)) as threads:
        runs = [threads.submit(repeat, step) for step in steps]
        try:
            yield raise_errors
        finally:
            is_over.set()
    raise_errors()


def kill_and_freeze(
    cluster: Cluster, nodes: Sequence[str], progress: Callable[[], int], goal: int
) -> int:
    """Freeze and kill each node in turn, and return the number of faults.

    Args:
        cluster: The cluster.
        nodes: The nodes, beginning with the one that matters most.
        progress: Returns how much work has been done. It must grow before and during each fault.
        goal: The amount of work after which the faults end, if there has been one of each kind.
    """

    def wait_for_progress() -> None:
        before = progress()
        until(lambda: progress() > before + 20, what="further work")

    faults = itertools.cycle(itertools.product(nodes, ("frozen", "dead")))
    for count, (node, sickness) in enumerate(faults, start=1):
        wait_for_progress()
        with SICKNESSES[sickness].cause(cluster, node):
            time.sleep(_FAULT_S)
            wait_for_progress()
        cluster.wait_linked()
        if count > 1 and progress() >= goal:
            break
    return count
