"""Counters in whole clusters, with concurrent increments, network partitions and lost disks."""

from __future__ import annotations

import pytest

from kvnode.core.ring.topology import Keyspace
from tests.sim.checks.counters import Counters
from tests.sim.checks.healing import end_well
from tests.sim.checks.history import NOT_APPLIED, OK
from tests.sim.checks.story import Broken
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key

FIVE_S = 5_000_000


def counted(world: Cluster, clients: list[Client], times: int) -> Counters:
    """Increment one key `times` times from several clients, partly concurrently."""
    counters = Counters(world)
    for number in range(times):
        counters.add(clients[number % len(clients)], "default", "#k", timeout_us=FIVE_S)
        world.run(300 * (number % 3))
    return counters


def test_concurrent_increments_at_different_nodes_each_count_once() -> None:
    world = Cluster(3, nodes=5)
    clients = [Client(world, number) for number in range(4)]
    for client, node in zip(clients, world.hosts, strict=False):
        client.prefers = node
    counters = counted(world, clients, 24)
    world.run(FIVE_S)
    counters.check(end_well(world, [("default", b"#k")]))
    assert {each.outcome for each in counters.added["default", "#k"]} == {OK}


@pytest.mark.slow
def test_increments_on_both_sides_of_a_network_partition_each_count_once() -> None:
    sloppy = Keyspace(name="default", sloppy=True)
    world = Cluster(4, nodes=5, keyspaces=[sloppy])
    clients = [Client(world, number) for number in range(2)]
    counters = counted(world, clients, 4)
    world.run(1_000_000)
    sides = [[1, 2], [3, 4, 5]]
    for node in sides[0]:
        for other in sides[1]:
            world.cut(node, other)
    for client, side in zip(clients, sides, strict=True):
        for node in world.hosts:
            if node not in side:
                client.cut(node)
    world.run(3_000_000)
    for _ in range(8):
        for client in clients:
            counters.add(client, "default", "#k", timeout_us=FIVE_S)
        world.run(200_000)
    world.run(2 * FIVE_S)
    world.heal()
    for client in clients:
        for node in world.hosts:
            client.reconnect(node)
    counters.check(end_well(world, [("default", b"#k")]))
    known = counters.added["default", "#k"]
    assert sum(each.outcome == OK for each in known) > 12


@pytest.mark.parametrize("value", [b"0", None])
@pytest.mark.slow
def test_put_or_delete_resets_a_counter_and_keeps_later_increments(
    value: bytes | None,
) -> None:
    world = Cluster(5, nodes=5)
    clients = [Client(world, number) for number in range(3)]
    counted(world, clients, 6)
    world.run(FIVE_S)
    clients[1].put(b"#k", value)
    counted(world, clients[:1], 1)
    world.run(FIVE_S)
    assert clients[2].get(b"#k").value == b"1"


@pytest.mark.slow
@pytest.mark.parametrize("is_unproven", [True, False])
def test_increment_result_may_miss_an_earlier_one_only_if_a_replica_is_unproven(
    is_unproven: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of the two replicas with the first increment, one is isolated and the other is wiped."""
    world = Cluster(6, nodes=5)
    a, b, c = world.owners(storage_key("default", b"#k"))
    world.isolate(c)
    world.run(FIVE_S)
    counters = counted(world, [Client(world, 1)], 1)
    world.run(FIVE_S)
    world.hosts[b].kill()
    world.hosts[b].wipe()
    world.heal()
    world.isolate(a)
    if not is_unproven:  # as if it had lost data without becoming unproven
        monkeypatch.setattr(world.watch, "_note_unproven", lambda incarnation: None)
    world.hosts[b].start()
    world.run(FIVE_S)
    counters.add(Client(world, 2), "default", "#k", timeout_us=FIVE_S)
    if not is_unproven:
        with pytest.raises(Broken, match="5-counts-are-whole"):
            world.run(FIVE_S)
        return
    world.run(FIVE_S)
    world.heal()
    counters.check(end_well(world, [("default", b"#k")]))
    assert [each.outcome for each in counters.added["default", "#k"]] == [OK, OK]


@pytest.mark.slow
def test_checker_detects_a_counted_increment_that_was_reported_as_not_applied() -> None:
    world = Cluster(3, nodes=5)
    counters = counted(world, [Client(world, 1)], 3)
    world.run(FIVE_S)
    counters.added["default", "#k"][0].outcome = NOT_APPLIED

    with pytest.raises(Broken, match="1-counted-once"):
        counters.check(end_well(world, [("default", b"#k")]))
