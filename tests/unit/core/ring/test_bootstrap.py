"""Tests that bootstrap needs all nodes, or a majority if no node can have been added later."""

from __future__ import annotations

from kvnode.core.ring.bootstrap import Bootstrap
from kvnode.core.ring.topology import NodeId
from tests.unit.core.builders import topology

FIVE = ("n1", "n2", "n3", "n4", "n5")


def founding(meant: tuple[str, ...] = FIVE, *, count: int = 5, heard: str = "") -> Bootstrap:
    made = Bootstrap(NodeId("n1"), topology(count), meant)
    for peer in heard.split():
        made.on_new(peer)
    return made


def test_single_node_bootstraps_immediately() -> None:
    assert founding(count=1).is_due


def test_bootstrap_is_immediate_once_all_nodes_have_responded() -> None:
    assert not founding(heard="n2 n3 n4").is_due
    assert founding(heard="n2 n3 n4 n5").is_due
    assert founding((), heard="n5 n4 n3 n2").is_due


def test_majority_bootstraps_after_waiting_for_the_others() -> None:
    some, most = founding(heard="n2"), founding(heard="n2 n4")
    assert not most.is_due
    some.has_waited = most.has_waited = True
    assert (some.is_due, most.is_due) == (False, True)
    assert most.waits_for == ("n3", "n5")


def test_half_of_the_nodes_cannot_bootstrap() -> None:
    half = founding(FIVE[:4], count=4, heard="n2")
    half.has_waited = True
    assert not half.is_due


def test_bootstrap_needs_all_nodes_if_the_configured_members_were_edited() -> None:
    """The nodes that do not respond may already be a running cluster."""
    for meant in (("n4", "n5"), (), (*FIVE, "n6")):
        added = founding(meant, heard="n2 n3 n4")
        added.has_waited = True
        assert not added.is_due


def test_duplicate_and_unknown_peers_are_ignored() -> None:
    assert founding(heard="n2 n2 n9").waits_for == ("n3", "n4", "n5")
