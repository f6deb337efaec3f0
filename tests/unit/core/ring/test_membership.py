"""Tests for adding and removing members: their states, their numbers and the error messages."""

from __future__ import annotations

import pytest

from kvnode.core.ring.changes import (
    AddNode,
    AlterKeyspace,
    Change,
    CreateKeyspace,
    Recover,
    RemoveNode,
    ReplaceNode,
    SetNode,
    SteerTransfers,
    TransferAction,
    changed,
)
from kvnode.core.ring.errors import InvalidChange, UnknownName
from kvnode.core.ring.membership import MembershipEditor
from kvnode.core.ring.topology import Keyspace, MemberState, Topology
from tests.support.core.topologies import born, settled

SIX = AddNode("n6", "a:6", rack="b", weight=2.0, voter=77)
CANCEL = SteerTransfers(TransferAction.CANCEL)


def after(topology: Topology, *changes: Change) -> Topology:
    return changed(topology, changes, b"id")


def states(topology: Topology) -> dict[str, str]:
    return {member.id: member.state.value for member in topology.members}


def test_members_can_trade_addresses_but_not_share_one() -> None:
    one, two, three = (member.address for member in born(3).members)
    traded = after(born(3), SetNode("n1", two), SetNode("n2", one))
    assert [member.address for member in traded.members] == [two, one, three]
    with pytest.raises(InvalidChange, match="already the address of n3"):
        after(born(3), SetNode("n1", two), SetNode("n2", three))


def test_new_member_gets_the_next_number_and_votes_only_once_it_has_joined() -> None:
    joining = after(born(5), SIX)
    six = joining.member("n6")
    assert six is not None
    assert (six.number, six.rack, six.weight, six.voter) == (6, "b", 2.0, 77)
    assert six.state is MemberState.JOINING
    assert len(joining.voters) == 5
    assert len(settled(joining).voters) == 6


def test_membership_editor_applies_changes_without_modifying_the_topology() -> None:
    before = born(5)
    membership = MembershipEditor(before)
    membership.make(SIX)
    membership.make(RemoveNode("n1"))
    assert [member.id for member in membership.members if member.owns] == [
        "n2", "n3", "n4", "n5", "n6",
    ]  # fmt: skip
    assert len(before.members) == 5


def test_adding_the_same_node_twice_is_idempotent() -> None:
    joining = after(born(5), SIX)
    again = after(joining, SIX)
    assert (again.members, again.goals) == (joining.members, joining.goals)


def test_number_of_a_removed_member_is_never_reused() -> None:
    shrunk = settled(born(5), RemoveNode("n5"))
    assert list(states(shrunk)) == ["n1", "n2", "n3", "n4"]
    back = after(shrunk, AddNode("n5", "a:5")).member("n5")
    assert back is not None
    assert back.number == 6


def test_leaving_member_votes_but_a_withdrawing_one_does_not() -> None:
    leaving = after(born(5), RemoveNode("n5"))
    assert states(leaving)["n5"] == "leaving"
    assert len(leaving.voters) == 5
    withdrawing = after(after(born(5), SIX), RemoveNode("n6"))
    assert states(withdrawing)["n6"] == "withdrawing"
    assert len(withdrawing.voters) == 5
    assert "n6" not in states(settled(withdrawing))


def test_lost_node_can_be_removed_even_if_fewer_than_n_remain() -> None:
    without = after(born(3), RemoveNode("n3", lost=True))
    assert [member.id for member in without.members] == ["n1", "n2"]
    two = settled(settled(without), AlterKeyspace("default", {"n": 2}))
    assert {tuple(sorted(row)) for row in two.owner_numbers} == {(1, 2)}
    with pytest.raises(InvalidChange, match="no node would be left"):
        after(born(1, Keyspace(name="default", n=1, r=1, w=1)), RemoveNode("n1", lost=True))


def test_lost_node_is_removed_in_the_next_epoch() -> None:
    without = after(born(5), RemoveNode("n5", lost=True))
    assert "n5" not in states(without)
    assert all(5 not in without.holders(partition, 3) for partition in range(256))


