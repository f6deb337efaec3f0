"""Histories in which clocks jump."""

from __future__ import annotations

from dataclasses import replace

from tests.sim.bugs.planted import history
from tests.sim.checks.history import OK
from tests.sim.run import Running
from tests.sim.workloads.generate import CLOCK_SEEDS, generate
from tests.sim.workloads.plan import Plan
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster


def _play(script, _seed: int) -> None:
    Running(script()).go()


@history(_play, "clocks are only counted", "a tie excuses every clock")
def the_clocks_of_one_of_two_regions_jump() -> Plan:
    plan = generate(CLOCK_SEEDS + 1, rate=1, is_usual=True)
    assert len(plan.regions) == 2
    assert 2 * len(plan.wrong_clocks) == plan.nodes
    return replace(plan, faults=())


def _play_on_three_nodes(script, seed: int) -> None:
    script(Cluster(seed, nodes=3))


@history(
    _play_on_three_nodes, "a TTL counts from the client's time", "a corrected TTL is too short"
)
def a_client_misses_a_step_of_all_clocks(cluster: Cluster) -> None:
    client = Client(cluster, 1)
    assert client.put(b"before", b"1", ttl_ms=20_000).outcome == OK
    for host in cluster.hosts.values():
        host.set_clock(10_000)
    cluster.run(2_000_000)
    assert client.put(b"after", b"2", ttl_ms=20_000).outcome == OK
