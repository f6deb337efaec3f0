"""Partition transfers between nodes under load, with nodes that join, leave or die."""

from __future__ import annotations

import pytest

from kvnode.core.keys import Partition
from kvnode.core.membership.paxos.proposal import ProposalResult
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.membership import AddNode, RemoveNode, ReplaceNode, SetNode
from kvnode.core.ring.topology import Topology
from tests.sim.checks.history import OK
from tests.sim.scenarios.clusters import S, epochs, idle_cluster_of, is_still
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

LATEST_S = 120


def newest(cluster: Cluster) -> Topology:
    """Return the newest topology on any running node."""
    known = [host.local.topology for host in cluster.hosts.values() if host.local]
    return max(known, key=lambda each: each.epoch)


def write(cluster: Cluster, keys: range, value: bytes = b"v") -> Client:
    client = Client(cluster, 0)
    for number in keys:
        assert client.put(b"%d" % number, value).outcome == OK
    return client


def run_until_still(cluster: Cluster, client: Client | None = None) -> Topology:
    """Run until rebalancing is finished, with `client` reading and writing meanwhile."""
    for second in range(LATEST_S):
        if client is not None:
            assert client.put(b"now", b"%d" % second).outcome == OK
            assert client.get(b"now").value == b"%d" % second
        cluster.run(S)
        if is_still(newest(cluster)) and len(epochs(cluster)) == 1:
            return newest(cluster)
    raise AssertionError(f"seed {cluster.seed}: {newest(cluster).transfers[:3]}")


def assert_owners_hold(cluster: Cluster, topology: Topology) -> None:
    """Assert that all replicas of each partition are proven and hold the same data."""
    for partition in map(Partition, range(topology.partitions)):
        roots = set()
        for number in topology.current_replicas(partition, 3):
            incarnation = cluster.host_at(NodeNumber(number)).incarnation
            assert incarnation is not None
            assert incarnation.replica.proofs.is_proven(partition), (number, partition)
            roots.add(incarnation.replica.trees.root(partition, 1))
        assert len(roots) == 1, (partition, topology.current_replicas(partition, 3))


@pytest.mark.slow
def test_a_drained_node_owns_nothing_and_no_operation_fails(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    client = write(cluster, range(60))
    outcomes = cluster.change(1, b"id", SetNode("n3", weight=0))
    topology = run_until_still(cluster, client)
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    assert topology.partitions_of(3) == ()
    assert_owners_hold(cluster, topology)
    for number in range(60):
        assert client.get(b"%d" % number).value == b"v"


@pytest.mark.slow
def test_joining_node_receives_its_share_of_partitions(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    client = write(cluster, range(60))
    (joining,) = cluster.add_strangers(1)
    cluster.run(S)
    assert joining.local is not None
    assert joining.local.installer.is_outside
    cluster.change(1, b"id", AddNode("n6", "sim:6"))
    topology = run_until_still(cluster, client)
    assert topology.partitions_of(6)
    assert not joining.local.installer.why_isolated
    assert_owners_hold(cluster, topology)


def test_permanently_lost_node_is_replaced(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    client = write(cluster, range(60))
    cluster.hosts[2].kill()
    cluster.add_strangers(1)
    cluster.run(S)
    outcomes = cluster.change(1, b"id", ReplaceNode("n2", "n6", "sim:6", lost=True))
    topology = run_until_still(cluster, client)
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    assert topology.member("n2") is None
    assert_owners_hold(cluster, topology)


@pytest.mark.slow
def test_removed_node_leaves_once_other_nodes_have_its_data(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    client = write(cluster, range(60))
    cluster.change(1, b"id", RemoveNode("n5"))
    topology = run_until_still(cluster, client)
    cluster.run(10 * S)
    assert newest(cluster).member("n5") is None
    assert_owners_hold(cluster, topology)


@pytest.mark.slow
@pytest.mark.parametrize("victim", [2, 4])
def test_rebalancing_completes_after_a_node_is_killed_and_restarted_during_it(
    seed: int, victim: int
) -> None:
    cluster = idle_cluster_of(seed)
    client = write(cluster, range(30))
    cluster.change(1, b"id", SetNode("n3", weight=0))
    cluster.run(S)
    cluster.hosts[victim].kill()
    cluster.run(5 * S)
    cluster.hosts[victim].start()
    assert_owners_hold(cluster, run_until_still(cluster, client))
