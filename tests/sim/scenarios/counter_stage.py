"""The stage for a counter that is deleted, expires and is cleaned up."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

from kvnode.core.requests.quorum.write_coordinator import WriteCoordinator
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from tests.sim.checks import healing
from tests.sim.checks.history import OK
from tests.sim.scenarios.stage import SECOND_US, Stage
from tests.sim.workloads import knobs
from tests.sim.workloads.cleanup_plans import SHORT_KNOBS, SHORT_LIMITS, TIMEOUT_MS
from tests.sim.workloads.cleanup_workloads import CleanupWorkloads
from tests.sim.workloads.plan import Operation
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key

CLEANUP_S = 14
"""Long enough for a counter that was just deleted to be reaped, if nothing prevents that."""
KEY = "#key"
NAME = storage_key("default", KEY.encode())
ITEM = Operation(id="o", at_us=0, client=0, kind="", keyspace="default", key=KEY)
STRICT, SLOPPY = Keyspace(name="default", sloppy=False), Keyspace(name="default", sloppy=True)


@contextmanager
def staging():
    """Set up the short times that a `CounterStage` needs.

    A history also chooses each increment's coordinator, which outside a stage only a failure does.
    """
    with (
        patch.object(WriteCoordinator, "_preferred", lambda *_: None),
        patch.object(healing, "_WAIT_US", 30 * SECOND_US),
        knobs.tuned(SHORT_KNOBS | {"core COUNTER_WRITERS_KEPT": 1}),
    ):
        yield


class CounterStage(Stage):
    """A cluster with one counter. `nodes` begins with the counter's replicas."""

    def __init__(self, *, nodes=3, keyspace=STRICT, **limits):
        limits = Limits(**SHORT_LIMITS | limits)
        super().__init__(Cluster(1, nodes=nodes, keyspace=keyspace, limits=limits), NAME)
        self.workloads = CleanupWorkloads(self.world, [self.client(*self.nodes)])
        self.run(0.1)

    def call(self, client, kind, *, timeout_ms=TIMEOUT_MS, ttl_ms=0):
        """Make a call, and wait until it has succeeded."""
        item = replace(ITEM, kind=kind, timeout_ms=timeout_ms, ttl_ms=ttl_ms)
        call = self.workloads.begin(item, client)
        self.until(lambda: call.outcome is not None)
        assert call.outcome == OK, "the history went otherwise"
        self.run(0.05)

    def record(self, node):
        return self.world.watch.cleanup.record(node, NAME)

    def until_closed(self, node):
        """Run until a node holds the counter's tombstone."""
        self.until(lambda: all(one.is_tombstone for one in self.record(node).versions))

    def until_reaped(self, *nodes):
        """Run until these nodes, or all, hold nothing of the counter, as they must."""

        def describe():
            left = [node for node in nodes or self.nodes if self.record(node).versions]
            return f"nodes {left} hold the counter" if left else ""

        healing.wait_until(self.world, describe, "13-nothing-remains")

    def check(self):
        """Heal the cluster, and check the counter as at the end of a random plan."""
        self.heal()
        self.workloads.check_healed(healing.end_well(self.world, ()))
