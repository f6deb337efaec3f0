"""Tests for the groups of a topology, and for how changes split, merge and keep them."""

from __future__ import annotations

from collections import Counter

import pytest

from kvnode.core.jobs.rebalance.steps import due
from kvnode.core.ring.changes import (
    AddNode,
    AlterKeyspace,
    CreateKeyspace,
    DropKeyspace,
    Regroup,
    RemoveNode,
    ReplaceNode,
    SetNode,
    SteerTransfers,
    TransferAction,
    changed,
)
from kvnode.core.ring.topology import Keyspace
from tests.support.core.groups import groups, target_groups
from tests.support.core.topologies import (
    born,
    born_in_regions,
    copies,
    moved,
    seen,
    settled,
    ungrouped,
)

pytestmark = pytest.mark.slow

PAUSE, RESUME, CANCEL = (SteerTransfers(TransferAction[x]) for x in ("PAUSE", "RESUME", "CANCEL"))


def add(number, rack=""):
    return AddNode(f"n{number}", f"a:{number}", rack)


def sizes(topology, n=None, region="default"):
    return sorted(map(len, groups(topology, n)[region]))


@pytest.mark.parametrize(
    ("nodes", "n", "expected"),
    [
        (5, 2, [5]),
        (6, 2, [2, 2, 2]),
        (5, 3, [5]),
        (6, 3, [3, 3]),
        (14, 3, [3, 3, 3, 5]),
        (9, 5, [9]),
    ],
)
def test_new_cluster_has_groups_of_n_to_2n_minus_1_nodes(nodes, n, expected):
    topology = born(nodes, Keyspace(name="default", n=n))
    assert sizes(topology) == expected
    assert max(copies(topology)) - min(copies(topology)) <= 2


def test_fallback_nodes_are_in_other_groups():
    topology = born(14)
    group_of = {number: group for group in groups(topology)["default"] for number in group}
    lists = map(topology.preference, range(topology.partitions))
    inside = sum(nodes[3].number in group_of[nodes[0].number] for nodes in lists)
    assert inside <= topology.partitions // 20


def test_each_region_has_its_own_groups():
    topology = born_in_regions(eu=3, us=2, spare=4)
    assert (sizes(topology, region="eu"), sizes(topology, region="us")) == ([3, 4], [2, 2, 2])
    after = settled(topology, RemoveNode("n1"))
    assert sizes(after, region="eu") == [3, 3]
    assert [{*row[3:]} for row in after.owner_numbers] == [
        {*row[3:]} for row in topology.owner_numbers
    ]


def test_three_new_nodes_form_a_group_and_only_they_receive_data():
    before = born(9)
    after = settled(before, add(10), add(11), add(12))
    assert groups(after)["default"] == [*groups(before)["default"], (10, 11, 12)]
    assert moved(before, after) == 3 * 64


@pytest.mark.parametrize(
    "changes",
    [
        [ReplaceNode("n2", "n13", "a:13")],
        [ReplaceNode("n2", "n13", "a:13", lost=True)],
        [RemoveNode("n2"), add(13)],
        [RemoveNode("n2"), RemoveNode("n5"), RemoveNode("n8"), add(13), add(14), add(15)],
    ],
)
def test_new_node_that_takes_the_place_of_another_moves_only_that_nodes_data(changes):
    before = born(12)
    after = settled(before, *changes)
    assert moved(before, after) == 64 * (after.next_number - before.next_number)


def test_lost_nodes_replicas_are_restored_at_once_and_its_group_merges():
    before = born(12)
    after = changed(before, [RemoveNode("n1", lost=True)], b"")
    assert [each.partition for each in after.transfers] == [*before.partitions_of(1)]
    assert all(len(after.current_replicas(each, 3)) == 3 for each in range(256))
    assert sizes(settled(after)) == [3, 3, 5]


def test_heavy_node_gets_its_share_in_a_larger_group():
    heavy = settled(born(12), SetNode("n1", weight=2))
    assert copies(heavy)[0] == pytest.approx(2 * 768 / 13, abs=2)
    assert copies(settled(heavy, SetNode("n1", weight=1))) == pytest.approx([64] * 12, abs=1)


@pytest.mark.parametrize("racks", [1, 2, 3, 4])
def test_heavy_node_changes_at_most_three_groups(racks):
    before = born(24, racks=racks)
    after = settled(before, SetNode("n1", weight=2))
    assert len({*groups(before)["default"]} - {*groups(after)["default"]}) <= 3
    assert max(sizes(after)) <= 5
    assert copies(after)[0] == pytest.approx(2 * 768 / 25, rel=0.05)


