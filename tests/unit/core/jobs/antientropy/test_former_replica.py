"""Tests that a former replica drops a partition only once the current replicas have all its
data.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.jobs.antientropy.former_replica import FormerReplica
from kvnode.core.messages.background import RootsResponse
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Transfer, TransferStage
from tests.support.core.cluster import Cluster
from tests.support.core.exchanges import keys_of, overwrite, plant, run, unlinked
from tests.support.core.transfer import (
    AFTER,
    BEFORE,
    FILLING,
    HANDING_OVER,
    KEYS,
    A,
    B,
    C,
    D,
    P,
    before_transfer,
    rows,
)
from tests.unit.core.builders import dot, record, tombstone, version

pytestmark = pytest.mark.slow


def move(cluster: Cluster) -> None:
    """Run the transfer in which D replaces A."""
    cluster.install(FILLING)
    run(cluster, 5)
    assert cluster[D].replica.proofs.is_proven(P)
    cluster.install(HANDING_OVER)
    run(cluster, 1)
    assert cluster[A].stored(), "it is written to still"
    cluster.install(AFTER)


def test_node_is_assumed_to_hold_former_partitions_until_it_has_checked() -> None:
    """Otherwise a leaving member could be removed while it has data that no replica has."""
    cluster = before_transfer()
    former = FormerReplica(cluster[D].background.holdings, lambda _: None)
    assert former.keeps_any
    assert former.keeps_for(A)
    former.search(cluster.now)
    assert not former.keeps_any
    assert not former.keeps_for(A)
    cluster[D].replica.follow(FILLING)
    assert former.keeps_any


def test_node_reports_data_that_reads_may_miss_during_rebalancing() -> None:
    cluster = before_transfer()
    former, reported = FormerReplica(cluster[A].background.holdings, lambda _: None), []
    for topology in (BEFORE, FILLING, HANDING_OVER, AFTER):
        cluster.install(topology)
        former.search(cluster.now)
        reported.append(former.holds_unread)
    assert reported == [False, True, True, True]


def test_former_partition_that_has_become_empty_is_given_up_before_the_next_search() -> None:
    cluster, given_up = before_transfer(A), []
    former = FormerReplica(cluster[A].background.holdings, given_up.append)
    cluster[A].replica.follow(AFTER)
    former.search(cluster.now)
    former.search_if_due(cluster.now)
    assert (given_up, former.keeps_any) == ([], True)
    cluster[A].replica.trees.clear(P)
    cluster[A].replica.trees.know(P, {}, cluster[A].replica.batch)
    former.search_if_due(cluster.now)
    assert (given_up, former.keeps_any) == ([P], False)


def test_data_is_never_sent_to_a_non_replica() -> None:
    cluster = before_transfer(A, B, C, D)
    run(cluster, 30)
    assert cluster[D].stored() == {}


def test_former_replica_drops_its_data_once_the_new_replicas_have_it() -> None:
    cluster = before_transfer(A, B, C, D)
    move(cluster)
    assert cluster[A].background.schedule.former.keeps_any
    run(cluster, 3)
    assert cluster[A].stored() == {}
    assert not cluster[A].replica.node_clock.knows(P)
    assert not cluster[A].background.schedule.former.keeps_any
    assert len(cluster[D].stored()) == len(KEYS)
    assert cluster[B].stored() == cluster[C].stored() == cluster[D].stored()


def test_current_replicas_take_missing_data_from_a_former_replica_and_send_none_back() -> None:
    cluster = before_transfer(A, B, C, D)
    cluster.install(FILLING)
    run(cluster, 5)
    own, later = KEYS[0], KEYS[1]
    cluster.install(AFTER)
    plant(cluster[A], own, record(version("c1", key=own)))
    for number in (B, C, D):
        plant(cluster[number], later, record(version("b1", key=later)))
    run(cluster, 0.5)
    assert cluster[A].record(later) != cluster[B].record(later)
    run(cluster, 12)
    assert cluster[A].stored() == {}
    assert dot("c1") in [each.dot for each in cluster[B].record(own).versions]
    assert cluster[B].stored() == cluster[C].stored() == cluster[D].stored()


def test_former_replica_keeps_its_data_while_too_few_replicas_are_reachable() -> None:
    cluster = before_transfer(A, B, C, D)
    cluster.install(FILLING)
    run(cluster, 5)
    for number in (B, C):
        cluster.disconnect(A, number)
    cluster.install(AFTER)
    run(cluster, 60)
    assert len(cluster[A].stored()) == len(KEYS)
    assert cluster[A].background.schedule.former.keeps_for(B)
    cluster.connect(A, C)
    run(cluster, 4)
    assert cluster[A].stored() == {}
    assert not cluster[A].background.schedule.former.keeps_for(B)


def test_write_reaching_a_former_replica_during_the_comparison_is_handed_over() -> None:
    """Such a write comes from a node that has not yet learned of the new replicas."""
    cluster = before_transfer(A, B, C, D)
    move(cluster)
    late = keys_of(P, 41)[-1]
    cluster.hold(lambda _, receiver, message: receiver == A and isinstance(message, RootsResponse))
    run(cluster, 0.5)
    assert cluster.held
    plant(cluster[A], late, record(version("c9", key=late)))
    cluster.release()
    run(cluster, 15)
    assert cluster[A].stored() == {}
    assert late in cluster[B].stored()


def test_former_replica_keeps_its_data_if_it_becomes_a_replica_again() -> None:
    cluster = before_transfer(B, C, D)
    cluster.install(FILLING)
    run(cluster, 5)
    cluster.install(AFTER)
    again = rows(5, (D, B, C), Transfer(P, (A, B, C), TransferStage.FILLING, since=5))
    cluster.install(replace(again, terms=(*again.terms, OwnerTerm(P, A, 5))))
    run(cluster, 12)
    assert len(cluster[A].stored()) == len(KEYS)
    assert not cluster[A].replica.proofs.is_proven(P)
    assert not cluster[A].background.schedule.former.keeps_any


def test_former_replica_does_not_bring_back_a_reaped_tombstone() -> None:
    cluster = before_transfer(A, B, C, D)
    gone = KEYS[0]
    for number in (A, B, C):
        plant(cluster[number], gone, record(tombstone("b1", key=gone)))
    cluster.install(FILLING)
    run(cluster, 5)
    for number in (B, C, D):
        overwrite(cluster[number], gone, record())
    cluster.install(AFTER)
    run(cluster, 5)
    assert cluster[A].stored() == {}
    assert all(gone not in cluster[number].stored() for number in (B, C, D))


def test_former_replica_waits_for_the_write_quorum_of_every_keyspace() -> None:
    spaces = [Keyspace(name="default"), Keyspace(name="all", w=3)]
    cluster = before_transfer(A, B, C, D)
    cluster.install(FILLING)
    run(cluster, 5)
    cluster.disconnect(A, B)
    cluster.install(replace(AFTER, keyspaces=tuple(spaces)))
    run(cluster, 20)
    assert cluster[A].stored()
    cluster.connect(A, B)
    run(cluster, 5)
    assert cluster[A].stored() == {}


def test_former_replica_drops_its_data_if_a_later_change_makes_its_handovers_enough() -> None:
    spaces = (Keyspace(name="default"), Keyspace(name="single", n=1, r=1, w=1))
    cluster = before_transfer(A, B, C, D)
    cluster.install(FILLING)
    run(cluster, 5)
    cluster.disconnect(A, D)
    cluster.install(replace(AFTER, keyspaces=spaces))
    run(cluster, 20)
    assert cluster[A].stored()
    cluster.install(replace(rows(5, (B, C, D)), keyspaces=spaces))
    run(cluster, 20)
    assert cluster[A].stored() == {}


def test_owner_that_moved_down_reports_the_records_of_its_old_position_until_they_are_gone():
    narrow = Keyspace(name="default", n=2, r=1, w=2)
    mixed = replace(BEFORE, keyspaces=(narrow, Keyspace(name="wide", n=3, r=2, w=2)))
    cluster = unlinked(mixed)
    plant(cluster[A], KEYS[0], record(version("a1", key=KEYS[0])))
    former = FormerReplica(cluster[A].background.holdings, lambda _: None)
    former.search(cluster.now)
    assert not former.keeps_for(B)
    cluster[A].replica.follow(replace(mixed, epoch=2, owner_numbers=((C, B, A), (A, B, C))))
    former.search(cluster.now)
    assert former.keeps_for(B)
    assert not former.keeps_for(D)
    run(cluster, 1)
    assert cluster[A].stored() == {}
    assert not former.keeps_for(B)
