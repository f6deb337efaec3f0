"""Writes to a key while its conflict is being resolved, which random plans hardly ever do.

The write lands between the replicas' state reports and the prune. It has seen the winner but not
the losing siblings, so those must survive wherever the write arrives before the prune.

The same plan produces the same writes. There are at most `_MOST`, and none in the healing phase.
The design is in docs/internals/conflicts.md.
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from tests.sim.workloads.operations import Workloads
from tests.sim.workloads.plan import Operation, Plan
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key

_MOST = 20
_SHARE = 0.5
"""The probability that a request to log losing siblings triggers a write."""


class Rivals:
    """Starts writes that race with conflict resolution."""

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
        """Possibly start a write when a replica is asked to log a key's losing siblings."""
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
