"""Rows as long as the keyspaces ask for: who had a place keeps it."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.ring.changes import AddNode, changed
from kvnode.core.ring.keyspaces.list_length import closed_up, with_keyspaces
from kvnode.core.ring.topology import Keyspace, Topology
from tests.support.movers import born

DEFAULT = Keyspace(name="default")


def fitted(topology: Topology, n: int) -> Topology:
    return with_keyspaces(topology, [replace(DEFAULT, n=n)])


def test_rows_become_longer_and_shorter_and_places_stay() -> None:
    before = born()
    longer = fitted(before, 5)
    assert {len(row) for row in longer.owner_numbers} == {5}
    assert [row[:3] for row in longer.owner_numbers] == [*before.owner_numbers]
    assert fitted(longer, 3).owner_numbers == before.owner_numbers
    assert with_keyspaces(before, before.keyspaces) == before


def test_rows_that_are_to_come_are_as_long() -> None:
    moving = changed(born(), [AddNode("n6", "a:6")], b"")
    assert moving.goals
    longer = fitted(moving, 4)
    assert {len(goal.row) for goal in longer.goals} == {4}
    assert {len({*goal.row}) for goal in longer.goals} == {4}
    assert fitted(longer, 3).goals == moving.goals


def test_open_places_are_closed_where_nobody_gets_to_own_more_by_that() -> None:
    two = born(5, DEFAULT, partitions=2)
    holes = replace(two, owner_numbers=((1, 0, 3), (4, 5, 0)))
    assert closed_up(holes).owner_numbers == ((1, 3, 0), (4, 5, 0))
    pair = replace(holes, keyspaces=(DEFAULT, Keyspace(name="two", n=2)))
    assert closed_up(pair) == pair, "the third would be an owner of the pair"
