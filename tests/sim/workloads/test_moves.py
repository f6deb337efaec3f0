"""The simulated operator retries changes until their result is known, and spares the last copy."""

from __future__ import annotations

import random

import pytest

from kvnode.core.ring.topology import MemberState
from tests.sim.checks.healing import end_well
from tests.sim.checks.history import OK
from tests.sim.checks.invariants import misplaced
from tests.sim.scenarios.clusters import cluster_of
from tests.sim.workloads.moves import Operator
from tests.sim.world.atlas import Atlas
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key

pytestmark = pytest.mark.slow

S = 1_000_000
KEYS = [b"key %d" % each for each in range(20)]


def begin(seed: int) -> tuple[Cluster, Operator, Client]:
    world = cluster_of(seed)

    def start() -> None:
        for number, host in world.hosts.items():
            if host.incarnation is None and number not in operator.lost:
                host.start()

    operator = Operator(world, Atlas(world, is_unsafe=False), start)
    client = Client(world, 0)
    for key in KEYS:
        assert client.put(key, b"v").outcome == OK
    return world, operator, client


def run_until_still(world: Cluster) -> None:
    def is_still() -> bool:
        topology = world.topology
        states = {member.state for member in topology.members}
        return not (topology.transfers or topology.goals) and states == {MemberState.JOINED}

    assert world.run(120 * S, until=is_still), world.topology


def test_operator_adds_replaces_swaps_and_removes_nodes_without_data_loss(seed: int) -> None:
    world, operator, client = begin(seed)
    chance = random.Random(seed)
    for what in ("add", "replace", "swap", "remove"):
        assert operator.begin(what, {"node": min(world.hosts)}, chance)
        world.run(S)
        run_until_still(world)
    assert {*world.hosts} == {4, 5, 6, 7, 8}
    assert {*world.hosts.left} == {1, 2, 3}
    left = world.hosts.left.values()
    assert world.run(5 * S, until=lambda: all(host.incarnation is None for host in left)), (
        "they end"
    )
    assert all(client.get(key).value == b"v" for key in KEYS)
    assert {*client.streams} == {*world.hosts}
    end_well(world, [("default", key) for key in KEYS])


def test_lost_machine_stays_dead_and_is_replaced(seed: int) -> None:
    world, operator, _ = begin(seed)
    chance = random.Random(seed)
    assert world.run(10 * S, until=world.are_owners_equal)
    world.run(S)  # until the data is durable
    assert operator.begin("lose", {"node": 2, "is_replaced": True}, chance)
    assert not operator.begin("lose", {"node": 3, "is_replaced": True}, chance), "one at a time"
    names = [storage_key("default", key) for key in KEYS]
    assert all(world.watch.of(name).losses_us for name in names if 2 in world.owners(name))
    world.run(S)
    run_until_still(world)
    assert {*world.hosts} == {1, 3, 4, 5, 6}
    end_well(world, [("default", key) for key in KEYS])


def test_operator_adds_a_node_for_a_lost_one_while_another_member_is_leaving(seed: int) -> None:
    world = Cluster(seed, nodes=4)
    assert Client(world, 0).put(b"key", b"v").outcome == OK
    operator = Operator(world, Atlas(world, is_unsafe=False), lambda: None)
    chance = random.Random(seed)
    for what in ("pause", "remove"):
        operator.begin(what, {"node": 1}, chance)
        world.run(S)
    assert operator.begin("lose", {"node": 2, "is_replaced": False}, chance)
    assert world.run(5 * S, until=lambda: 2 not in world.hosts)
    world.run(S)
    assert 1 in world.hosts, "or nothing is shown"
    operator.resume()
    world.run(S)
    run_until_still(world)
    assert {*world.hosts} == {3, 4, 5}
    end_well(world, [("default", b"key")])


def test_operator_restarts_a_lost_node_whose_removal_is_refused(seed: int) -> None:
    world = Cluster(seed, nodes=3)
    world.run(S)
    operator = Operator(world, Atlas(world, is_unsafe=False), lambda: world.hosts[2].start())
    assert operator.begin("lose", {"node": 2, "is_replaced": False}, random.Random(seed))
    assert world.run(20 * S, until=lambda: world.hosts[2].incarnation is not None)
    assert not operator.lost


def test_operator_resumes_paused_rebalancing_in_the_healing_phase(seed: int) -> None:
    world, operator, _ = begin(seed)
    chance = random.Random(seed)
    operator.begin("pause", {"node": 1}, chance)
    operator.begin("add", {"node": 1}, chance)
    world.run(5 * S)
    assert world.topology.goals
    operator.resume()
    world.run(S)
    run_until_still(world)
    assert world.topology.partitions_of(6)


def test_operator_restores_replicas_missing_after_a_cancel_in_the_healing_phase(seed: int) -> None:
    world = Cluster(seed, nodes=3)
    world.run(S)
    operator = Operator(world, Atlas(world, is_unsafe=False), lambda: None)
    chance = random.Random(seed)
    operator.begin("lose", {"node": 3, "is_replaced": False}, chance)
    assert world.run(5 * S, until=lambda: 4 in world.hosts)
    operator.begin("cancel", {"node": 1}, chance)
    world.run(10 * S)
    assert any(0 in row for row in world.topology.owner_numbers), "or nothing is shown"
    assert misplaced(world), "it is not well before they are"
    operator.resume()
    world.run(S)
    run_until_still(world)
    assert not any(0 in row for row in world.topology.owner_numbers)


def test_operator_requests_only_one_change_with_a_joining_node_at_a_time(seed: int) -> None:
    world, operator, _ = begin(seed)
    chance = random.Random(seed)
    for number in (2, 3, 4):
        world.hosts[number].kill()
    assert operator.begin("add", {"node": 1}, chance)
    assert not operator.begin("replace", {"node": 1}, chance), "it may join and leave by then"

    for number in (2, 3, 4):
        world.hosts[number].start()
    world.run(15 * S)
    assert 6 in world.hosts
    assert operator.begin("replace", {"node": 1}, chance)
    world.run(S)
    run_until_still(world)
    assert {*world.hosts} == {2, 3, 4, 5, 6, 7}


def test_operator_recovers_consensus_after_too_many_voters_are_wiped(seed: int) -> None:
    world = Cluster(seed, nodes=4)
    world.run(S)
    operator = Operator(world, Atlas(world, is_unsafe=False), lambda: None)
    for number in (2, 3):
        world.hosts[number].kill()
        world.hosts[number].wipe()
    for number in (2, 3):
        world.hosts[number].start()
    operator.begin("add", {"node": 1}, random.Random(seed))
    world.run(15 * S)
    assert not operator.can_decide()
    assert len(world.topology.members) == 4

    operator.resume()
    world.run(5 * S)
    assert operator.can_decide()
    operator.begin("add", {"node": 1}, random.Random(seed))
    run_until_still(world)
    assert len(world.topology.members) == 5
    end_well(world, [])
