"""Tests for which completed exchanges make an unproven partition proven."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import Partition
from kvnode.core.replica.proofs import UNPROVEN, UnprovenPartitions
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Topology, Transfer, TransferStage
from kvnode.core.ring.types import PreferenceList
from tests.support.core.exchanges import three_owners

P, Q = Partition(0), Partition(1)
ME, B, C = 1, 2, 3


def proofs(*keyspaces: Keyspace, nodes: int = 3) -> UnprovenPartitions:
    return UnprovenPartitions(ME, three_owners(*keyspaces, nodes=nodes))


def in_doubt(*keyspaces: Keyspace, nodes: int = 3) -> UnprovenPartitions:
    found = proofs(*keyspaces, nodes=nodes)
    found.mark_unproven([P, Q])
    return found


def complete(
    each: UnprovenPartitions, peer: int, *, is_peer_proven: bool = True, partition: Partition = P
) -> bool:
    unproven_generation = each.unproven_generation(partition)
    return each.on_complete(
        partition, peer, unproven_generation=unproven_generation, is_peer_proven=is_peer_proven
    )


def saved(each: UnprovenPartitions) -> dict[bytes, bytes | None]:
    batch = WriteBatch()
    each.save(batch)
    assert all(family is Family.META for family, _, _ in batch.changes)
    return {key: value for _, key, value in batch.changes}


def test_all_partitions_are_proven_initially() -> None:
    each = proofs()
    assert each.is_whole
    assert each.is_proven(P)
    assert saved(each) == {}


def test_with_n_of_three_and_w_of_two_both_peers_are_needed() -> None:
    each = in_doubt()
    assert not complete(each, B)
    assert not each.is_proven(P)
    assert complete(each, C)
    assert each.is_proven(P)
    assert not each.is_proven(Q)


def test_partitions_are_proven_one_at_a_time() -> None:
    each = in_doubt()
    for partition in (P, Q):
        for peer in (B, C):
            complete(each, peer, partition=partition)
    assert each.is_whole


def test_with_w_of_three_one_proven_peer_is_enough() -> None:
    assert complete(in_doubt(Keyspace(name="default", w=3)), B)


def test_one_unproven_peer_is_not_enough() -> None:
    each = in_doubt(Keyspace(name="default", w=3))
    assert not complete(each, B, is_peer_proven=False)


def test_exchanges_with_all_peers_are_enough_even_if_none_is_proven() -> None:
    """Otherwise a cluster would never recover from a power loss on all nodes."""
    each = in_doubt()
    assert not complete(each, B, is_peer_proven=False)
    assert complete(each, C, is_peer_proven=False)


def test_proof_must_satisfy_every_keyspace_that_the_node_replicates() -> None:
    strict, lax = Keyspace(name="default", w=3), Keyspace(name="lax", w=1, r=3)
    each = in_doubt(strict, lax)
    assert not complete(each, B)
    assert complete(each, C)


def test_two_exchanges_with_the_same_peer_count_once() -> None:
    each = in_doubt()
    assert not complete(each, B)
    assert not complete(each, B)


def test_exchange_started_before_the_partition_became_unproven_does_not_count() -> None:
    each = in_doubt()
    before = each.unproven_generation(P)
    complete(each, B)
    each.mark_unproven([P])
    assert not each.on_complete(P, B, unproven_generation=before, is_peer_proven=True)
    assert not each.on_complete(P, C, unproven_generation=before, is_peer_proven=True)
    assert each.waits_for(P) == tuple(n for n in each._topology.owner_numbers[P] if n != ME)


def test_becoming_unproven_again_discards_completed_exchanges() -> None:
    each = in_doubt()
    complete(each, B)
    each.mark_unproven([P])
    assert not complete(each, C)
    assert complete(each, B)


def test_single_node_is_always_proven() -> None:
    assert in_doubt(Keyspace(name="default", n=1, r=1, w=1), nodes=1).is_whole


def test_waits_for_lists_the_peers_that_are_still_needed() -> None:
    each = in_doubt()
    complete(each, B)
    assert each.waits_for(P) == (C,)
    complete(each, C)
    assert each.waits_for(P) == ()


# ---- on disk ------------------------------------------------------------------------------------


@pytest.mark.parametrize("partitions", [[P], [Q], [P, Q]])
def test_unproven_partitions_survive_a_restart(partitions: list[Partition]) -> None:
    each = proofs()
    each.mark_unproven(partitions)
    again = proofs()
    again.load(saved(each)[UNPROVEN])
    assert again.unproven == tuple(partitions)
    assert all(again.unproven_generation(partition) for partition in partitions)


def test_proven_partition_stays_proven_after_a_restart() -> None:
    each = in_doubt()
    saved(each)
    for peer in (B, C):
        complete(each, peer)
    again = proofs()
    again.load(saved(each)[UNPROVEN])
    assert again.unproven == (Q,)


def test_unproven_marker_is_deleted_once_when_the_last_partition_is_proven() -> None:
    each = in_doubt()
    for partition in (P, Q):
        for peer in (B, C):
            complete(each, peer, partition=partition)
    assert saved(each) == {UNPROVEN: None}
    assert saved(each) == {}


def test_all_partitions_are_proven_without_a_marker() -> None:
    each = proofs()
    each.load(None)
    assert each.is_whole


# ---- replica changes -----------------------------------------------------------------------------


def test_only_partitions_shared_with_an_uncompared_peer_stay_unproven() -> None:
    topology = three_owners(nodes=4)
    each = UnprovenPartitions(ME, topology)
    owned = each.owned()
    each.mark_unproven(owned)
    for partition in owned:
        for peer in topology.owner_numbers[partition]:
            if peer not in (ME, 4):
                complete(each, peer, partition=partition)
    lacking = [p for p in owned if 4 in topology.owner_numbers[p]]
    assert each.unproven == tuple(lacking)


def test_partition_that_is_no_longer_replicated_is_no_longer_unproven() -> None:
    topology = three_owners(nodes=3)
    each = UnprovenPartitions(ME, topology)
    each.mark_unproven([P, Q])
    each.follow(topology.with_members(topology.members[1:]))
    assert each.is_whole


# ---- moving partitions ---------------------------------------------------------------------------

D, E = 4, 5


def moving(
    stage: TransferStage, *, read: PreferenceList, other: PreferenceList, terms: dict[int, int]
) -> Topology:
    """Return epoch 5, in which a partition's transfer has been in `stage` since epoch 4."""
    topology = three_owners(nodes=5)
    return replace(
        topology,
        epoch=5,
        owner_numbers=(read, *topology.owner_numbers[1:]),
        transfers=(Transfer(P, other, stage, since=4),),
        terms=tuple(OwnerTerm(P, owner, epoch) for owner, epoch in terms.items()),
    )


