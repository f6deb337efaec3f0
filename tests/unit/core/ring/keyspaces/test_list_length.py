"""Tests that preference lists are resized to the largest n, and existing replicas keep their
place.
"""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.ring.changes import AddNode, changed
from kvnode.core.ring.keyspaces.list_length import with_keyspaces, with_vacancies_last
from kvnode.core.ring.topology import Keyspace, Topology
from tests.support.core.topologies import born

DEFAULT = Keyspace(name="default")


def fitted(topology: Topology, n: int) -> Topology:
    return with_keyspaces(topology, [replace(DEFAULT, n=n)])


def test_preference_lists_grow_and_shrink_without_moving_replicas() -> None:
    before = born()
    longer = fitted(before, 5)
    assert {len(row) for row in longer.owner_numbers} == {5}
    assert [row[:3] for row in longer.owner_numbers] == [*before.owner_numbers]
    assert fitted(longer, 3).owner_numbers == before.owner_numbers
    assert with_keyspaces(before, before.keyspaces) == before


def test_target_preference_lists_are_resized_too() -> None:
    moving = changed(born(), [AddNode("n6", "a:6")], b"")
    assert moving.goals
    longer = fitted(moving, 4)
    assert {len(goal.owners) for goal in longer.goals} == {4}
    assert {len({*goal.owners}) for goal in longer.goals} == {4}
    assert fitted(longer, 3).goals == moving.goals


def test_gaps_are_closed_only_if_no_node_gains_a_keyspace() -> None:
    two = born(5, DEFAULT, partitions=2)
    holes = replace(two, owner_numbers=((1, 0, 3), (4, 5, 0)))
    assert with_vacancies_last(holes).owner_numbers == ((1, 3, 0), (4, 5, 0))
    pair = replace(holes, keyspaces=(DEFAULT, Keyspace(name="two", n=2)))
    assert with_vacancies_last(pair) == pair, "the third would be an owner of the pair"
