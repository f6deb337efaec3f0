"""Tests for target preference lists: how much a change moves, and its effect on running moves."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from kvnode.core.jobs.rebalance.steps import due
from kvnode.core.ring.changes import (
    AddNode,
    Change,
    CreateKeyspace,
    InvalidChange,
    Recover,
    RemoveNode,
    ReplaceNode,
    SetNode,
    changed,
)
from kvnode.core.ring.membership import MembershipEditor
from kvnode.core.ring.targets import with_targets
from kvnode.core.ring.topology import Keyspace, TargetReplicas, Topology, Transfer, TransferStage
from tests.support.core.topologies import born, changed_in_one_group, copies, moved, seen, settled

pytestmark = pytest.mark.slow


def add(number: int) -> AddNode:
    return AddNode(f"n{number}", f"a:{number}")


@pytest.mark.parametrize(
    ("nodes", "changes", "copies_moved"),
    [
        (4, [add(5)], 153),
        (5, [add(6)], 265),
        (6, [RemoveNode("n6")], 178),
        (5, [add(6), add(7), add(8)], 290),
        (5, [RemoveNode("n5")], 153),
        (5, [ReplaceNode("n4", "n6", "a:6")], 153),
        (5, [RemoveNode("n4"), add(6)], 153),
        (5, [ReplaceNode("n4", "n6", "a:6", lost=True)], 153),
        (5, [SetNode("n1", weight=2)], 146),
    ],
    ids=["4-5", "5-6", "6-5", "5-8", "5-4", "replaced", "one for one", "lost", "weighed"],
)
def test_membership_change_moves_few_replicas(
    nodes: int, changes: list[Change], copies_moved: int
) -> None:
    # Out of 768 replicas. The split and the merge move more than their minimum of 128,
    # and the last change more than its 102. The other counts are within two of the minimum.
    before = born(nodes)
    assert moved(before, settled(before, *changes)) == copies_moved


def test_replacement_takes_the_old_nodes_positions_and_nothing_else_moves() -> None:
    before = born()
    after = settled(before, ReplaceNode("n2", "n6", "a:6"))
    renamed = [tuple(6 if n == 2 else n for n in owners) for owners in before.owner_numbers]
    assert list(after.owner_numbers) == renamed


def test_change_that_affects_no_share_keeps_the_targets() -> None:
    before = changed(born(), [add(6)], b"")
    membership = MembershipEditor(before)
    membership.make(SetNode("n6", address="b:6"))
    assert with_targets(before, membership, 3).goals == before.goals


def test_drained_member_has_no_partitions_but_stays_a_member() -> None:
    assert copies(settled(born(), SetNode("n3", weight=0))) == [192, 192, 0, 192, 192]


def test_new_node_gets_a_fair_share_of_keyspaces_with_a_lower_n() -> None:
    one = Keyspace(name="one", n=1, r=1, w=1)
    after = settled(born(5, Keyspace(name="default"), one), add(6))
    assert copies(after) == [128] * 6
    first = Counter(owners[0] for owners in after.owner_numbers)
    assert max(first.values()) <= 1.3 * 256 / 6


# ---- transfers in progress -----------------------------------------------------------------------


def moving(*, owners: tuple[int, ...], stage: TransferStage) -> Topology:
    """Return a cluster in which partition 0, on nodes 1, 2 and 3, has a transfer."""
    still = born(6, partitions=64)
    rows = ((1, 2, 3), *still.owner_numbers[1:])
    return replace(still, epoch=8, owner_numbers=rows, transfers=(Transfer(0, owners, stage, 8),))


def test_transfer_continues_if_its_pending_replica_is_still_a_target() -> None:
    filling = changed_in_one_group(born(5), add(6))
    filling = due(filling, seen(filling)) or filling
    assert len(filling.transfers) == 128
    after = changed(filling, [add(7)], b"")
    kept = [transfer.partition for transfer in after.transfers]
    assert len(kept) >= 105
    assert all(each in filling.transfers for each in after.transfers)
    # Transfers that n6 would have had to pass on to n7 are cancelled and go to n7 directly.
    others = {each.partition for each in filling.transfers} - {*kept}
    goals = {goal.partition: goal.owners for goal in after.goals}
    assert all(7 in goals[partition] and 6 not in goals[partition] for partition in others)
    assert moved(born(5), settled(after)) <= 1.1 * 220


def test_transfer_to_a_node_being_removed_is_cancelled() -> None:
    filling = moving(owners=(1, 2, 6), stage=TransferStage.FILLING)
    after = changed(filling, [RemoveNode("n6")], b"")
    assert after.transfer(0) is None
    assert (0, 6) not in {(term.partition, term.owner) for term in after.terms}


def test_handover_continues_when_one_of_its_replicas_is_removed() -> None:
    after = changed(
        moving(owners=(1, 2, 6), stage=TransferStage.HANDING_OVER), [RemoveNode("n3")], b""
    )
    assert after.transfer(0) == Transfer(0, (1, 2, 6), TransferStage.HANDING_OVER, 8)
    assert any(goal.partition == 0 and 3 not in goal.owners for goal in after.goals)


# ---- lost replicas -------------------------------------------------------------------------------


def test_lost_nodes_positions_go_immediately_to_pending_replicas() -> None:
    before = born()
    after = changed(before, [RemoveNode("n2", lost=True)], b"")
    for partition, owners in enumerate(before.owner_numbers):
        now, transfer = after.owner_numbers[partition], after.transfer(partition)
        if 2 not in owners:
            assert (now, transfer) == (owners, None)
            continue
        (heir,) = {*now} - {*owners}
        assert now == tuple(heir if n == 2 else n for n in owners)
        assert transfer == Transfer(partition, now, TransferStage.FILLING, 2)
        assert after.pending_replicas(partition) == (heir,)


def test_pending_replica_starts_a_new_term_when_it_replaces_a_lost_one() -> None:
    filling = moving(owners=(1, 2, 6), stage=TransferStage.FILLING)
    filling = replace(filling, goals=(TargetReplicas(0, (1, 2, 6)),))
    after = changed(filling, [ReplaceNode("n3", "n7", "a:7", lost=True)], b"")
    (heir,) = {*after.owner_numbers[0]} - {1, 2}
    assert after.term(0, heir) == after.epoch
    assert after.pending_replicas(0) == (heir,)


def test_refusal_names_only_the_keyspaces_that_can_lose_writes() -> None:
    topology = settled(born(), CreateKeyspace("single", {"n": 1, "r": 1, "w": 1}))
    with pytest.raises(InvalidChange, match="some writes to single, in partitions"):
        changed(topology, [RemoveNode("n1", lost=True)], b"")


def test_removing_lost_nodes_that_may_have_held_the_only_copies_needs_accept_loss() -> None:
    both = [RemoveNode("n1", lost=True), RemoveNode("n2", lost=True)]
    with pytest.raises(
        InvalidChange, match=r"^n1 and n2 may have held the only copies of some writes"
    ):
        changed(born(), both, b"")
    first = changed(born(), both[:1], b"")
    with pytest.raises(
        InvalidChange, match=r"in partitions \d+, .* and [\d,]+ more: .* --accept-loss"
    ):
        changed(first, both[1:], b"")  # The replacements of the first node are still unproven.
    healed = settled(first)
    assert "n2" not in {member.id for member in changed(healed, both[1:], b"").members}
    accepted = changed(born(), [both[0], both[1]._replace(accepts_loss=True)], b"")
    assert copies(settled(accepted)) == [256, 256, 256]


def test_positions_stay_empty_until_enough_nodes_are_added() -> None:
    alone = changed(born(), [Recover(("n1", "n2", "n3"))], b"")
    assert {frozenset(alone.current_replicas(partition, 3)) for partition in range(256)} == {
        frozenset({4, 5})
    }
    assert all(owners[0] != 0 for owners in alone.owner_numbers)
    grown = settled(alone, AddNode("n6", "a:6"), AddNode("n7", "a:7"))
    assert copies(grown) == [192] * 4


def handing_over(read: tuple[int, ...], old: tuple[int, ...], n: int) -> Topology:
    """Return a cluster without a spare node, in which node 5 is taking partition 0 from node 4."""
    wide, narrow = Keyspace(name="default", n=4, r=3, w=3), Keyspace(name="few", n=n, r=1, w=n)
    leaving = changed(born(5, wide, narrow, partitions=4), [RemoveNode("n4")], b"")
    return replace(
        leaving,
        epoch=8,
        owner_numbers=(read, *leaving.owner_numbers[1:]),
        transfers=(Transfer(0, old, TransferStage.HANDING_OVER, 8),),
        goals=(),
    )


def test_replica_that_fills_an_earlier_position_of_the_old_list_starts_a_new_term() -> None:
    before = handing_over((1, 2, 3, 5), (1, 2, 3, 4), n=2)
    after = changed(before, [RemoveNode("n2", lost=True)], b"")
    assert after.holders(0, 2) == (1, 5)
    assert after.pending_replicas(0) == (5,)


def test_replica_that_moves_to_the_first_position_catches_up_with_the_old_first_replica() -> None:
    before = handing_over((5, 1, 2, 3), (4, 1, 2, 3), n=1)
    after = changed(before, [RemoveNode("n5", lost=True, accepts_loss=True)], b"")
    assert after.holders(0, 1) == (1, 4)
    assert after.pending_replicas(0) == (1,)


def test_only_replica_of_a_keyspace_keeps_its_term_when_it_moves_to_the_first_position() -> None:
    before = born(3, Keyspace(name="default"), Keyspace(name="one", n=1, r=1, w=1))
    after = changed(before, [RemoveNode("n1", lost=True, accepts_loss=True)], b"")
    assert all(owners[0] for owners in after.owner_numbers)
    assert after.terms == before.terms
