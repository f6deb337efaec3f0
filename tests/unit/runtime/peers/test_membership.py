"""A new node serves no requests until it has a topology that lists it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from kvnode.core.ring.topology import PLANNED_EPOCH, NodeId, Topology
from kvnode.runtime.peers.membership import Membership
from tests.unit.core.builders import NEWEST, topology

PLANNED = replace(topology(), epoch=PLANNED_EPOCH)


class Node:
    """The membership state of n3, with the topologies and timers that it has triggered."""

    def __init__(self) -> None:
        self.begun: list[Topology] = []
        self.later: list[Callable[[], None]] = []
        self.membership = Membership(
            NodeId("n3"), PLANNED, meant=("n1", "n2", "n3"), install_first=self.begun.append
        )
        self.membership.begin(lambda _, act: self.later.append(act))


def test_new_node_names_the_peers_that_it_is_waiting_for() -> None:
    node = Node()
    assert "n3 is new and has not reached n1 and n2 yet" in node.membership.why_isolated
    assert not node.membership.is_outside


def test_cluster_bootstraps_when_all_nodes_are_new() -> None:
    node = Node()
    node.membership.on_new("n1")
    assert not node.begun
    node.membership.on_new("n2")
    assert node.begun == [topology()]


def test_bootstrap_proceeds_without_a_missing_node_after_the_timeout() -> None:
    node = Node()
    node.membership.on_new("n1")
    (waited,) = node.later
    waited()
    assert node.begun == [topology()]


def test_non_member_of_a_running_cluster_does_not_bootstrap_another() -> None:
    node = Node()
    node.membership.on_topology_received(topology(2))
    node.membership.on_new("n1")
    node.membership.on_new("n2")
    assert not node.begun
    assert node.membership.is_outside
    assert (
        "n3 is not a member of the running cluster test (n1 and n2)" in node.membership.why_isolated
    )


def test_received_topology_is_adopted_once_most_voters_have_answered() -> None:
    node = Node()
    node.membership.on_topology_received(topology(2))
    joined = replace(topology(5, keyspaces=[NEWEST]), epoch=2)
    node.membership.on_topology_received(joined)
    assert not node.membership.is_outside
    for peer, epoch in (("n1", 2), ("n2", 1), ("n5", 3), ("n7", 2)):
        node.membership.on_hello(peer, epoch)
        assert not node.begun
    node.membership.on_hello("n4", 2)
    assert node.begun == [joined]


def test_received_topology_is_adopted_after_the_timeout() -> None:
    node = Node()
    node.membership.on_topology_received(topology())
    assert not node.begun
    (waited,) = node.later
    waited()
    assert node.begun == [topology()]


def test_outdated_topology_does_not_readmit_a_removed_node() -> None:
    node = Node()
    (waited,) = node.later
    waited()
    node.membership.on_topology_received(replace(topology(2), epoch=3))
    node.membership.on_topology_received(replace(topology(3), epoch=2))
    assert node.membership.is_outside
    assert not node.begun
