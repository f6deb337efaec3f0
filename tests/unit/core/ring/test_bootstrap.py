"""A cluster is founded by all its nodes, or by most of them where nobody can have been added."""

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


def test_a_lone_node_waits_for_nobody() -> None:
    assert founding(count=1).is_due


def test_all_found_it_at_once() -> None:
    assert not founding(heard="n2 n3 n4").is_due
    assert founding(heard="n2 n3 n4 n5").is_due
    assert founding((), heard="n5 n4 n3 n2").is_due


def test_most_found_it_once_the_others_have_had_their_moment() -> None:
    some, most = founding(heard="n2"), founding(heard="n2 n4")
    assert not most.is_due
    some.has_waited = most.has_waited = True
    assert (some.is_due, most.is_due) == (False, True)
    assert most.waits_for == ("n3", "n5")


def test_half_is_not_most() -> None:
    half = founding(FIVE[:4], count=4, heard="n2")
    half.has_waited = True
    assert not half.is_due


def test_nodes_that_were_added_to_the_file_need_all_others() -> None:
    """Those that are silent may be a cluster that lives."""
    for meant in (("n4", "n5"), (), (*FIVE, "n6")):
        added = founding(meant, heard="n2 n3 n4")
        added.has_waited = True
        assert not added.is_due


def test_who_is_heard_twice_or_is_nobody_changes_nothing() -> None:
    assert founding(heard="n2 n2 n9").waits_for == ("n3", "n4", "n5")
