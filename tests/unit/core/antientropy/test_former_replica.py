"""Tests that a former replica drops a partition only once the current replicas have all its
data.
"""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.antientropy.former_replica import FormerReplica
from kvnode.core.keys import Partition
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Topology, Transfer, TransferStage
from tests.support.sides import Sides, keys_of, three_owners
from tests.unit.core.builders import dot, record, tombstone, version

P, OTHER = Partition(0), Partition(1)
A, B, C, D = 1, 2, 3, 4


def rows(epoch: int, read: tuple[int, ...], *transfers: Transfer, since: int = 2) -> Topology:
    """Return one epoch of a cluster in which D replaces A in one partition."""
    born = three_owners(nodes=4)
    return replace(
        born,
        epoch=epoch,
        owner_numbers=(read, (A, B, C)),
        transfers=transfers,
        terms=(OwnerTerm(P, D, since),) if D in read or transfers else (),
    )


BEFORE = rows(1, (A, B, C))
FILLING = rows(2, (A, B, C), Transfer(P, (D, B, C), TransferStage.FILLING, since=2))
HANDING_OVER = rows(3, (D, B, C), Transfer(P, (A, B, C), TransferStage.HANDING_OVER, since=3))
AFTER = rows(4, (D, B, C))
KEYS = keys_of(P, 40)


def cluster(*linked: int) -> Sides:
    """Return four nodes, of which the first three store the same records."""
    sides = Sides(BEFORE)
    for at, key in enumerate(KEYS):
        for number in (A, B, C):
            sides[number].hold(key, record(version(f"a{at + 1}", key=key)))
    for a in linked:
        for b in linked:
            if a < b:
                sides.link(a, b)
    return sides


def move(sides: Sides) -> None:
    """Run the transfer in which D replaces A."""
    sides.follow(FILLING)
    sides.run(5)
    assert sides[D].proofs.is_proven(P)
    sides.follow(HANDING_OVER)
    sides.run(1)
    assert sides[A].records, "it is written to still"
    sides.follow(AFTER)


def test_node_is_assumed_to_hold_former_partitions_until_it_has_checked() -> None:
    """Otherwise a leaving member could be removed while it has data that no replica has."""
    sides = cluster()
    former = FormerReplica(sides[D].holdings, lambda _: None)
    assert former.keeps_any
    assert former.keeps_for(A)
    former.search(sides.now)
    assert not former.keeps_any
    assert not former.keeps_for(A)
    sides[D].topology = FILLING
    assert former.keeps_any


def test_node_reports_data_that_reads_may_miss_during_rebalancing() -> None:
    sides = cluster()
    former, reported = FormerReplica(sides[A].holdings, lambda _: None), []
    for topology in (BEFORE, FILLING, HANDING_OVER, AFTER):
        sides.follow(topology)
        former.search(sides.now)
        reported.append(former.holds_unread)
    assert reported == [False, True, True, True]


def test_data_is_never_sent_to_a_non_replica() -> None:
    sides = cluster(A, B, C, D)
    sides.run(30)
    assert sides[D].records == {}


def test_former_replica_drops_its_data_once_the_new_replicas_have_it() -> None:
    sides = cluster(A, B, C, D)
    move(sides)
    assert sides[A].schedule.former.keeps_any
    sides.run(3)
    assert sides[A].records == {}
    assert not sides[A].node_clock.knows(P)
    assert not sides[A].schedule.former.keeps_any
    assert len(sides[D].records) == len(KEYS)
    assert sides[B].records == sides[C].records == sides[D].records


def test_current_replicas_take_missing_data_from_a_former_replica_and_send_none_back() -> None:
    sides = cluster(A, B, C, D)
    sides.follow(FILLING)
    sides.run(5)
    own, later = KEYS[0], KEYS[1]
    sides.follow(AFTER)
    sides[A].hold(own, record(version("c1", key=own)))
    for number in (B, C, D):
        sides[number].hold(later, record(version("b1", key=later)))
    sides.run(0.5)
    assert sides[A].state(later) != sides[B].state(later)
    sides.run(12)
    assert sides[A].records == {}
    assert dot("c1") in [each.dot for each in sides[B].state(own).versions]
    assert sides[B].records == sides[C].records == sides[D].records


def test_former_replica_keeps_its_data_while_too_few_replicas_are_reachable() -> None:
    sides = cluster(A, B, C, D)
    sides.follow(FILLING)
    sides.run(5)
    for number in (B, C):
        sides.part(A, number)
    sides.follow(AFTER)
    sides.run(60)
    assert len(sides[A].records) == len(KEYS)
    assert sides[A].schedule.former.keeps_for(B)
    sides.link(A, C)
    sides.run(4)
    assert sides[A].records == {}
    assert not sides[A].schedule.former.keeps_for(B)


def test_write_reaching_a_former_replica_during_the_comparison_is_handed_over() -> None:
    """Such a write comes from a node that has not yet learned of the new replicas."""
    sides = cluster(A, B, C, D)
    move(sides)
    late = keys_of(P, 41)[-1]
    turns = iter(range(1_000_000))

    def write() -> None:
        if next(turns) == 3:
            sides[A].hold(late, record(version("c9", key=late)))

    sides.on_turn = write
    sides.run(15)
    assert sides[A].records == {}
    assert late in sides[B].records


def test_former_replica_keeps_its_data_if_it_becomes_a_replica_again() -> None:
    sides = cluster(B, C, D)
    sides.follow(FILLING)
    sides.run(5)
    sides.follow(AFTER)
    again = rows(5, (D, B, C), Transfer(P, (A, B, C), TransferStage.FILLING, since=5))
    sides.follow(replace(again, terms=(*again.terms, OwnerTerm(P, A, 5))))
    sides.run(12)
    assert len(sides[A].records) == len(KEYS)
    assert not sides[A].proofs.is_proven(P)
    assert not sides[A].schedule.former.keeps_any


def test_former_replica_does_not_bring_back_a_reaped_tombstone() -> None:
    sides = cluster(A, B, C, D)
    gone = KEYS[0]
    for number in (A, B, C):
        sides[number].hold(gone, record(tombstone("b1", key=gone)))
    sides.follow(FILLING)
    sides.run(5)
    for number in (B, C, D):
        sides[number].keep(gone, record())
    sides.follow(AFTER)
    sides.run(5)
    assert sides[A].records == {}
    assert all(gone not in sides[number].records for number in (B, C, D))


def test_former_replica_waits_for_the_write_quorum_of_every_keyspace() -> None:
    spaces = [Keyspace(name="default"), Keyspace(name="all", w=3)]
    sides = cluster(A, B, C, D)
    sides.follow(FILLING)
    sides.run(5)
    sides.part(A, B)
    sides.follow(replace(AFTER, keyspaces=tuple(spaces)))
    sides.run(20)
    assert sides[A].records
    sides.link(A, B)
    sides.run(5)
    assert sides[A].records == {}
