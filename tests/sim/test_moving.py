"""Copies that move from node to node, while nodes die, lose disks or sleep through it: nothing is
lost, nothing returns, and no copy is left where it is not owned."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvnode.core.ring.membership import SetNode
from kvnode.core.ring.topology import Keyspace, TransferStage
from tests.sim.checks import OK
from tests.sim.client import Client
from tests.sim.cluster import Cluster
from tests.sim.healing import end_well
from tests.sim.test_cluster import cluster_of

SECOND_US = 1_000_000
LATEST_US = 200 * SECOND_US
STRICT = Keyspace(name="default", sloppy=False)
KEYS = [b"key %d" % each for each in range(60)]
WEIGHED = 5
"""The node that loses its partitions and gets some again."""


def filled(seed: int, keyspace: Keyspace = STRICT) -> Cluster:
    cluster = cluster_of(seed, keyspace=keyspace)
    client = Client(cluster, 0)
    for key in KEYS:
        assert client.put(key, b"value of " + key).outcome == OK
    return cluster


def weigh(cluster: Cluster, weight: float) -> None:
    """Have an operator change a node's weight, at one that is up."""
    asked = next(number for number, host in cluster.hosts.items() if host.life is not None)
    change = SetNode(f"n{WEIGHED}", weight=weight)
    (outcome,) = _waited(cluster, cluster.change(asked, b"%d" % cluster.now_us, change))
    assert outcome


def _waited(cluster: Cluster, outcomes: list) -> list:  # type: ignore[type-arg]
    assert cluster.run(10 * SECOND_US, until=lambda: bool(outcomes)), cluster.seed
    return outcomes


def until(cluster: Cluster, holds: Callable[[], bool]) -> None:
    """Let time pass until something holds."""
    told = f"seed {cluster.seed}: {cluster.topology.transfers[:2]}, {cluster.topology.goals[:2]}"
    assert cluster.run(LATEST_US, until=holds), told


def has_moved(cluster: Cluster) -> bool:
    topology = cluster.topology
    return not (topology.transfers or topology.goals)


def check_well(cluster: Cluster) -> None:
    end_well(cluster, [("default", key) for key in KEYS])


def newcomer_of(cluster: Cluster) -> int:
    """Return who fills a partition, as soon as anybody does."""
    until(
        cluster, lambda: any(t.stage is TransferStage.FILLING for t in cluster.topology.transfers)
    )
    return cluster.topology.newcomers(cluster.topology.transfers[0].partition)[0]


@pytest.mark.slow
def test_copies_move_and_none_is_left_where_it_is_not_owned(seed: int) -> None:
    cluster = filled(seed)
    weigh(cluster, 0.0)
    until(cluster, lambda: has_moved(cluster))
    assert not cluster.topology.partitions_of(WEIGHED)
    weigh(cluster, 1.0)
    until(cluster, lambda: has_moved(cluster))
    assert cluster.topology.partitions_of(WEIGHED)
    check_well(cluster)


@pytest.mark.slow
def test_a_newcomer_that_dies_goes_on_where_it_was(seed: int) -> None:
    cluster = filled(seed)
    weigh(cluster, 0.0)
    newcomer = newcomer_of(cluster)
    cluster.hosts[newcomer].kill()
    cluster.run(10 * SECOND_US)
    assert cluster.topology.transfers, "it is waited for"
    cluster.hosts[newcomer].start()
    until(cluster, lambda: has_moved(cluster))
    check_well(cluster)


@pytest.mark.slow
def test_a_newcomer_that_loses_its_disk_begins_again(seed: int) -> None:
    cluster = filled(seed)
    weigh(cluster, 0.0)
    newcomer = newcomer_of(cluster)
    cluster.run(100_000)
    cluster.hosts[newcomer].kill()
    cluster.hosts[newcomer].wipe()
    cluster.hosts[newcomer].start()
    check_well(cluster)


@pytest.mark.slow
def test_a_node_that_slept_through_losing_and_regaining_a_partition_is_new_there(
    seed: int,
) -> None:
    cluster = filled(seed)
    held = {*cluster.topology.partitions_of(WEIGHED)}
    cluster.hosts[WEIGHED].stop()
    client = Client(cluster, 1)
    weigh(cluster, 0.0)
    until(cluster, lambda: has_moved(cluster))
    for key in KEYS[::2]:
        assert client.put(key, b"new").outcome == OK
    weigh(cluster, 1.0)
    cluster.hosts[WEIGHED].start()
    life = cluster.hosts[WEIGHED].life
    assert life is not None
    until(cluster, lambda: life.topology.epoch == cluster.topology.epoch)
    regained = held & {*cluster.topology.partitions_of(WEIGHED)}
    assert all(cluster.topology.term(each, WEIGHED) > 1 for each in regained)
    check_well(cluster)


@pytest.mark.slow
def test_what_stand_ins_keep_finds_the_new_owners(seed: int) -> None:
    """A former owner may have the only copy that is no hint of what was written meanwhile."""
    cluster = filled(seed, Keyspace(name="default", sloppy=True))
    client = Client(cluster, 1)
    cluster.hosts[4].kill()
    cluster.run(2 * SECOND_US)
    for key in KEYS:
        assert client.put(key, b"late").outcome == OK
    cluster.hosts[4].start()
    weigh(cluster, 0.0)
    until(cluster, lambda: has_moved(cluster))
    check_well(cluster)


@pytest.mark.slow
def test_clients_read_and_write_while_copies_move_to_and_fro(seed: int) -> None:
    cluster = filled(seed)
    client, chance = Client(cluster, 1), cluster.chance("moving")
    for weight in (0.0, 1.0, 0.3, 2.0):
        weigh(cluster, weight)
        for _ in range(60):
            key = chance.choice(KEYS)
            if chance.random() < 0.2:
                assert client.delete(key).outcome == OK
            elif chance.random() < 0.6:
                assert client.put(key, b"%d" % cluster.now_us).outcome == OK
            else:
                assert client.get(key).outcome == OK
            cluster.run(chance.randrange(60_000))
    check_well(cluster)
