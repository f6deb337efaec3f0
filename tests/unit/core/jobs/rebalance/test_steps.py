"""Tests for the rebalancing steps that move partitions and add or remove members."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.constants import MIN_FREE_BYTES, TRANSFER_WINDOW_BYTES
from kvnode.core.jobs.rebalance.steps import (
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
from tests.support.core.topologies import born, changed_in_one_group, seen, steps

SIX = AddNode("n6", "a:6")
JOINING = changed_in_one_group(born(), SIX)
"""A cluster in which only n6 has partitions to receive."""


def stages(topology: Topology) -> set[TransferStage]:
    return {transfer.stage for transfer in topology.transfers}


def step(topology: Topology, view: ClusterView | None = None) -> Topology:
    following = due(topology, view or seen(topology))
    assert following is not None
    assert following.epoch == topology.epoch + 1
    return following


def test_no_step_is_due_if_nothing_moves() -> None:
    assert not is_moving(born())
    assert due(born(), seen(born())) is None


@pytest.mark.slow
def test_empty_cluster_adds_a_node_in_three_epochs() -> None:
    joining, filling, handed, settled = steps(JOINING)
    assert (len(joining.goals), joining.transfers) == (128, ())
    assert (filling.goals, stages(filling)) == ((), {TransferStage.FILLING})
    assert filling.owner_numbers == born().owner_numbers
    assert stages(handed) == {TransferStage.HANDING_OVER}
    old = {each.partition: each.owners for each in handed.transfers}
    assert all(born().owner_numbers[partition] == row for partition, row in old.items())
    assert not is_moving(settled)
    assert settled.owner_numbers == handed.owner_numbers


def test_each_partition_advances_independently() -> None:
    filling = step(JOINING)
    view = seen(filling)
    first = min(transfer.partition for transfer in filling.transfers)
    reported = {**view.statuses, 6: view.statuses[6]._replace(proven=frozenset({first}))}
    after = step(filling, replace(view, statuses=reported))
    handed = [
        each.partition for each in after.transfers if each.stage is TransferStage.HANDING_OVER
    ]
    assert handed == [first]
    assert due(filling, replace(view, statuses={**reported, 6: MemberStatus(2)})) is None


def test_transfer_ends_only_once_no_read_can_use_the_old_replicas() -> None:
    handed = step(step(JOINING))
    behind = {number: MemberStatus(handed.epoch - 1) for number in range(1, 7)}
    assert due(handed, ClusterView(behind, range(1, 7))) is None
    assert step(handed).transfers == ()


def test_dead_pending_replica_blocks_only_its_own_partitions() -> None:
    filling = step(changed(born(), [SIX, AddNode("n7", "a:7")], b""))
    after = step(filling, seen(filling, away=[7]))
    waiting = [each for each in after.transfers if each.stage is TransferStage.FILLING]
    assert waiting
    assert all(7 in each.owners for each in waiting)
    assert due(after, seen(after, away=[7])) is not None  # The partitions of n6 are done.


def test_replica_that_just_left_a_partition_returns_as_a_pending_replica() -> None:
    # It may lack writes made since reads moved to the new replicas.
    handed = step(step(JOINING))
    partition, old, *_ = handed.transfers[0]
    (gone,) = {*old} - {*handed.owner_numbers[partition]}
    settled = step(replace(handed, goals=(TargetReplicas(partition, old),)))
    assert gone not in settled.holders(partition, 3)
    again = step(settled)
    assert again.pending_replicas(partition) == (gone,)
    assert again.term(partition, gone) == again.epoch


def test_pause_starts_no_new_transfers_but_finishes_running_ones() -> None:
    filling = step(JOINING)
    paused = changed(filling, [SteerTransfers(TransferAction.PAUSE), SetNode("n1", weight=0)], b"")
    assert paused.is_paused
    end = steps(paused)[-1]
    assert end.transfers == ()
    assert end.goals
    assert due(end, seen(end)) is None
    resumed = steps(changed(end, [SteerTransfers(TransferAction.RESUME)], b""))[-1]
    assert not is_moving(resumed)
    assert resumed.partitions_of(1) == ()


def test_leaving_node_stays_a_member_until_it_has_no_data() -> None:
    *_, handed, leaving, left = steps(changed(born(), [RemoveNode("n5")], b""))
    # Its status in this epoch says nothing about these replicas.
    assert handed.partitions_of(5) != ()
    member = leaving.by_number(5)
    assert member is not None
    assert (member.state, leaving.partitions_of(5)) == (MemberState.LEAVING, ())
    view = seen(leaving)
    keeps = {**view.statuses, 5: view.statuses[5]._replace(keeps=True)}
    assert due(leaving, replace(view, statuses=keeps)) is None
    assert due(leaving, seen(leaving, away=[5])) is None
    assert left.by_number(5) is None


def test_leaving_node_stays_while_it_is_needed_for_a_majority() -> None:
    leaving = steps(changed(born(), [RemoveNode("n5")], b""))[-2]
    assert due(leaving, seen(leaving, away=[1, 2])) is None
    assert step(leaving, seen(leaving, away=[1])).by_number(5) is None


def test_keyspace_with_a_higher_n_can_be_created_during_rebalancing() -> None:
    filling = step(JOINING)
    wide = changed(filling, [CreateKeyspace("carts", {"n": 5})], b"")
    assert all(len(transfer.owners) == 5 for transfer in wide.transfers)
    assert not is_moving(steps(wide)[-1])


# ---- concurrent transfers ------------------------------------------------------------------------

MB = 1 << 20


def with_free(free_bytes: int = 10**12) -> ClusterView:
    return ClusterView({6: MemberStatus(1, free_bytes=free_bytes), 7: MemberStatus(1)}, [6])


def begun(beginnings: TransferStarter) -> int:
    """Start as many transfers as are allowed, and return their number."""
    count = 0
    while beginnings.obstacle([6]) is None and count < 1_000:
        beginnings.begin([6])
        count += 1
    return count


def test_concurrent_transfers_are_limited_by_the_byte_window() -> None:
    assert begun(TransferStarter(with_free(), 64 * MB, ())) == TRANSFER_WINDOW_BYTES // (64 * MB)
    assert begun(TransferStarter(with_free(), 64 * MB, (6, 6, 7))) == 2
    # In an empty cluster all partitions move together.
    assert begun(TransferStarter(with_free(), 0, ())) == 1_000


def test_partition_larger_than_the_window_is_transferred_alone() -> None:
    large = TransferStarter(with_free(), 4 * TRANSFER_WINDOW_BYTES, ())
    assert begun(large) == 1
    assert large.obstacle([6]) == TransferBlocker(6, BlockReason.BUSY)


def test_transfer_needs_disk_space_for_the_partition_and_for_compaction() -> None:
    assert begun(TransferStarter(with_free(MIN_FREE_BYTES + 130 * MB), 100 * MB, ())) == 1
    full = TransferStarter(with_free(MIN_FREE_BYTES + 129 * MB), 100 * MB, ())
    assert full.obstacle([6]) == TransferBlocker(6, BlockReason.NO_ROOM)


def test_transfer_does_not_start_while_a_pending_replica_is_down() -> None:
    assert TransferStarter(with_free(), 0, ()).obstacle([6, 7]) == TransferBlocker(
        7, BlockReason.AWAY
    )
