"""The background components, driven through their supervisor."""

from __future__ import annotations

from kvnode.core.background_messages import (
    BackgroundRequests,
    KeysRequest,
    KeysResponse,
    PartitionRoot,
    RootsRequest,
    TakeOver,
)
from kvnode.core.batch import Family
from kvnode.core.keys import Partition
from kvnode.core.messages import Instant, Outbox, Scan, Scanned
from kvnode.core.node import Turn
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.versions.record import encode
from tests.support.core.services import tick
from tests.support.core.single_node import single_node
from tests.support.fakes.spaces import answer_scan
from tests.unit.core.builders import (
    KEY,
    NOW,
    WALL_MS,
    at,
    dot,
    record,
    tombstone,
    topology,
    version,
)

TOPOLOGY = topology()
PEER = 2


class Jobs:
    """The background services of a node that has no store."""

    def __init__(self) -> None:
        self.host = single_node(actor=9)
        node = self.host.node
        self.replica, self.background, self.trees = (
            node.replica,
            node.background,
            node.replica.trees,
        )

    def requested(self, *requests) -> Turn:
        return self.host.turn(BackgroundRequests(PEER, requests))

    def rebuild_scans(self, out: Outbox) -> list[Scan]:
        owner_of = self.background.registry.owner_of
        return [scan for scan in out.scans if owner_of(scan.id) is self.background.rebuilder]


def due(each: Jobs, now: Instant = NOW) -> Outbox:
    """Run all services, as if other nodes had confirmed the clock."""
    out = Outbox()
    each.replica.begin({}, frozenset(), WALL_MS)
    each.background.supervisor.on_time(tick(now, out))
    each.replica.end()
    return out


def roots_requests(out: Outbox) -> list[RootsRequest]:
    return [each for each in out.held_peers.get(PEER, ()) if isinstance(each, RootsRequest)]


def test_node_without_peers_scans_only_conflicts_and_tombstones() -> None:
    each = Jobs()
    out = due(each)
    assert {scan.family for scan in out.scans} == {Family.CONFLICTS}
    requested = [message for sent in out.peers.values() for message in sent]
    assert {type(message) for message in requested} == {RootsRequest}
    assert out.held_peers == {}
    assert {scan.family for scan in due(each, at(1_000_000)).scans} == {Family.TOMBSTONES}
    assert due(each).scans == []


def test_exchange_starts_shortly_after_a_peer_connects_and_stops_when_it_is_down() -> None:
    each = Jobs()
    each.background.supervisor.on_up(PEER, tick(NOW))
    assert roots_requests(due(each)) == []
    later = at(2_000_000)
    assert len(roots_requests(due(each, later))) == 1
    each.background.supervisor.on_down(PEER, tick(later))
    assert roots_requests(due(each, at(60_000_000))) == []


def test_scan_result_is_routed_to_the_responder_that_requested_it() -> None:
    each = Jobs()
    partition = each.trees.partition_of(KEY)
    out = each.requested(KeysRequest(5, partition, b"", b"", 8)).out
    (scan,) = [scan for scan in out.scans if scan.family is Family.RECORDS]
    data = encode(KEY, record(version("a1")))
    out = each.host.turn(Scanned(scan.id, [(KEY, data)])).out
    (reported,) = out.peers[PEER]
    assert isinstance(reported, KeysResponse)
    assert reported.keys == (KEY,)


def test_peer_node_clock_is_merged_only_if_there_is_disk_space() -> None:
    each = Jobs()
    partition = each.trees.partition_of(KEY)
    theirs = NodeClock()
    theirs.add(partition, dot("b1"))
    over = TakeOver(5, partition, theirs.report(partition), is_proven=True)
    line = PartitionRoot(partition, 0, 1, is_proven=True)
    stored = []
    for each.replica.has_reserve in (False, True):
        turn = each.requested(RootsRequest(5, (line,)), over)
        stored.append([family for family, _, _ in turn.batch.changes])
    assert Family.FLOORS not in stored[0]
    assert Family.FLOORS in stored[1]


def test_unknown_trees_are_rebuilt_one_at_a_time_and_tombstones_are_indexed() -> None:
    each = Jobs()
    trees, place = each.trees, each.trees.partition_of(KEY)
    other = Partition((place + 1) % TOPOLOGY.partitions)
    trees.mark_unknown(place)
    trees.mark_unknown(other)
    dead = encode(KEY, record(tombstone("a1")))
    put = []
    for number in range(2):
        (scan,) = each.rebuild_scans(due(each, at(number * 10_000)))
        # The previous scan is still in flight.
        assert each.rebuild_scans(due(each, at(number * 10_000 + 9_000))) == []
        turn = each.host.turn(Scanned(scan.id, answer_scan(scan, {KEY: dead})))
        put += [family for family, _, _ in turn.batch.changes]
    assert trees.unknown == ()
    assert trees.root(place, 1) != 0
    assert trees.root(other, 1) == 0
    assert Family.TOMBSTONES in put


def test_rebuild_of_an_unreadable_range_is_retried_after_a_minute() -> None:
    each = Jobs()
    place = each.trees.partition_of(KEY)
    each.trees.mark_unknown(place)
    (scan,) = each.rebuild_scans(due(each))
    each.host.turn(Scanned(scan.id, None))
    assert not each.trees.is_known(place)
    assert each.rebuild_scans(due(each, at(30_000_000))) == []
    assert len(each.rebuild_scans(due(each, at(60_000_000)))) == 1


def test_background_status_reports_roots_and_unproven_partitions() -> None:
    each = Jobs()
    place = each.trees.partition_of(KEY)
    each.trees.note(KEY, None, encode(KEY, record(version("a1"))))
    standing = each.background.convergence()
    assert standing.unproven == standing.unknown == ()
    assert standing.in_flight == 0
    assert standing.roots[2, place] == standing.roots[3, place] != 0
    each.replica.mark_unproven([place])
    assert each.background.convergence().unproven == (place,)
