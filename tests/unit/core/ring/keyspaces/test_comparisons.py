"""What a node compares before a keyspace has other numbers: with whom, and since when."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.keys import Partition
from kvnode.core.ring.keyspaces.comparisons import Comparisons
from kvnode.core.ring.topology import Keyspace, ReplicationSettings, Topology, TransferStage
from tests.support.sides import three_owners

P = Partition(0)
DEFAULT = Keyspace(name="default")
ONE = Keyspace(name="one", n=1, r=1, w=1)


def filling(now: ReplicationSettings, *, since: int = 5, one: Keyspace = DEFAULT) -> Topology:
    """Return three owners of each partition, one of whose keyspaces is to have these numbers."""
    before = three_owners(*dict.fromkeys((DEFAULT, one)))
    changing = replace(one, other=now, stage=TransferStage.FILLING, since=since)
    keyspaces = tuple(changing if each == one else each for each in before.keyspaces)
    return replace(before, keyspaces=keyspaces, epoch=since)


def place(topology: Topology, at: int) -> int:
    return topology.owner_numbers[P][at]


def heard(each: Comparisons, *peers: int, since: int = 5, is_peer_proven: bool = True) -> bool:
    for peer in peers:
        each.on_complete(P, peer, since=since, is_peer_proven=is_peer_proven)
    return each.is_done(P)


def test_there_is_nothing_to_compare_where_no_numbers_change() -> None:
    each = Comparisons(1, three_owners())
    assert (each.left, each.since, each.is_done(P)) == ((), 0, True)


@pytest.mark.parametrize("at", [0, 1, 2])
def test_each_owner_hears_as_many_as_hold_every_write(at: int) -> None:
    topology = filling(ReplicationSettings(3, 1, 3))
    me, *others = (place(topology, (at + step) % 3) for step in range(3))
    each = Comparisons(me, topology)
    assert not heard(each, others[0])
    assert heard(each, others[1])


def test_who_is_new_to_a_keyspace_hears_those_who_have_it() -> None:
    topology = filling(ReplicationSettings(2, 2, 2), one=ONE)
    first, second, third = topology.owner_numbers[P]
    each = Comparisons(second, topology)
    assert each.is_new_to(P)
    assert not heard(each, third)
    assert heard(each, first)
    assert not each.is_new_to(P)
    assert Comparisons(first, topology).is_done(P), "nobody has what it lacks"
    assert Comparisons(third, topology).is_done(P), "it gets nothing of it"


def test_what_began_before_the_stage_does_not_count() -> None:
    topology = filling(ReplicationSettings(3, 1, 3))
    each = Comparisons(place(topology, 0), topology)
    assert not heard(each, place(topology, 1), place(topology, 2), since=0)
    assert heard(each, place(topology, 1), place(topology, 2))


def test_another_change_has_all_compared_anew_and_a_settled_one_nothing() -> None:
    topology = filling(ReplicationSettings(3, 1, 3))
    each = Comparisons(place(topology, 0), topology)
    assert heard(each, place(topology, 1), place(topology, 2))
    each.follow(replace(topology, epoch=6))
    assert each.is_done(P), "another epoch of the same stage"
    each.follow(filling(ReplicationSettings(3, 1, 3), since=9))
    assert (each.since, each.is_done(P)) == (9, False)
    each.follow(three_owners())
    assert each.left == ()
