"""Times how the Celery and rq programs of docs/redis/recipes.md recover and stop.

The workloads are those of the tests, so this module needs the development environment.
"""

from __future__ import annotations

import os
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from tests.support.processes.nodes import Nodes
from tests.support.workloads.job_traffic import Shop, stop_workers, workers_with_delayed_tasks


def measure(tasks: int) -> Iterator[dict[str, Any]]:
    """Yield the time to resume after a freeze, and the time to hand back `tasks` delayed tasks."""
    for library in ("celery", "rq"):
        with _cluster() as (stack, nodes, folder):
            shop = Shop(stack, nodes, folder, library)
            shop.wait_for_more()
            os.kill(nodes.pid("n1"), signal.SIGSTOP)
            began = time.monotonic()
            shop.wait_until_resumed()
            yield _row(library, "jobs and results resume after a freeze", began)
    for count, who in ((1, "one worker hands"), (2, "two workers hand")):
        with _cluster() as (stack, nodes, folder):
            workers = workers_with_delayed_tasks(stack, nodes, folder, count, tasks)
            began = time.monotonic()
            stop_workers(workers)
            yield _row("celery", f"{who} back {tasks:,} delayed tasks", began)


def _row(library: str, event: str, began: float) -> dict[str, Any]:
    return {"library": library, "event": event, "seconds": round(time.monotonic() - began, 1)}


@contextmanager
def _cluster() -> Iterator[tuple[ExitStack, Nodes, Path]]:
    """Start three nodes. Provide them with a directory, and a stack that ends before they do."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-jobs-")))
        nodes = stack.enter_context(closing(Nodes(folder / "cluster", 3)))
        nodes.start()
        nodes.wait_linked()
        yield stack, nodes, folder
