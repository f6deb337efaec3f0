"""Tests for the exchanges that a node must complete before a keyspace's n, r or w changes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.keys import Partition
from kvnode.core.ring.keyspaces.comparisons import Comparisons
from kvnode.core.ring.topology import Keyspace, ReplicationSettings, Topology, TransferStage
from tests.support.core.exchanges import three_owners

P = Partition(0)
DEFAULT = Keyspace(name="default")
ONE = Keyspace(name="one", n=1, r=1, w=1)


def filling(now: ReplicationSettings, *, since: int = 5, one: Keyspace = DEFAULT) -> Topology:
    """Return a topology with three replicas per partition, in which `one` is changing to `now`."""
    before = three_owners(*dict.fromkeys((DEFAULT, one)))
    changing = replace(one, other=now, stage=TransferStage.FILLING, since=since)
    keyspaces = tuple(changing if each == one else each for each in before.keyspaces)
    return replace(before, keyspaces=keyspaces, epoch=since)


def place(topology: Topology, at: int) -> int:
    return topology.owner_numbers[P][at]


def compared_with(
    each: Comparisons, *peers: int, since: int = 5, is_peer_proven: bool = True
) -> bool:
    for peer in peers:
        each.on_complete(P, peer, since=since, is_peer_proven=is_peer_proven)
    return each.is_done(P)


def test_no_exchange_is_required_without_a_replication_change() -> None:
    each = Comparisons(1, three_owners())
    assert (each.left, each.since(P), each.is_done(P)) == ((), 0, True)


@pytest.mark.parametrize("at", [0, 1, 2])
def test_each_replica_must_compare_with_enough_peers_to_cover_every_write(at: int) -> None:
    topology = filling(ReplicationSettings(3, 1, 3))
    me, *others = (place(topology, (at + step) % 3) for step in range(3))
    each = Comparisons(me, topology)
    assert not compared_with(each, others[0])
    assert compared_with(each, others[1])


def test_new_replica_of_a_keyspace_must_compare_with_its_existing_replicas() -> None:
    topology = filling(ReplicationSettings(2, 2, 2), one=ONE)
    first, second, third = topology.owner_numbers[P]
    each = Comparisons(second, topology)
    assert each.is_pending_replica(P)
    assert not compared_with(each, third)
    assert compared_with(each, first)
    assert not each.is_pending_replica(P)
    assert Comparisons(first, topology).is_done(P), "nobody has what it lacks"
    assert Comparisons(third, topology).is_done(P), "it gets nothing of it"


def test_exchange_started_before_the_change_does_not_count() -> None:
    topology = filling(ReplicationSettings(3, 1, 3))
    each = Comparisons(place(topology, 0), topology)
    assert not compared_with(each, place(topology, 1), place(topology, 2), since=0)
    assert compared_with(each, place(topology, 1), place(topology, 2))


def test_new_change_restarts_the_comparisons_and_a_finished_one_needs_none() -> None:
    topology = filling(ReplicationSettings(3, 1, 3))
    each = Comparisons(place(topology, 0), topology)
    assert compared_with(each, place(topology, 1), place(topology, 2))
    each.follow(replace(topology, epoch=6))
    assert each.is_done(P), "another epoch of the same stage"
    each.follow(filling(ReplicationSettings(3, 1, 3), since=9))
    assert (each.since(P), each.is_done(P)) == (9, False)
    each.follow(three_owners())
    assert each.left == ()
