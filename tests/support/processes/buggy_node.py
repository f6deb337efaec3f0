"""A node with bugs planted in its background jobs, for testing that it survives them.

    python -m tests.support.processes.buggy_node --node ... (the arguments of `kvnode serve`)

A bug is active while a file with its name exists in the directory that `bugs_of` returns. All nodes
of a cluster share that directory, so a bug strikes all of them at once.

The node also replaces constants as tests/support/processes/lowered_node.py does, but only after its
imports.
"""

from __future__ import annotations

import sys
from pathlib import Path

from kvnode.cli.main import main
from kvnode.core.base.local_store import LocalStore
from kvnode.core.jobs.antientropy import exchange_runner
from kvnode.core.jobs.antientropy.schedule import ExchangeSchedule
from kvnode.core.jobs.antientropy.tree_rebuild import TreeRebuilder
from kvnode.core.jobs.conflicts.settler import Settler
from kvnode.core.jobs.eviction.evictor import Evictor
from kvnode.core.jobs.handoff import Handoff
from kvnode.core.jobs.integrity.scrub import Scrub
from kvnode.core.jobs.journal.expiry import ExpiryScan
from kvnode.core.jobs.keyspace_cleanup import KeyspaceCleanup
from kvnode.core.jobs.reaping.reaper import Reaper
from kvnode.core.jobs.rebalance.rebalancer import Rebalancer
from kvnode.core.jobs.summaries.cache import SummaryCache
from kvnode.core.node import Node
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.operations import OPERATION_ID_MAX
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.request_tags import job_of_request
from kvnode.core.tasks.steps import Sleep
from tests.support.processes.lowered_node import replace_constants

PROGRAM = (sys.executable, "-m", "tests.support.processes.buggy_node")

COMPONENTS = {
    JobName.SCRUBBING: Scrub,
    JobName.REBALANCING: Rebalancer,
    JobName.HANDOFF: Handoff,
    JobName.ANTI_ENTROPY: ExchangeSchedule,
    JobName.REAPING: Reaper,
    JobName.SETTLING: Settler,
    JobName.CLEANUP: KeyspaceCleanup,
    JobName.TREE_REBUILD: TreeRebuilder,
    JobName.SUMMARIES: SummaryCache,
    JobName.FEED: ExpiryScan,
    JobName.EVICTION: Evictor,
}
"""The bug that is named after a job deletes all of the node's data, and then raises an exception.
If the node used anything from that turn, the data would be gone."""
INVALID_SCAN = "invalid-scan"
"""Anti-entropy requests a scan that the storage engine rejects."""
BAD_REPAIR = "bad-repair"
"""A replica raises an exception after it has applied a repair that anti-entropy sent."""


class PlantedBug(Exception):
    """The exception that a planted bug raises."""


def bugs_of(cluster_directory: Path) -> Path:
    """Return the directory whose files name the active bugs of a cluster."""
    return cluster_directory / "bugs"


def _plant_in_tasks(bugs: Path) -> None:
    nodes, create = [], Node.__init__

    def remember(self, **arguments):
        nodes.append(self)
        create(self, **arguments)

    def strike(service):
        while not (bugs / service.job).exists():
            yield Sleep(service.now + 100_000)
        replica = nodes[-1].replica
        for partition in range(replica.topology.partitions):
            replica.clear(partition)
        raise PlantedBug(service.job)

    def with_bug(run):
        def buggy(self):
            self.new_group().start(None, strike(self))
            return run(self)

        return buggy

    Node.__init__ = remember
    for component in COMPONENTS.values():
        component.run = with_bug(component.run)


def _plant_in_anti_entropy(bugs: Path) -> None:
    scan, on_write = LocalStore.scan, Replica.on_write

    def buggy_scan(self, family, start, end, limit, **options):
        caller = sys._getframe(1).f_globals["__name__"]
        is_active = caller == exchange_runner.__name__ and (bugs / INVALID_SCAN).exists()
        return scan(self, family, start, end, 0 if is_active else limit, **options)

    def buggy_write(self, write, now):
        reply = on_write(self, write, now)
        job = job_of_request(write.id) if write.id > OPERATION_ID_MAX else None
        if job is JobName.ANTI_ENTROPY and (bugs / BAD_REPAIR).exists():
            raise PlantedBug(BAD_REPAIR)
        return reply

    LocalStore.scan, Replica.on_write = buggy_scan, buggy_write


if __name__ == "__main__":
    arguments = sys.argv[1:]
    directory = bugs_of(Path(arguments[arguments.index("--config") + 1]).parent)
    replace_constants()
    _plant_in_tasks(directory)
    _plant_in_anti_entropy(directory)
    sys.exit(main(["serve", *arguments]))
