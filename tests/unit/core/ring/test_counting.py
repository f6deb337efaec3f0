"""Tests that the rules that count replicas also protect the quorums of single regions."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.keys import Partition
from kvnode.core.ring.changes import AlterKeyspace, RemoveRegion, changed
from kvnode.core.ring.counting import holders_before_drop
from kvnode.core.ring.keyspaces.comparisons import has_compared_enough
from kvnode.core.ring.quorums import are_met
from kvnode.core.ring.topology import Consistency, Topology, Transfer, TransferStage
from tests.support.core.topologies import born_in_regions, seen

THREE = born_in_regions(eu=3, us=3, ap=1)


def has_caught_up(topology: Topology, node: int, *peers: int) -> bool:
    compared = dict.fromkeys(peers, True)
    return has_compared_enough(topology, node, Partition(0), topology.keyspaces[0], compared)


def test_a_wiped_node_needs_the_global_quorum_and_that_of_its_own_region():
    assert has_caught_up(THREE, 1, 2, 3, 4, 5)
    assert not has_caught_up(THREE, 1, 2, 3, 4)
    assert not has_caught_up(THREE, 1, 3, 4, 5, 6, 7)


def test_the_only_replica_of_a_region_catches_up_with_all_others():
    assert not has_caught_up(THREE, 7, 1, 2, 3, 4, 5)
    assert has_caught_up(THREE, 7, 1, 2, 3, 4, 5, 6)


def test_a_change_of_the_level_needs_the_writes_of_every_region():
    filling = changed(THREE, [AlterKeyspace("default", {"consistency": Consistency.EACH})], b"")
    assert not has_caught_up(filling, 1, 2, 3, 4, 5, 6)
    assert not has_caught_up(filling, 1, 2, 3, 4, 7)
    assert has_caught_up(filling, 1, 2, 3, 4, 5, 7)


def test_after_the_loss_of_a_region_a_wiped_node_needs_all_others():
    left = changed(THREE, [RemoveRegion("ap", lost=True, accepts_loss=True)], b"")
    assert not has_caught_up(left, 1, 2, 3, 4)
    assert has_caught_up(left, 1, 2, 3, 4, 5, 6)


def test_a_copy_is_dropped_only_if_a_majority_of_its_region_has_the_record():
    holders = holders_before_drop(THREE, THREE.owner_numbers[0], 1)
    assert not are_met(holders, [3, 4, 5, 6, 7])
    assert are_met(holders, [2, 3])


@pytest.mark.parametrize(("away", "late"), [((1,), ()), ((1, 2), (1, 2)), ((5, 6, 7), ())])
def test_handing_over_waits_for_the_region_whose_replicas_change(away, late):
    moving = replace(
        born_in_regions(eu=3, us=3, spare=1),
        owner_numbers=((4, 2, 3, 5, 6, 7),) * 16,
        transfers=(Transfer(0, (1, 2, 3, 5, 6, 7), TransferStage.HANDING_OVER, 1),),
    )
    assert seen(moving, away=away).late(moving, 0) == late
