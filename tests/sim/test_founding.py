"""Who is new hears whether its cluster lives before it serves anybody:
kvnode.core.ring.bootstrap."""

from __future__ import annotations

import pytest

from kvnode.core.keys import Partition
from kvnode.core.ring.membership import ReplaceNode, SteerTransfers, TransferAction
from tests.sim.client import Client
from tests.sim.cluster import Cluster
from tests.sim.history import OK

S = 1_000_000
KEY = b"k"


def cluster_of(seed: int, nodes: int = 3) -> Cluster:
    world = Cluster(seed, nodes=nodes)
    world.run(S)
    assert Client(world, 0).put(KEY, b"v").outcome == OK
    return world


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2, 4, 7])
def test_nodes_that_were_only_added_to_the_file_serve_nobody_and_say_why(
    seed: int, count: int
) -> None:
    world = cluster_of(seed)
    added = world.add_strangers(count)
    world.run(10 * S)
    for host in added:
        assert host.identity is not None
        assert (host.identity.is_outside, host.identity.topology.epoch) == (True, 0)
        assert "running cluster sim (n1, n2 and n3)" in host.identity.why_isolated
    assert Client(world, 1).get(KEY).value == b"v"


@pytest.mark.slow
def test_they_found_no_cluster_either_while_all_members_are_silent(seed: int) -> None:
    world = cluster_of(seed)
    for host in world.hosts.values():
        host.stop()
    added = world.add_strangers(7)
    world.run(60 * S)
    for host in added:
        assert host.identity is not None
        assert "has not reached n1, n2 and n3 yet" in host.identity.why_isolated
    for host in world.hosts.values():
        host.start()
    world.run(10 * S)
    assert all(host.identity is not None and host.identity.is_outside for host in added)
    assert Client(world, 1).get(KEY).value == b"v"


def test_a_node_that_lost_its_disk_serves_once_it_has_heard_of_its_cluster(seed: int) -> None:
    world = cluster_of(seed)
    lost = world.hosts[3]
    lost.kill()
    lost.wipe()
    world.isolate(3)
    lost.start()
    world.run(10 * S)
    assert lost.identity is not None
    assert "has not reached n1 and n2 yet" in lost.identity.why_isolated
    world.heal()
    assert world.run(5 * S, until=lambda: not lost.identity or not lost.identity.why_isolated)
    assert lost.identity.topology == world.topology


def test_a_cluster_of_which_some_are_not_up_yet_is_founded_without_them(seed: int) -> None:
    world = Cluster(seed, nodes=5)
    for host in world.hosts.values():
        host.kill()
        host.wipe()
    world.run(S)
    for number in (1, 2, 4):
        world.hosts[number].start()
    world.run(S)
    assert all(world.hosts[number].identity.topology.is_planned for number in (1, 2, 4))
    world.run(S)
    assert Client(world, 0).put(KEY, b"v").outcome == OK
    for number in (3, 5):
        world.hosts[number].start()
    assert world.run(S, until=lambda: not any(_planned(world)))


def _planned(world: Cluster) -> list[bool]:
    return [host.identity.topology.is_planned for host in world.hosts.values() if host.identity]


@pytest.mark.slow
@pytest.mark.parametrize("is_wiped", [False, True])
def test_a_member_that_knows_none_of_the_others_any_more_is_told_by_them(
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
        world.run(5 * S, until=lambda number=number: world.hosts.left[number].life is None)
    assert {*world.hosts} == {3, 4, 5}

    away.start()

    def is_told() -> bool:
        return away.identity is not None and away.identity.topology == world.topology

    assert world.run(5 * S, until=is_told)
    assert away.life is not None
    counts = [away.life.replica.proving.is_proven(each) for each in map(Partition, range(8))]
    assert counts == [not is_wiped] * 8, "nobody who is left knows of its earlier life"
    assert (away.life.agreement.voter.life != 0) == is_wiped
    world.run(10 * S)
    assert away.life.replica.is_proven
    assert Client(world, 1).get(KEY).value == b"v"


def test_a_member_without_its_disk_does_not_go_by_what_one_says_who_is_behind(seed: int) -> None:
    """It would be taken for an owner by him alone, and both would acknowledge what nobody reads."""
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
    assert world.hosts[4].identity.topology.epoch < newest

    note = world.note_topology
    world.note_topology = lambda node, topology: (
        followed.append(topology.epoch) if node == 5 else None,
        note(node, topology),
    )
    lost.start()
    world.run(S)
    assert followed[0] == newest
