"""Somebody writes to a key while its conflict is being settled: between the states that its owners
have told and the prune, which by chance alone hardly ever happens.

What it decides: which settlements meet a write, and by whom. What it writes has seen the winner and
not the losers, so that these must stay where it came first.
Laws: the same plan gives the same writes; there are `_MOST`, and none once all is to heal.
Its tests are tests/sim/test_rivals.py. Source: docs/internals/conflicts.md.
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from tests.sim.cluster import Cluster
from tests.sim.keys import storage_key
from tests.sim.plan import Operation, Plan
from tests.sim.workloads import Workloads

_MOST = 20
_SHARE = 0.5
"""Of the owners that are told to log losers, those at which that is noticed."""


class Rivals:
    """Those who write then."""

    def __init__(self, plan: Plan, world: Cluster, workloads: Workloads) -> None:
        self._ends_us = plan.safety_us + plan.liveness_us
        self._places = {
            storage_key(item.keyspace, item.key.encode()): (item.keyspace, item.key)
            for item in plan.operations
        }
        self._clients = len(plan.clients)
        self._chance = world.chance("rivals")
        self._world = world
        self._workloads = workloads
        self.begun = 0
        world.on_settling = self._on_settling

    def _on_settling(self, key: StorageKey) -> None:
        """An owner is told to log the losers of a conflict."""
        is_over = self.begun == _MOST or self._world.now_us >= self._ends_us
        if is_over or key not in self._places or self._chance.random() >= _SHARE:
            return
        keyspace, name = self._places[key]
        item = Operation(
            id=f"r{self.begun}",
            at_us=self._world.now_us,
            client=self._chance.randrange(self._clients),
            kind="edit",
            keyspace=keyspace,
            key=name,
        )
        self.begun += 1
        self._workloads.begin(item)
