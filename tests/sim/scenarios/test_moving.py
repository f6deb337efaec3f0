"""Rebalancing while nodes die, lose disks or miss it entirely.

No write may be lost, no deleted value may return, and no data may remain on a former replica.
"""

from __future__ import annotations

import pytest

from kvnode.core.ring.changes import changed
from kvnode.core.ring.membership import RemoveNode, SetNode
from kvnode.core.ring.topology import Keyspace, TransferStage
from tests.sim.checks.checker import OK
from tests.sim.checks.healing import end_well
from tests.sim.scenarios.clusters import KEY, NAME, STRICT, cluster_of, until
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow

SECOND_US = 1_000_000
KEYS = [b"key %d" % each for each in range(60)]
WEIGHED = 5
"""The node whose weight changes, so that it loses its partitions and gains some again."""


def filled(seed: int, keyspace: Keyspace = STRICT) -> Cluster:
    cluster = cluster_of(seed, keyspace=keyspace)
    client = Client(cluster, 0)
    for key in KEYS:
        assert client.put(key, b"value of " + key).outcome == OK
    return cluster


def weigh(cluster: Cluster, weight: float) -> None:
    """Change the weight of node `WEIGHED` through a running node."""
    coordinator = next(
        number for number, host in cluster.hosts.items() if host.incarnation is not None
    )
    change = SetNode(f"n{WEIGHED}", weight=weight)
    (outcome,) = _waited(cluster, cluster.change(coordinator, b"%d" % cluster.now_us, change))
    assert outcome


def _waited(cluster: Cluster, outcomes: list) -> list:  # type: ignore[type-arg]
    assert cluster.run(10 * SECOND_US, until=lambda: bool(outcomes)), cluster.seed
    return outcomes


def has_moved(cluster: Cluster) -> bool:
    topology = cluster.topology
    return not (topology.transfers or topology.goals)


def check_well(cluster: Cluster) -> None:
    end_well(cluster, [("default", key) for key in KEYS])


def newcomer_of(cluster: Cluster) -> int:
    """Wait until a partition is being filled, and return its pending replica."""
    until(
        cluster, lambda: any(t.stage is TransferStage.FILLING for t in cluster.topology.transfers)
    )
    return cluster.topology.pending_replicas(cluster.topology.transfers[0].partition)[0]


def test_rebalancing_leaves_no_data_on_former_replicas(seed: int) -> None:
    cluster = filled(seed)
    weigh(cluster, 0.0)
    until(cluster, lambda: has_moved(cluster))
    assert not cluster.topology.partitions_of(WEIGHED)
    weigh(cluster, 1.0)
    until(cluster, lambda: has_moved(cluster))
    assert cluster.topology.partitions_of(WEIGHED)
    check_well(cluster)


def test_transfer_resumes_after_its_pending_replica_is_killed_and_restarted(seed: int) -> None:
    cluster = filled(seed)
    weigh(cluster, 0.0)
    newcomer = newcomer_of(cluster)
    cluster.hosts[newcomer].kill()
    cluster.run(10 * SECOND_US)
    assert cluster.topology.transfers, "it is waited for"
    cluster.hosts[newcomer].start()
    until(cluster, lambda: has_moved(cluster))
    check_well(cluster)


def test_transfer_starts_over_after_its_pending_replica_is_wiped(seed: int) -> None:
    cluster = filled(seed)
    weigh(cluster, 0.0)
    newcomer = newcomer_of(cluster)
    cluster.run(100_000)
    cluster.hosts[newcomer].kill()
    cluster.hosts[newcomer].wipe()
    cluster.hosts[newcomer].start()
    check_well(cluster)


def test_node_that_lost_and_regained_a_partition_while_down_starts_a_new_term(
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
    incarnation = cluster.hosts[WEIGHED].incarnation
    assert incarnation is not None
    until(cluster, lambda: incarnation.topology.epoch == cluster.topology.epoch)
    regained = held & {*cluster.topology.partitions_of(WEIGHED)}
    assert all(cluster.topology.term(each, WEIGHED) > 1 for each in regained)
    check_well(cluster)


def test_hints_reach_the_new_replicas_after_rebalancing(seed: int) -> None:
    """A former replica may hold the only copy of a write other than its hint."""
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


@pytest.mark.long
def test_no_operation_fails_during_repeated_rebalancing(seed: int) -> None:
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


@pytest.mark.parametrize("fault", ["is_exhausted", "is_stalled"])
def test_replacement_that_cannot_store_the_topology_does_not_count_for_reads(seed, fault):
    """In its older topology the node has nothing to catch up on, so it would report no value."""
    cluster = cluster_of(seed, keyspace=STRICT)
    lost, holder, lagging = cluster.owners(NAME)
    removal = RemoveNode(f"n{lost}", lost=True)
    after = changed(cluster.topology, [removal], b"")
    (heir,) = after.pending_replicas(cluster.partition_of(NAME))
    cluster.cut(lagging, lost)
    cluster.cut(lagging, holder)
    assert Client(cluster, 0).put(KEY, b"value", at=holder).outcome == OK
    cluster.hosts[lost].kill()
    cluster.run(5 * SECOND_US)
    (proposer,) = {*cluster.hosts} - {lost, holder, lagging, heir}
    cluster.cut(heir, proposer)  # The topology is then the first thing that it cannot store.
    setattr(cluster.hosts[heir].disk, fault, True)
    _waited(cluster, cluster.change(proposer, b"lose", removal))
    cluster.run(SECOND_US)
    assert heir in cluster.owners(NAME)
    cluster.isolate(holder)
    assert Client(cluster, 1).get(KEY, at=lagging).outcome != OK

    setattr(cluster.hosts[heir].disk, fault, False)
    cluster.heal()
    until(cluster, lambda: has_moved(cluster))
    assert Client(cluster, 2).get(KEY, at=lagging, r=3).value == b"value"
