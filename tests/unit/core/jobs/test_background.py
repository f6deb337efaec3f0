"""The background services of one node, as they are connected to each other."""

from __future__ import annotations

from kvnode.core.base.batch import Family
from kvnode.core.keys import Partition
from kvnode.core.messages.background import (
    BackgroundRequests,
    KeysRequest,
    KeysResponse,
    PartitionRoot,
    RootsRequest,
    TakeOver,
)
from kvnode.core.messages.events import PeerDown, PeerUp
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.versions.record import encode
from tests.support.core.single_node import single_node
from tests.unit.core.builders import (
    KEY,
    at,
    dot,
    record,
    tombstone,
    topology,
    version,
)

TOPOLOGY = topology()
PEER = 2


def roots_requests(turns):
    sent = [each for turn in turns for each in turn.out.held_peers.get(PEER, ())]
    return [each for each in sent if isinstance(each, RootsRequest)]


def test_exchange_starts_shortly_after_a_peer_connects_and_stops_when_it_is_down() -> None:
    host = single_node(actor=9)
    assert roots_requests(host.run() + host.run(PeerUp(PEER))) == []
    later = at(2_000_000)
    assert len(roots_requests(host.run(now=later))) == 1
    host.run(PeerDown(PEER), now=later)
    assert roots_requests(host.run(now=at(60_000_000))) == []


def test_a_request_for_keys_is_served_from_the_store() -> None:
    host = single_node()
    host.stored()[KEY] = encode(KEY, record(version("a1")))
    request = KeysRequest(5, host.replica.trees.partition_of(KEY), b"", b"", 8)
    turns = host.run(BackgroundRequests(PEER, [request]))
    sent = [each for turn in turns for each in turn.out.peers.get(PEER, ())]
    assert [each.keys for each in sent if isinstance(each, KeysResponse)] == [(KEY,)]


def test_peer_node_clock_is_merged_only_if_there_is_disk_space() -> None:
    host = single_node()
    partition = host.replica.trees.partition_of(KEY)
    theirs = NodeClock()
    theirs.add(partition, dot("b1"))
    over = TakeOver(5, partition, theirs.report(partition), is_proven=True)
    line = PartitionRoot(partition, 0, 1, is_proven=True)
    stored = []
    for host.replica.has_reserve in (False, True):
        turn = host.turn(BackgroundRequests(PEER, [RootsRequest(5, (line,)), over]))
        stored.append([family for family, _, _ in turn.batch.changes])
    assert Family.FLOORS not in stored[0]
    assert Family.FLOORS in stored[1]


def test_unknown_trees_are_rebuilt_and_their_tombstones_are_indexed() -> None:
    host = single_node()
    trees, place = host.replica.trees, host.replica.trees.partition_of(KEY)
    other = Partition((place + 1) % TOPOLOGY.partitions)
    host.stored()[KEY] = encode(KEY, record(tombstone("a1")))
    trees.mark_unknown(place)
    trees.mark_unknown(other)
    for number in range(3):
        host.run(now=at(number * 10_000))
    assert trees.unknown == ()
    assert trees.root(place, 1) != 0
    assert trees.root(other, 1) == 0
    assert host.stored(Family.TOMBSTONES)


def test_background_status_reports_roots_and_unproven_partitions() -> None:
    host = single_node()
    trees = host.replica.trees
    place = trees.partition_of(KEY)
    trees.note(KEY, None, encode(KEY, record(version("a1"))))
    standing = host.background.convergence()
    assert standing.unproven == standing.unknown == ()
    assert standing.in_flight == 0
    assert standing.roots[2, place] == standing.roots[3, place] != 0
    host.replica.mark_unproven([place])
    assert host.background.convergence().unproven == (place,)
