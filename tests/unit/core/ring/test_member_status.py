"""Tests for what the members' status reports imply for one partition."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.ring.member_status import ClusterView, MemberStatus, partitions_to_catch_up
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Topology, Transfer, TransferStage
from tests.support.core.topologies import born


def moving(stage: TransferStage, *keyspaces: Keyspace) -> Topology:
    """Return a cluster at epoch 9 in which partition 0 moves from 1, 2, 3 to 1, 5, 4."""
    old, new = (1, 2, 3), (1, 5, 4)
    read, other = (old, new) if stage is TransferStage.FILLING else (new, old)
    still = born(5, *keyspaces, partitions=4)
    return replace(
        still,
        epoch=9,
        owner_numbers=(read, *still.owner_numbers[1:]),
        transfers=(Transfer(0, other, stage, 7),),
        terms=(OwnerTerm(0, 4, 7), OwnerTerm(0, 5, 7)) if stage is TransferStage.FILLING else (),
    )


def view(*statuses: MemberStatus | None) -> ClusterView:
    reported = {number: each for number, each in enumerate(statuses, 1) if each}
    return ClusterView(reported, [*reported])


PROVEN = MemberStatus(8, frozenset({0}))


def test_partition_waits_for_each_pending_replica_that_is_down_or_unproven() -> None:
    filling = moving(TransferStage.FILLING)
    assert filling.pending_replicas(0) == (5, 4)
    assert view(None, None, None, PROVEN, PROVEN).unproven(filling, 0) == ()
    assert view(None, None, None, PROVEN, MemberStatus(8)).unproven(filling, 0) == (5,)
    assert view(None, None, None, None, PROVEN).unproven(filling, 0) == (4,)
    assert ClusterView({4: PROVEN, 5: PROVEN}, [4]).unproven(filling, 0) == (5,)


def test_proof_from_an_earlier_term_does_not_count() -> None:
    before = MemberStatus(6, frozenset({0}))
    assert view(None, None, None, before, PROVEN).unproven(moving(TransferStage.FILLING), 0) == (4,)


def test_handover_is_done_once_no_keyspace_can_be_read_from_the_old_replicas() -> None:
    here, behind = MemberStatus(7), MemberStatus(6)
    handed = moving(TransferStage.HANDING_OVER)
    assert view(here, here, None).late(handed, 0) == ()
    assert view(here, behind, None).late(handed, 0) == (2, 3)
    reads_one = moving(TransferStage.HANDING_OVER, Keyspace(name="default", r=1, w=3))
    assert view(here, here, behind).late(reads_one, 0) == (3,)
    assert view(here, here, here).late(reads_one, 0) == ()


def test_partition_size_is_estimated_from_disk_usage_per_replica() -> None:
    still = born(4, partitions=4)
    assert (
        view(MemberStatus(1, bytes=3_000), MemberStatus(1, bytes=6_000)).copy_bytes(still) == 1_500
    )
    assert view().copy_bytes(still) == 0


def test_member_reports_only_on_partitions_for_which_it_is_pending() -> None:
    filling = moving(TransferStage.FILLING)
    assert [partitions_to_catch_up(filling, number) for number in (1, 4, 5)] == [(), (0,), (0,)]


def test_leaving_member_may_go_once_it_reports_no_data_in_the_current_epoch() -> None:
    still = replace(born(7, partitions=1), epoch=9, owner_numbers=((4, 6, 7),))
    reported = view(MemberStatus(9), MemberStatus(9, keeps=True), MemberStatus(8), MemberStatus(9))
    assert [number for number in range(1, 6) if reported.is_drained(still, number)] == [1]
