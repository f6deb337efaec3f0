"""A pytest plugin that gives one xdist worker the CPU time that tests of real clusters leave idle.

Those tests often wait for timeouts, but more clusters than cores make nodes suspect each other.
The spare worker therefore starts no cluster, and has a low priority. It begins with the tests whose
time is virtual, which cannot fail because they are slowed down. They last about as long as the
clusters' tests, so it helps with the other unit tests only once the machine is less busy.
"""

from __future__ import annotations

import os

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

_SPARE = "gw0"
_WITH_CLUSTERS = ("tests/cluster/", "tests/tooling/bench/")
_WITH_VIRTUAL_TIME = ("tests/property/", "tests/sim/", "tests/unit/core/")
_NICENESS = 5
"""This leaves the worker a quarter of a busy core, so that none of its tests times out."""


class _Scheduler(LoadFileScheduling):
    """Assigns whole files in order, but none with a cluster to the spare worker."""

    def _assign_work_unit(self, node: WorkerController) -> None:
        has_help = any(not other.shutting_down for other in self.nodes if other is not node)
        if node.gateway.id == _SPARE and has_help:
            files = [file for file in self.workqueue if not file.startswith(_WITH_CLUSTERS)]
            if not files:
                node.shutdown()
                return
            file = next((each for each in files if each.startswith(_WITH_VIRTUAL_TIME)), files[0])
            self.workqueue.move_to_end(file, last=False)
        super()._assign_work_unit(node)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> LoadFileScheduling:
    """Replace the scheduler of `--dist loadfile`."""
    return _Scheduler(config, log)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Lower the spare worker's priority only now, because all workers wait for its collection."""
    if getattr(session.config, "workerinput", {}).get("workerid") == _SPARE:
        os.nice(_NICENESS)
