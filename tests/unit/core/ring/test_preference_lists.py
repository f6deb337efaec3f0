"""Rows while the next topology is made: places, and terms."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.ring.preference_lists import PreferenceLists, terms_after
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Topology, Transfer, TransferStage
from tests.support.movers import born

TWO = (Keyspace(name="default"), Keyspace(name="one", n=1, r=1, w=1))


def rows(*keyspaces: Keyspace) -> PreferenceLists:
    return PreferenceLists(born(5, *keyspaces, partitions=4), 2)


def test_owners_change_places_where_all_keyspaces_have_as_many_copies() -> None:
    assert rows().ordered((5, 1, 2), (2, 1, 3)) == (5, 1, 2)
    assert rows().ordered((5, 1), (2, 1, 3)) == (5, 1, 0)


def test_else_newcomers_take_the_places_of_those_who_go() -> None:
    # The third owner has nothing of the keyspace with one copy: it must not come first.
    assert rows(*TWO).ordered((3, 4, 2), (1, 2, 3)) == (4, 2, 3)
    assert rows(*TWO).is_same((1, 2, 3), (1, 3, 2))
    assert not rows(*TWO).is_same((1, 2, 3), (2, 1, 3))
    assert rows().is_same((1, 2, 3), (2, 1, 3))


def test_a_partition_that_fills_ends_with_its_new_row_and_then_that_is_read() -> None:
    some = rows()
    before = some.read[2]
    some.fill(2, (1, 2, 4))
    assert (some.end(2), some.read[2]) == ((1, 2, 4), before)
    some.hand_over(2)
    assert some.moving[2] == Transfer(2, before, TransferStage.HANDING_OVER, 2)
    assert (some.end(2), some.read[2]) == ((1, 2, 4), (1, 2, 4))


def of(topology: Topology, *rows: tuple[int, ...], epoch: int) -> tuple[OwnerTerm, ...]:
    return terms_after(topology, topology.terms, rows, {}, epoch)


def test_a_term_begins_with_who_becomes_a_holder_and_ends_with_who_is_one_no_more() -> None:
    first = replace(born(5, partitions=2), owner_numbers=((1, 2, 3), (2, 3, 4)))
    second = replace(first, terms=of(first, (1, 2, 5), (4, 3, 2), epoch=7))
    assert second.terms == (OwnerTerm(0, 5, 7),)
    second = replace(second, owner_numbers=((1, 2, 5), (4, 3, 2)))
    assert of(second, (1, 2, 3), (4, 3, 2), epoch=9) == (OwnerTerm(0, 3, 9),)
