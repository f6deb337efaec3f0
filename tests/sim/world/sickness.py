"""The ways in which one node can half work, for the liveness phase of a plan.

A sickness lasts until `Sickness.end` and `Faults.end_all`. Clients can reach the node throughout.
tests/sim/workloads/sickness_plans.py generates the plans.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from kvnode.core.messages.events import NodeNumber
from tests.sim.workloads.plan import Fault
from tests.sim.world.cluster import Cluster
from tests.sim.world.faults import Faults

_FOREVER_US = 1 << 50
_SLOW_SYNC_US = 200_000
_STARVED_SHARE = 0.05
"""The fraction of the time during which a starved process runs."""
_RETRANSMIT_US = 200_000
"""TCP's shortest timeout for a lost packet. It doubles if the packet is lost again."""
_PACKET_US = 20_000
"""The interval at which a lossy link risks a packet."""


class Sickness:
    """One node's sickness."""

    def __init__(self, world: Cluster, faults: Faults, node: NodeNumber) -> None:
        self._world, self._faults, self._node = world, faults, node
        self._host = world.hosts[node]
        self._peers = [each for each in world.hosts if each != node]
        self._chance = random.Random(f"{world.seed} sickness")
        self._is_over = False

    def begin(self, name: str) -> None:
        """Make the node sick in one of the ways in `SICKNESSES`."""
        self._world.trace_nodes((self._node,), "sick", self._node, name)
        self._faults.acted[name] += 1
        SICKNESSES[name](self)

    def end(self) -> None:
        """End the effects that are not faults."""
        self._is_over = True
        self._host.disk.hangs = ""

    def _fault(self, kind: str, *, for_us: int = _FOREVER_US, **args: Any) -> None:
        args |= {"node": self._node, "nodes": [self._node]}
        self._faults.begin(Fault(id="sick", at_us=0, kind=kind, args=args, for_us=for_us))

    def _hang(self, request: str) -> None:
        self._host.disk.hangs = request

    def _starve(self, period_us: int = 0) -> None:
        """Let the process run only at the end of each period, as a CPU quota does."""
        period_us = period_us or self._chance.choice((100_000, 100_000, 500_000, 2_000_000))
        if not self._is_over:
            self._fault("pause", for_us=int(period_us * (1 - _STARVED_SHARE)))
            self._world.after(period_us, self._starve, period_us)

    def _cut_one_way(self) -> None:
        """Cut the links from or to the node, for all peers or for one."""
        peers = self._chance.choice((self._peers, [self._chance.choice(self._peers)]))
        step = self._chance.choice((1, -1))
        self._fault("cut", pairs=[[self._node, peer][::step] for peer in peers], one_way=True)

    def _lose_packets(self, share: float = 0.0) -> None:
        """Lose packets on the node's links. TCP holds all later frames until it has resent one."""
        share = share or self._chance.choice((0.02, 0.1, 0.3))
        if self._is_over:
            return
        network = self._world.network
        for way in [(self._node, peer)[::step] for peer in self._peers for step in (1, -1)]:
            losses = 0
            while not network.links[way].clogged_until_us and self._chance.random() < share:
                losses += 1
            if losses:
                network.clog(*way, _RETRANSMIT_US * (2**losses - 1))
        self._world.after(_PACKET_US, self._lose_packets, share)

    def _set_clock(self) -> None:
        self._fault("clock", ahead_ms=self._chance.choice((-120_000, 120_000)))


SICKNESSES: dict[str, Callable[[Sickness], None]] = {
    "dead": lambda it: it._fault("kill"),
    "syncs hang": lambda it: it._hang("sync"),
    "slow syncs": lambda it: it._fault("slow_disk", sync_us=_SLOW_SYNC_US),
    "reads hang": lambda it: it._hang("read"),
    "full disk": lambda it: it._fault("full"),
    "exhausted disk": lambda it: it._fault("full", is_exhausted=True),
    "writes stall": lambda it: it._fault("stall"),
    "frozen": lambda it: it._fault("pause"),
    "starved": Sickness._starve,
    "one-way link": Sickness._cut_one_way,
    "lossy link": Sickness._lose_packets,
    "wrong clock": Sickness._set_clock,
    "wiped": lambda it: it._fault("wipe", for_us=0),
}
"""The sicknesses by name. A dead node is among them, to show that no more is required of others."""