def test_cancel_restores_the_original_members_and_assignment() -> None:
    two = after(born(5), SIX, RemoveNode("n2"))
    cancelled = after(two, CANCEL)
    assert states(cancelled) == {**states(born(5)), "n6": "withdrawing"}
    assert settled(cancelled).owner_numbers == born(5).owner_numbers
    assert "n6" not in states(settled(cancelled))


def test_joining_node_stays_if_cancelling_would_leave_too_few_nodes() -> None:
    drained = after(born(3), SIX, SetNode("n1", weight=0))
    assert states(after(drained, CANCEL))["n6"] == "joining"


def test_cancelled_drain_is_restarted_by_the_same_change() -> None:
    drain = SetNode("n1", weight=0)
    cancelled = settled(after(after(born(5), drain), CANCEL))
    assert cancelled.partitions_of(1)
    assert not settled(after(cancelled, drain)).partitions_of(1)


def test_setting_the_same_weight_moves_nothing_in_a_balanced_cluster() -> None:
    same = after(born(5), SetNode("n1", weight=1.0))
    assert not same.goals
    assert not same.transfers


def test_changing_an_address_moves_no_partitions() -> None:
    moved = after(born(5), SetNode("n2", address="b:2"))
    member = moved.member("n2")
    assert member is not None
    assert (member.address, moved.goals) == ("b:2", ())


def test_changes_submitted_together_are_validated_together() -> None:
    both = after(born(3), RemoveNode("n2"), SIX)
    assert states(both) == {"n1": "joined", "n2": "leaving", "n3": "joined", "n6": "joining"}


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        (
            [RemoveNode("n1")],
            "keyspace default has n = 3 and 2 nodes would be left: add a node first",
        ),
        ([SetNode("n1", weight=0)], "keyspace default has n = 3 and 2 nodes would be left"),
        ([RemoveNode(f"n{n}") for n in (1, 2)], "n = 3 and 1 node would be left"),
        (
            [AddNode("n1", "b:1")],
            r"n1 is already a member, at a:1: to move it, run `kvnode set n1 --address b:1",
        ),
        ([AddNode("n6", "a:1")], "a:1 is already the address of n1"),
        ([SetNode("n2", address="A:1")], "A:1 is already the address of n1"),
        ([ReplaceNode("n1", "n2", "a:2")], "n2 is already a member: to move the data of n1"),
        ([ReplaceNode("n1", "n1", "a:1")], "start the new machine as n1 with an empty data dir"),
        ([SIX, RemoveNode("n1"), AddNode("n1", "a:1")], "n1 is leaving the cluster"),
    ],
)
def test_invalid_membership_change_is_refused_with_a_reason(
    changes: list[Change], words: str
) -> None:
    with pytest.raises(InvalidChange, match=words):
        after(born(3), *changes)


@pytest.mark.parametrize(
    "change", [RemoveNode("n9"), SetNode("n9"), ReplaceNode("n9", "n6", "a:6"), Recover(("n9",))]
)
def test_changing_an_unknown_member_raises_unknown_name(change: Change) -> None:
    with pytest.raises(UnknownName, match="n9 is not a member; the members are n1, n2, n3"):
        after(born(3), change)


def test_n_cannot_exceed_the_number_of_nodes_with_nonzero_weight() -> None:
    with pytest.raises(InvalidChange, match=r"the number of nodes \(3\), not 4"):
        after(after(born(4), SetNode("n1", weight=0)), CreateKeyspace("carts", {"n": 4}))


def test_recovery_makes_a_surviving_joining_node_a_full_member() -> None:
    joining = after(born(3), SIX)
    alone = changed(joining, [Recover(("n1", "n2", "n3"))], b"", epoch=1 << 32)
    assert (alone.epoch, states(alone)) == (1 << 32, {"n6": "joined"})
    assert {alone.current_replicas(partition, 3) for partition in range(256)} == {(4,)}
    assert {term.epoch for term in alone.terms} == {1 << 32}
    with pytest.raises(InvalidChange, match="no node would be left"):
        after(born(3), Recover(("n1", "n2", "n3")))