def test_three_racks_keep_small_groups_while_they_grow_one_node_at_a_time():
    topology = born(12, racks=3)
    for number in range(13, 19):
        topology = settled(topology, add(number, f"r{number % 3}"))
        assert max(sizes(topology)) <= 5
        assert max(copies(topology)) <= 256 / (number // 3) + 1
    assert sizes(topology) == [3] * 6


def test_rack_with_more_nodes_than_others_is_uneven_but_no_busier_than_they_are():
    after = settled(born(9, racks=3), RemoveNode("n9"))
    assert sorted(copies(after)) == [64] * 4 + [128] * 4


# ---- keyspaces of different n --------------------------------------------------------------------


@pytest.mark.parametrize("racks", [1, 3, 6])
def test_larger_n_extends_the_lists_into_one_other_group(racks):
    before = born(12, racks=racks)
    created = settled(before, CreateKeyspace("wide", {"n": 5}))
    from_start = born(12, Keyspace(name="default"), Keyspace(name="wide", n=5), racks=racks)
    for topology in (created, from_start):
        assert (sizes(topology, 3), sizes(topology)) == ([3, 3, 3, 3], [6, 6])
        assert max(copies(topology)) - min(copies(topology)) <= 2
    assert settled(created, DropKeyspace("wide")).owner_numbers == before.owner_numbers


@pytest.mark.parametrize(("nodes", "racks"), [(6, 1), (6, 3), (9, 3), (12, 1), (13, 2)])
def test_regroup_moves_nothing_after_a_larger_n_has_joined_groups(nodes, racks):
    wide = settled(born(nodes, racks=racks), CreateKeyspace("wide", {"n": 5}))
    assert not changed(wide, [Regroup()], b"").goals


def test_raising_n_joins_pairs_of_groups():
    assert sizes(settled(born(12), AlterKeyspace("default", {"n": 4}))) == [6, 6]


def test_keyspace_created_during_a_split_extends_the_target_groups():
    splitting = changed(born(11), [add(12)], b"")
    assert sizes(settled(splitting, CreateKeyspace("wide", {"n": 4}))) == [6, 6]


def test_keyspace_with_a_smaller_n_stays_even_through_splits_and_merges():
    topology = born(9, Keyspace(name="default"), Keyspace(name="one", n=1, r=1, w=1))
    for change in (add(10), add(11), add(12), RemoveNode("n1"), RemoveNode("n5"), add(13)):
        topology = settled(topology, change)
        first = Counter(owners[0] for owners in topology.owner_numbers)
        assert max(first.values()) <= 1.3 * 256 / len(topology.members)


# ---- upgraded clusters ---------------------------------------------------------------------------


def test_upgraded_cluster_stays_one_group_and_moves_the_minimum():
    before = ungrouped(born(12))
    assert due(before, seen(before)) is None
    assert moved(before, settled(before, RESUME)) == 0
    for change, least in ((add(13), 59), (RemoveNode("n3"), 64)):
        after = settled(before, change)
        assert (moved(before, after), len(sizes(after))) == (least, 1)


@pytest.mark.parametrize("racks", [1, 3])
def test_regroup_splits_an_upgraded_cluster_once(racks):
    before = ungrouped(born(12, racks=racks))
    after = settled(before, Regroup())
    assert (sizes(after), copies(after)) == ([3, 3, 3, 3], [64] * 12)
    assert moved(before, after) <= 0.6 * 768
    assert moved(after, settled(after, Regroup())) == 0


def half_regrouped():
    """Return a cluster in which the first partitions of a regrouping have moved."""
    topology = changed(ungrouped(born(12)), [Regroup()], b"")
    for _ in range(3):
        topology = due(topology, seen(topology, copy_bytes=10**8))
    assert topology.goals
    return topology


def test_paused_regrouping_continues_when_it_is_resumed():
    paused = settled(half_regrouped(), PAUSE)
    assert sizes(paused) == [12]
    assert groups(settled(paused, RESUME)) == target_groups(half_regrouped())


def test_change_during_a_regrouping_keeps_its_groups():
    assert sizes(settled(half_regrouped(), RemoveNode("n1", lost=True))) == [3, 3, 5]


def test_cancelled_regrouping_continues_only_when_it_is_requested_again():
    cancelled = settled(half_regrouped(), CANCEL)
    assert sizes(cancelled) == sizes(settled(cancelled, RESUME)) == [12]
    assert sizes(settled(cancelled, Regroup())) == [3, 3, 3, 3]


def test_node_without_partitions_is_in_no_group():
    topology = settled(born(7), SetNode("n7", weight=0))
    assert 7 not in {number for group in groups(topology)["default"] for number in group}
