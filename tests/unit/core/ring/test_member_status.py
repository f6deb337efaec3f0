"""What follows for one partition from what members have told."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.ring.member_status import ClusterView, MemberStatus, to_prove
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Topology, Transfer, TransferStage
from tests.support.movers import born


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


def view(*standings: MemberStatus | None) -> ClusterView:
    told = {number: each for number, each in enumerate(standings, 1) if each}
    return ClusterView(told, [*told])


PROVEN = MemberStatus(8, frozenset({0}))


def test_a_partition_waits_for_each_newcomer_that_is_away_or_unproven() -> None:
    filling = moving(TransferStage.FILLING)
    assert filling.newcomers(0) == (5, 4)
    assert view(None, None, None, PROVEN, PROVEN).unproven(filling, 0) == ()
    assert view(None, None, None, PROVEN, MemberStatus(8)).unproven(filling, 0) == (5,)
    assert view(None, None, None, None, PROVEN).unproven(filling, 0) == (4,)
    assert ClusterView({4: PROVEN, 5: PROVEN}, [4]).unproven(filling, 0) == (5,)


def test_what_was_proven_in_an_earlier_term_does_not_count() -> None:
    before = MemberStatus(6, frozenset({0}))
    assert view(None, None, None, before, PROVEN).unproven(moving(TransferStage.FILLING), 0) == (4,)


def test_the_old_row_is_done_once_no_read_of_any_keyspace_can_succeed_by_it() -> None:
    here, behind = MemberStatus(7), MemberStatus(6)
    handed = moving(TransferStage.HANDING_OVER)
    assert view(here, here, None).late(handed, 0) == ()
    assert view(here, behind, None).late(handed, 0) == (2, 3)
    reads_one = moving(TransferStage.HANDING_OVER, Keyspace(name="default", r=1, w=3))
    assert view(here, here, behind).late(reads_one, 0) == (3,)
    assert view(here, here, here).late(reads_one, 0) == ()


def test_a_copy_takes_what_members_have_on_their_disks_by_the_copies_there() -> None:
    still = born(4, partitions=4)
    assert (
        view(MemberStatus(1, bytes=3_000), MemberStatus(1, bytes=6_000)).copy_bytes(still) == 1_500
    )
    assert view().copy_bytes(still) == 0


def test_a_member_tells_of_the_partitions_that_wait_for_it() -> None:
    filling = moving(TransferStage.FILLING)
    assert [to_prove(filling, number) for number in (1, 4, 5)] == [(), (0,), (0,)]


def test_who_leaves_may_go_once_it_says_in_this_epoch_that_it_keeps_nothing() -> None:
    still = replace(born(7, partitions=1), epoch=9, owner_numbers=((4, 6, 7),))
    told = view(MemberStatus(9), MemberStatus(9, keeps=True), MemberStatus(8), MemberStatus(9))
    assert [number for number in range(1, 6) if told.is_empty_handed(still, number)] == [1]
