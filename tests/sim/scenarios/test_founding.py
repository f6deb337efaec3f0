"""Bootstrap: a new node finds out whether its cluster already exists before it serves clients.

The logic is in kvnode.core.ring.bootstrap.
"""

from __future__ import annotations

import pytest

from kvnode.core.keys import Partition
from kvnode.core.ring.membership import ReplaceNode, SteerTransfers, TransferAction
from tests.sim.checks.history import OK
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.support.tiers import long_except

S = 1_000_000
KEY = b"k"


def cluster_of(seed: int, nodes: int = 3) -> Cluster:
    world = Cluster(seed, nodes=nodes)
    world.run(S)
    assert Client(world, 0).put(KEY, b"v").outcome == OK
    return world


@pytest.mark.slow
@pytest.mark.parametrize("count", long_except([1, 2, 4, 7], 1, 4))
def test_nodes_only_added_to_cluster_toml_do_not_serve_and_report_why(
    seed: int, count: int
) -> None:
    world = cluster_of(seed)
    added = world.add_strangers(count)
    world.run(10 * S)
    for host in added:
        assert host.local is not None
        assert (host.local.installer.is_outside, host.local.topology.epoch) == (True, 0)
        assert "running cluster sim (n1, n2 and n3)" in host.local.installer.why_isolated
    assert Client(world, 1).get(KEY).value == b"v"


@pytest.mark.slow
def test_added_nodes_do_not_bootstrap_a_second_cluster_while_all_members_are_down(
    seed: int,
) -> None:
    world = cluster_of(seed)
    for host in world.hosts.values():
        host.stop()
    added = world.add_strangers(7)
    world.run(60 * S)
    for host in added:
        assert host.local is not None
        assert "has not reached n1, n2 and n3 yet" in host.local.installer.why_isolated
    for host in world.hosts.values():
        host.start()
    world.run(10 * S)
    assert all(host.local is not None and host.local.installer.is_outside for host in added)
    assert Client(world, 1).get(KEY).value == b"v"


def test_wiped_node_serves_only_after_it_has_reached_its_cluster(seed: int) -> None:
    world = cluster_of(seed)
    lost = world.hosts[3]
    lost.kill()
    lost.wipe()
    world.isolate(3)
    lost.start()
    world.run(10 * S)
    assert lost.local is not None
    assert "has not reached n1 and n2 yet" in lost.local.installer.why_isolated
    world.heal()
    assert world.run(5 * S, until=lambda: not lost.local or not lost.local.installer.why_isolated)
    assert lost.local.topology == world.topology


def test_majority_bootstraps_the_cluster_before_the_other_nodes_start(seed: int) -> None:
    world = Cluster(seed, nodes=5)
    for host in world.hosts.values():
        host.kill()
        host.wipe()
    world.run(S)
    for number in (1, 2, 4):
        world.hosts[number].start()
    world.run(S)
    assert all(world.hosts[number].local.topology.is_planned for number in (1, 2, 4))
    world.run(S)
    assert Client(world, 0).put(KEY, b"v").outcome == OK
    for number in (3, 5):
        world.hosts[number].start()
    assert world.run(S, until=lambda: not any(_planned(world)))


def _planned(world: Cluster) -> list[bool]:
    return [host.local.topology.is_planned for host in world.hosts.values() if host.local]


@pytest.mark.slow
@pytest.mark.parametrize("is_wiped", [False, True])
def test_returning_member_gets_the_topology_after_all_its_peers_were_replaced(
    seed: int, is_wiped: bool
) -> None:
    world = cluster_of(seed)
    away = world.hosts[3]
    away.kill()
    if is_wiped:
        away.wipe()
    for number in (1, 2):
        new = world.add_strangers(1)[0].number
        change = ReplaceNode(f"n{number}", f"n{new}", f"sim:{new}")
        world.change(number, b"%d" % number, change)
        assert world.run(60 * S, until=lambda number=number: number not in world.hosts)
        world.run(5 * S, until=lambda number=number: world.hosts.left[number].incarnation is None)
    assert {*world.hosts} == {3, 4, 5}

    away.start()

    def is_told() -> bool:
        return away.local is not None and away.local.topology == world.topology

    assert world.run(5 * S, until=is_told)
    assert away.incarnation is not None
    counts = [away.incarnation.replica.proofs.is_proven(each) for each in map(Partition, range(8))]
    assert counts == [not is_wiped] * 8, "nobody who is left knows of its earlier life"
    assert (away.incarnation.proposer.voter.store_id != 0) == is_wiped
    world.run(10 * S)
    assert away.incarnation.replica.is_proven
    assert Client(world, 1).get(KEY).value == b"v"


def test_wiped_member_does_not_adopt_the_topology_of_a_single_lagging_peer(seed: int) -> None:
    """Otherwise the two could acknowledge writes, as outdated replicas, that no read sees."""
    world = cluster_of(seed, nodes=5)
    lost, followed = world.hosts[5], list[int]()
    lost.kill()
    lost.wipe()
    for number in (1, 2, 3):
        world.cut(number, 4)
        for way in ((number, 5), (5, number)):
            world.network.link(*way).delay_us = (100_000, 100_000)
    world.change(1, b"id", SteerTransfers(TransferAction.PAUSE))
    world.run(5 * S)
    newest = world.topology.epoch
    assert world.hosts[4].local.topology.epoch < newest

    note = world.note_topology
    world.note_topology = lambda node, topology: (
        followed.append(topology.epoch) if node == 5 else None,
        note(node, topology),
    )
    lost.start()
    world.run(S)
    assert followed[0] == newest
