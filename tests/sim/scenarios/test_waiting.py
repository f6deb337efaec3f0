"""Latency stays low during membership changes, with one node killed, paused or isolated.

This is the short, virtual-time form of `python -m tests.soak changes`. There latency also depends
on CPU time; here it depends only on the order of events.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.membership import AddNode, RemoveNode, SetNode
from tests.sim.checks.history import OK, Read, Write
from tests.sim.scenarios.clusters import MS, S, idle_cluster_of
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

LONGEST_US = 600 * MS
"""An unresponsive node is suspected within 400 ms, and gets 100 ms more if no other is left."""
CHANGES = (AddNode("n6", "sim:6"), RemoveNode("n2"), SetNode("n3", weight=2.0))

Act = Callable[[Cluster, NodeNumber], None]
FAULTS: dict[str, tuple[Act, Act]] = {
    "kill": (lambda world, node: world.hosts[node].kill(), lambda w, node: w.hosts[node].start()),
    "pause": (
        lambda world, node: world.hosts[node].pause(),
        lambda w, node: w.hosts[node].resume(),
    ),
    "isolate": (lambda world, node: world.isolate(node), lambda world, _: world.heal()),
}


@pytest.mark.parametrize("fault", long_except(FAULTS, "kill"))
def test_latency_stays_low_during_rebalancing_with_a_node_unreachable(
    seed: int, fault: str
) -> None:
    cluster = idle_cluster_of(seed)
    cluster.supports_digests = True
    cluster.add_strangers(1)
    client, chance = Client(cluster, 0), cluster.chance("load")
    requested: list[Read | Write] = []

    def operate(for_us: int) -> None:
        end_us = cluster.now_us + for_us
        while cluster.now_us < end_us:
            key = b"%d" % chance.randrange(200)
            if chance.random() < 0.5:
                requested.append(client.put(key, b"%d" % cluster.now_us, wait=False))
            else:
                requested.append(client.get(key, wait=False))
            cluster.run(chance.randrange(80 * MS))

    operate(S)
    begin, end = FAULTS[fault]
    for number, change in enumerate(CHANGES):
        victim = chance.choice([each for each in cluster.hosts if each > 1])
        cluster.change(NodeNumber(1), b"%d" % number, change)
        operate(chance.randrange(S))
        begin(cluster, victim)
        operate(3 * S)
        end(cluster, victim)
        operate(2 * S)
    cluster.run(5 * S)
    assert {each.outcome for each in requested} == {OK}
    took_us = max((each.ended_us or 0) - each.began_us for each in requested)
    assert took_us < LONGEST_US, f"seed {seed}: {took_us // MS} ms"
