"""The stage for transactions that must commit all or nothing."""

from __future__ import annotations

from tests.sim.checks.history import OK
from tests.sim.scenarios.typed_stage import TypedStage
from tests.sim.workloads.commit_workloads import CommitWorkloads


class CommitStage(TypedStage):
    """Three nodes that isolate commands, and run the transactions of `CommitWorkloads`."""

    def __init__(self, **limits):
        super().__init__(isolates=True, timeout_ms=5_000, **limits)
        self.commits = CommitWorkloads(self.world)

    def start(self, node, kind):
        return self.commits.start(node, kind, f"t{next(self._numbers)}")

    def finish(self, node, kind):
        command = self.start(node, kind)
        self.until(lambda: command.outcome)
        assert command.outcome == OK, f"the history went otherwise: {command}"

    def interrupt(self, kind, select, rival, *, pauses=False):
        """Keep back a step of node 3's transaction, and run a rival at node 1 meanwhile."""
        held = self.delay(3, select)
        self.start(3, kind)
        self.until(lambda: held)
        if pauses:
            self.world.hosts[3].pause()
        self.start(1, rival)
        self.run(3 if pauses else 0.3)
        self.world.hosts[3].resume()
        self.run(0.5)
        held[0]()

    def check(self):
        """Wait for the transactions, and check them as at the end of a random plan."""
        self.until(self.commits.are_over)
        self.run(0.5)
        self.commits.check_healed()
