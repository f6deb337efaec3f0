"""Tests for replica positions and ownership terms while the next topology is built."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.ring.preference_lists import PreferenceLists, terms_after
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Topology, Transfer, TransferStage
from tests.support.core.topologies import born

TWO = (Keyspace(name="default"), Keyspace(name="one", n=1, r=1, w=1))


def rows(*keyspaces: Keyspace) -> PreferenceLists:
    return PreferenceLists(born(5, *keyspaces, partitions=4), 2)


def test_replicas_can_be_reordered_if_all_keyspaces_have_the_same_n() -> None:
    assert rows().ordered((5, 1, 2), (2, 1, 3)) == (5, 1, 2)
    assert rows().ordered((5, 1), (2, 1, 3)) == (5, 1, 0)


def test_with_different_n_new_replicas_take_the_positions_of_departing_ones() -> None:
    # The third replica has no data of the keyspace with n = 1, so it must not come first.
    assert rows(*TWO).ordered((3, 4, 2), (1, 2, 3)) == (4, 2, 3)
    assert rows(*TWO).is_same((1, 2, 3), (1, 3, 2))
    assert not rows(*TWO).is_same((1, 2, 3), (2, 1, 3))
    assert rows().is_same((1, 2, 3), (2, 1, 3))


def test_reads_switch_to_the_target_replicas_at_handover() -> None:
    some = rows()
    before = some.read[2]
    some.fill(2, (1, 2, 4))
    assert (some.end(2), some.read[2]) == ((1, 2, 4), before)
    some.hand_over(2)
    assert some.moving[2] == Transfer(2, before, TransferStage.HANDING_OVER, 2)
    assert (some.end(2), some.read[2]) == ((1, 2, 4), (1, 2, 4))


def of(topology: Topology, *rows: tuple[int, ...], epoch: int) -> tuple[OwnerTerm, ...]:
    return terms_after(topology, topology.terms, rows, {}, epoch)


def test_term_starts_when_a_node_becomes_a_replica_and_ends_when_it_stops() -> None:
    first = replace(born(5, partitions=2), owner_numbers=((1, 2, 3), (2, 3, 4)))
    second = replace(first, terms=of(first, (1, 2, 5), (4, 3, 2), epoch=7))
    assert second.terms == (OwnerTerm(0, 5, 7),)
    second = replace(second, owner_numbers=((1, 2, 5), (4, 3, 2)))
    assert of(second, (1, 2, 3), (4, 3, 2), epoch=9) == (OwnerTerm(0, 3, 9),)
