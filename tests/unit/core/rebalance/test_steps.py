"""The steps of partitions that move, and of members that come and go by them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.constants import MIN_FREE_BYTES, TRANSFER_WINDOW_BYTES
from kvnode.core.rebalance.steps import (
    BlockReason,
    TransferBlocker,
    TransferStarter,
    due,
    is_moving,
)
from kvnode.core.ring.changes import (
    AddNode,
    CreateKeyspace,
    RemoveNode,
    SetNode,
    SteerTransfers,
    TransferAction,
    changed,
)
from kvnode.core.ring.member_status import ClusterView, MemberStatus
from kvnode.core.ring.topology import MemberState, TargetReplicas, Topology, TransferStage
from tests.support.movers import born, seen, steps

SIX = AddNode("n6", "a:6")


def stages(topology: Topology) -> set[TransferStage]:
    return {transfer.stage for transfer in topology.transfers}


def step(topology: Topology, view: ClusterView | None = None) -> Topology:
    following = due(topology, view or seen(topology))
    assert following is not None
    assert following.epoch == topology.epoch + 1
    return following


def test_nothing_is_due_where_nothing_moves() -> None:
    assert not is_moving(born())
    assert due(born(), seen(born())) is None


@pytest.mark.slow
def test_an_empty_cluster_has_grown_within_three_epochs() -> None:
    joining, filling, handed, settled = steps(changed(born(), [SIX], b""))
    assert (len(joining.goals), joining.transfers) == (128, ())
    assert (filling.goals, stages(filling)) == ((), {TransferStage.FILLING})
    assert filling.owner_numbers == born().owner_numbers
    assert stages(handed) == {TransferStage.HANDING_OVER}
    old = {each.partition: each.row for each in handed.transfers}
    assert all(born().owner_numbers[partition] == row for partition, row in old.items())
    assert not is_moving(settled)
    assert settled.owner_numbers == handed.owner_numbers


def test_each_partition_goes_on_by_itself() -> None:
    filling = step(changed(born(), [SIX], b""))
    view = seen(filling)
    first = min(transfer.partition for transfer in filling.transfers)
    told = {**view.standings, 6: view.standings[6]._replace(proven=frozenset({first}))}
    after = step(filling, replace(view, standings=told))
    handed = [
        each.partition for each in after.transfers if each.stage is TransferStage.HANDING_OVER
    ]
    assert handed == [first]
    assert due(filling, replace(view, standings={**told, 6: MemberStatus(2)})) is None


def test_the_new_row_is_alone_once_the_old_one_cannot_be_read() -> None:
    handed = step(step(changed(born(), [SIX], b"")))
    behind = {number: MemberStatus(handed.epoch - 1) for number in range(1, 7)}
    assert due(handed, ClusterView(behind, range(1, 7))) is None
    assert step(handed).transfers == ()


def test_a_newcomer_that_dies_holds_up_its_own_partitions_alone() -> None:
    filling = step(changed(born(), [SIX, AddNode("n7", "a:7")], b""))
    after = step(filling, seen(filling, away=[7]))
    waiting = [each for each in after.transfers if each.stage is TransferStage.FILLING]
    assert waiting
    assert all(7 in each.row for each in waiting)
    assert due(after, seen(after, away=[7])) is not None  # n6's are done


def test_who_has_just_left_a_row_and_returns_to_it_is_a_newcomer() -> None:
    # It may lack what was written since its row is no more read.
    handed = step(step(changed(born(), [SIX], b"")))
    partition, old, *_ = handed.transfers[0]
    (gone,) = {*old} - {*handed.owner_numbers[partition]}
    settled = step(replace(handed, goals=(TargetReplicas(partition, old),)))
    assert gone not in settled.holders(partition, 3)
    again = step(settled)
    assert again.newcomers(partition) == (gone,)
    assert again.term(partition, gone) == again.epoch


def test_while_paused_nothing_begins_and_what_moves_ends() -> None:
    filling = step(changed(born(), [SIX], b""))
    paused = changed(filling, [SteerTransfers(TransferAction.PAUSE), SetNode("n1", weight=0)], b"")
    assert paused.is_paused
    end = steps(paused)[-1]
    assert end.transfers == ()
    assert end.goals
    assert due(end, seen(end)) is None
    resumed = steps(changed(end, [SteerTransfers(TransferAction.RESUME)], b""))[-1]
    assert not is_moving(resumed)
    assert resumed.partitions_of(1) == ()


def test_who_leaves_is_a_member_until_it_keeps_nothing() -> None:
    *_, handed, leaving, left = steps(changed(born(), [RemoveNode("n5")], b""))
    assert handed.partitions_of(5) != ()  # what it tells then says nothing of these copies
    member = leaving.by_number(5)
    assert member is not None
    assert (member.state, leaving.partitions_of(5)) == (MemberState.LEAVING, ())
    view = seen(leaving)
    keeps = {**view.standings, 5: view.standings[5]._replace(keeps=True)}
    assert due(leaving, replace(view, standings=keeps)) is None
    assert due(leaving, seen(leaving, away=[5])) is None
    assert left.by_number(5) is None


def test_who_leaves_stays_while_too_few_voters_would_answer_without_it() -> None:
    leaving = steps(changed(born(), [RemoveNode("n5")], b""))[-2]
    assert due(leaving, seen(leaving, away=[1, 2])) is None
    assert step(leaving, seen(leaving, away=[1])).by_number(5) is None


def test_a_keyspace_with_more_copies_than_any_may_be_made_while_others_move() -> None:
    filling = step(changed(born(), [SIX], b""))
    wide = changed(filling, [CreateKeyspace("carts", {"n": 5})], b"")
    assert all(len(transfer.row) == 5 for transfer in wide.transfers)
    assert not is_moving(steps(wide)[-1])


# --- how many at a time ---------------------------------------------------------------------------

MB = 1 << 20


def with_free(free_bytes: int = 10**12) -> ClusterView:
    return ClusterView({6: MemberStatus(1, free_bytes=free_bytes), 7: MemberStatus(1)}, [6])


def begun(beginnings: TransferStarter) -> int:
    """Return how many partitions may begin."""
    count = 0
    while beginnings.obstacle([6]) is None and count < 1_000:
        beginnings.begin([6])
        count += 1
    return count


def test_partitions_fill_together_while_the_window_holds_them() -> None:
    assert begun(TransferStarter(with_free(), 64 * MB, ())) == TRANSFER_WINDOW_BYTES // (64 * MB)
    assert begun(TransferStarter(with_free(), 64 * MB, (6, 6, 7))) == 2
    assert begun(TransferStarter(with_free(), 0, ())) == 1_000  # an empty cluster moves at once


def test_one_larger_than_the_window_fills_alone() -> None:
    large = TransferStarter(with_free(), 4 * TRANSFER_WINDOW_BYTES, ())
    assert begun(large) == 1
    assert large.obstacle([6]) == TransferBlocker(6, BlockReason.BUSY)


def test_none_begins_without_room_for_it_and_for_merges() -> None:
    assert begun(TransferStarter(with_free(MIN_FREE_BYTES + 130 * MB), 100 * MB, ())) == 1
    full = TransferStarter(with_free(MIN_FREE_BYTES + 129 * MB), 100 * MB, ())
    assert full.obstacle([6]) == TransferBlocker(6, BlockReason.NO_ROOM)


def test_none_begins_whose_newcomers_are_not_all_there() -> None:
    assert TransferStarter(with_free(), 0, ()).obstacle([6, 7]) == TransferBlocker(
        7, BlockReason.AWAY
    )