FILLING = moving(TransferStage.FILLING, read=(ME, B, C), other=(D, B, C), terms={D: 4})


def newcomer(topology: Topology = FILLING) -> UnprovenPartitions:
    each = UnprovenPartitions(D, topology)
    each.mark_unproven([P])
    return each


def test_node_is_proven_only_while_it_owns_the_partition() -> None:
    assert not UnprovenPartitions(E, FILLING).is_proven(P)
    each = UnprovenPartitions(ME, FILLING)
    handover = moving(TransferStage.HANDING_OVER, read=(D, B, C), other=(ME, B, C), terms={D: 4})
    each.follow(handover)
    assert each.is_proven(P)
    each.follow(replace(handover, epoch=6, transfers=()))
    assert not each.is_proven(P)
    assert each.is_whole


def test_pending_replica_needs_exchanges_with_enough_current_replicas() -> None:
    each = newcomer()
    assert not complete(each, B)
    assert complete(each, ME), "whose place it takes"


def test_exchange_with_another_pending_replica_does_not_count() -> None:
    each = newcomer(
        moving(TransferStage.FILLING, read=(ME, B, C), other=(D, E, C), terms={D: 4, E: 4})
    )
    complete(each, B)
    assert not complete(each, E)
    assert complete(each, C)


def test_pending_replica_is_proven_by_all_current_replicas_even_if_all_are_unproven() -> None:
    each = newcomer()
    for peer in (ME, B):
        assert not complete(each, peer, is_peer_proven=False)
    assert complete(each, C, is_peer_proven=False)


def test_old_replicas_are_also_needed_during_handover() -> None:
    each = newcomer(
        moving(TransferStage.HANDING_OVER, read=(D, B, C), other=(ME, B, C), terms={D: 2})
    )
    for peer in (B, C):
        assert not complete(each, peer, is_peer_proven=False)
    assert complete(each, ME, is_peer_proven=False)


def test_unproven_partition_affects_reads_only_on_a_current_replica() -> None:
    assert not newcomer().is_missed
    each = UnprovenPartitions(B, FILLING)
    assert not each.is_missed
    each.mark_unproven([P])
    assert each.is_missed
