"""A node serves nobody before a topology is in force that names it, and says why."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from kvnode.core.ring.topology import PLANNED_EPOCH, NodeId, Topology
from kvnode.runtime.peers.membership import Membership, listed
from tests.unit.core.builders import NEWEST, topology

PLANNED = replace(topology(), epoch=PLANNED_EPOCH)


class Node:
    """The membership of n3, and what it has set going."""

    def __init__(self) -> None:
        self.begun: list[Topology] = []
        self.later: list[Callable[[], None]] = []
        self.membership = Membership(
            NodeId("n3"), PLANNED, meant=("n1", "n2", "n3"), install_first=self.begun.append
        )
        self.membership.begin(lambda _, act: self.later.append(act))


def test_it_waits_for_the_others_and_names_them() -> None:
    node = Node()
    assert "n3 is new and has not reached n1 and n2 yet" in node.membership.why_isolated
    assert not node.membership.is_outside


def test_all_that_are_new_found_the_cluster_of_the_file() -> None:
    node = Node()
    node.membership.on_new("n1")
    assert not node.begun
    node.membership.on_new("n2")
    assert node.begun == [topology()]


def test_whoever_is_silent_for_a_moment_is_not_waited_for() -> None:
    node = Node()
    node.membership.on_new("n1")
    (waited,) = node.later
    waited()
    assert node.begun == [topology()]


def test_a_cluster_that_lives_without_a_node_keeps_it_from_founding_another() -> None:
    node = Node()
    node.membership.on_topology_received(topology(2))
    node.membership.on_new("n1")
    node.membership.on_new("n2")
    assert not node.begun
    assert node.membership.is_outside
    assert (
        "n3 is no member of cluster test (n1 and n2), which lives" in node.membership.why_isolated
    )


def test_a_cluster_that_has_taken_a_node_in_is_followed_once_most_have_answered() -> None:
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


def test_whoever_does_not_answer_for_a_moment_is_not_waited_for() -> None:
    node = Node()
    node.membership.on_topology_received(topology())
    assert not node.begun
    (waited,) = node.later
    waited()
    assert node.begun == [topology()]


def test_a_member_that_is_behind_does_not_make_a_member_of_who_has_left() -> None:
    node = Node()
    (waited,) = node.later
    waited()
    node.membership.on_topology_received(replace(topology(2), epoch=3))
    node.membership.on_topology_received(replace(topology(3), epoch=2))
    assert node.membership.is_outside
    assert not node.begun


def test_names_are_listed_for_people() -> None:
    assert listed(["n1"]) == "n1"
    assert listed(["n1", "n2"]) == "n1 and n2"
    names = [f"n{number}" for number in range(1, 21)]
    assert listed(names[:8]) == "n1, n2, n3, n4, n5, n6, n7 and n8"
    assert listed(names) == "n1, n2, n3, n4, n5, n6, n7 and 13 more"
