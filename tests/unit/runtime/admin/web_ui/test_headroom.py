"""Headroom: who takes over what, and whether they can."""

from __future__ import annotations

import pytest

from kvnode.core.ring.topology import Keyspace, Member, NodeId, Topology
from kvnode.runtime.admin.web_ui.headroom import ReplicaOverlap


def cluster(count: int, *, racks: int = 1, n: int = 3, r: int = 2) -> Topology:
    members = [
        Member(
            id=NodeId(f"n{number}"),
            number=number,
            address=f"127.0.0.1:{7000 + number}",
            rack=f"r{number % racks}",
        )
        for number in range(1, count + 1)
    ]
    keyspace = Keyspace(name="default", n=n, r=r, w=n + 1 - r)
    return Topology.at_birth(
        cluster_id=b"c" * 16, name="c", partitions=64, members=members, keyspaces=[keyspace]
    )


def test_the_others_take_the_work_of_the_busiest_node():
    (fall,) = ReplicaOverlap.of(cluster(3)).falls({1: 0.2, 2: 0.6, 3: 0.3})
    assert fall.nodes == (2,)
    assert (fall.load, fall.busiest) == (pytest.approx(0.6), 3)
    assert fall.unread == 0


def test_no_work_is_lost_on_the_way():
    loads = {number: number / 20 for number in range(1, 8)}
    sharing = ReplicaOverlap.of(cluster(7))
    held = len(sharing.topology.partitions_of(7))
    assert sum(sharing._shares(7, set(loads) - {7}).values()) == 2 * held
    (fall,) = sharing.falls(dict.fromkeys(loads, 0.6))
    assert 0.7 <= fall.load < 0.8, "a sixth of 0.6 for each, more or less"


def test_each_rack_is_looked_at_where_there_are_several():
    node, *racks = ReplicaOverlap.of(cluster(6, racks=3)).falls(dict.fromkeys(range(1, 7), 0.5))
    assert node.rack == ""
    assert [fall.rack for fall in racks] == ["r1", "r2", "r0"]
    assert all(fall.load == pytest.approx(0.75, abs=0.05) for fall in racks)
    assert all(fall.unread == 0 for fall in racks), "copies lie in different racks"


def test_who_is_away_already_takes_nothing_and_makes_the_next_failure_worse():
    sharing = ReplicaOverlap.of(cluster(3))
    (fall,) = sharing.falls({1: 0.4, 2: 0.5})
    assert (fall.load, fall.busiest) == (pytest.approx(0.9), 1)
    assert fall.unread == 64
    assert sharing.unread({1, 2}) == 0


def test_a_node_alone_has_nobody():
    (fall,) = ReplicaOverlap.of(cluster(1, n=1, r=1)).falls({1: 0.1})
    assert (fall.load, fall.busiest, fall.unread) == (0.0, 0, 64)
    assert ReplicaOverlap.of(cluster(3)).falls({}) == []
