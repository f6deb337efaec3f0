"""Copies of what others own: they go once those have all of it, and not before."""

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
    """Return an epoch of a cluster in which D takes A's place in one partition."""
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
    """Return four nodes, of which the first three hold the same."""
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
    """Have D take A's place, as soon as it may."""
    sides.follow(FILLING)
    sides.run(5)
    assert sides[D].proving.is_proven(P)
    sides.follow(HANDING_OVER)
    sides.run(1)
    assert sides[A].records, "it is written to still"
    sides.follow(AFTER)


def test_until_it_has_looked_it_may_keep_something() -> None:
    """Else a member that leaves would be let go, and with it what others have yet to hear."""
    sides = cluster()
    former = FormerReplica(sides[D].holdings)
    assert former.keeps_any
    assert former.keeps_for(A)
    former.look(sides.now)
    assert not former.keeps_any
    assert not former.keeps_for(A)
    sides[D].topology = FILLING
    assert former.keeps_any


def test_while_copies_move_reads_may_not_ask_for_what_a_node_holds() -> None:
    sides = cluster()
    former, told = FormerReplica(sides[A].holdings), []
    for topology in (BEFORE, FILLING, HANDING_OVER, AFTER):
        sides.follow(topology)
        former.look(sides.now)
        told.append(former.holds_unread)
    assert told == [False, True, True, True]


def test_nobody_brings_its_copy_to_who_owns_nothing() -> None:
    sides = cluster(A, B, C, D)
    sides.run(30)
    assert sides[D].records == {}


def test_a_copy_goes_once_the_new_owners_have_it() -> None:
    sides = cluster(A, B, C, D)
    move(sides)
    assert sides[A].schedule.former.keeps_any
    sides.run(3)
    assert sides[A].records == {}
    assert not sides[A].floors.knows(P)
    assert not sides[A].schedule.former.keeps_any
    assert len(sides[D].records) == len(KEYS)
    assert sides[B].records == sides[C].records == sides[D].records


def test_its_owners_take_what_they_lack_and_give_nothing() -> None:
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


def test_it_stays_while_too_few_owners_can_be_reached() -> None:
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


def test_what_comes_during_the_comparison_is_compared_too() -> None:
    """From who had not heard that others are the owners."""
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


def test_who_is_an_owner_again_keeps_what_it_has() -> None:
    sides = cluster(B, C, D)
    sides.follow(FILLING)
    sides.run(5)
    sides.follow(AFTER)
    again = rows(5, (D, B, C), Transfer(P, (A, B, C), TransferStage.FILLING, since=5))
    sides.follow(replace(again, terms=(*again.terms, OwnerTerm(P, A, 5))))
    sides.run(12)
    assert len(sides[A].records) == len(KEYS)
    assert not sides[A].proving.is_proven(P)
    assert not sides[A].schedule.former.keeps_any


def test_a_tombstone_that_the_owners_have_reaped_does_not_return() -> None:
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


def test_each_keyspace_must_be_where_its_writes_would_be() -> None:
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
