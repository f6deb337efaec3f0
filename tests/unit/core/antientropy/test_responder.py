"""Tests for how a node answers or refuses anti-entropy requests."""

from __future__ import annotations

import pytest

from kvnode.core.antientropy.responder import PeerClocks
from kvnode.core.background_messages import (
    ExchangeRequest,
    ExchangeResponse,
    HashesRequest,
    HashesResponse,
    KeysRequest,
    KeysResponse,
    PartitionRoot,
    RootComparison,
    RootsRequest,
    RootsResponse,
    TakeOver,
)
from kvnode.core.batch import Family
from kvnode.core.keys import Partition
from kvnode.core.messages import Outbox, Scan, Scanned
from kvnode.core.replica.hash_trees import GROUP_LEAVES, GROUPS, LEAVES, fingerprint
from kvnode.core.ring.topology import Keyspace
from tests.support.core.services import TAG, tick
from tests.support.sides import Side, Sides, keys_of, three_owners
from tests.unit.core.builders import dot, record, version

P = Partition(0)
ASKER = 2


def one() -> Side:
    return Sides(three_owners(nodes=2))[1]


def asked(
    side: Side, request: ExchangeRequest, asker: int = ASKER
) -> tuple[list[ExchangeResponse], Outbox]:
    out = Outbox()
    side.answers.on_request(asker, request, tick(out=out))
    messages = [*out.peers.get(asker, ()), *out.held_peers.get(asker, ())]
    assert all(isinstance(each, RootsResponse | HashesResponse | KeysResponse) for each in messages)
    return messages, out


def line(side: Side, **changes: object) -> PartitionRoot:
    view = side.holdings.shared(ASKER, P)
    assert view is not None
    return side.holdings.line(view)._replace(**changes)  # type: ignore[arg-type]


def compared(side: Side, summary: PartitionRoot) -> tuple[RootComparison, bytes]:
    (reported,), _ = asked(side, RootsRequest(9, (summary,)))
    assert isinstance(reported, RootsResponse)
    assert reported.id == 9
    assert reported.answers[0].partition == summary.partition
    return reported.answers[0].verdict, reported.answers[0].report


def filled() -> Side:
    side = one()
    for at, key in enumerate(keys_of(0, 10)):
        side.hold(key, record(version(f"a{at + 1}", key=key)))
    return side


def test_equal_summaries_return_same_and_record_the_requesters_node_clock() -> None:
    side = filled()
    assert compared(side, line(side, is_proven=False)) == (RootComparison.SAME, b"")
    assert side.peer_clocks[ASKER, P] == PeerClocks(side.node_clock.report(P), False)


def test_differing_node_clocks_return_the_local_node_clock() -> None:
    side = filled()
    summary = line(side)
    side.node_clock.add(P, dot("b1"))
    assert compared(side, summary) == (RootComparison.FLOORS, side.node_clock.report(P))
    assert side.peer_clocks == {}


def test_differing_roots_return_the_local_node_clock() -> None:
    side = filled()
    assert compared(side, line(side, root=1)) == (RootComparison.DIFFER, side.node_clock.report(P))


def test_response_reports_whether_the_responder_is_proven() -> None:
    side = filled()
    for is_proven in (True, False):
        if not is_proven:
            side.proofs.mark_unproven([P])
        (reported,), _ = asked(side, RootsRequest(9, (line(side),)))
        assert isinstance(reported, RootsResponse)
        assert reported.answers[0].is_proven is is_proven


def test_node_clock_is_sent_only_once_it_is_durable() -> None:
    side = filled()
    _, out = asked(side, RootsRequest(9, (line(side),)))
    assert out.peers == {}
    assert len(out.held_peers[ASKER]) == 1


@pytest.mark.parametrize("partition", [-1, 2, 1 << 40])
def test_nonexistent_partition_is_not_compared(partition: int) -> None:
    side = filled()
    summary = PartitionRoot(Partition(partition), 0, 0, is_proven=True)
    assert compared(side, summary) == (RootComparison.NOT_NOW, b"")


def test_non_replica_can_compare_roots_but_exchanges_no_node_clocks() -> None:
    """The requester may still have data that this replica lacks."""
    side = filled()
    for root, verdict in ((line(side).root, RootComparison.SAME), (5, RootComparison.DIFFER)):
        (reported,), _ = asked(
            side, RootsRequest(9, (PartitionRoot(P, root, 0, is_proven=True),)), asker=7
        )
        assert isinstance(reported, RootsResponse)
        assert reported.answers[0][1:] == (verdict, True, b"", b"")
    before = side.node_clock.report(P)
    other = one()
    other.node_clock.add(P, dot("b1"))
    asked(side, TakeOver(9, P, other.node_clock.report(P), is_proven=True), asker=7)
    assert side.node_clock.report(P) == before
    assert side.peer_clocks == {}


def test_two_non_replicas_do_not_compare() -> None:
    sides = Sides(three_owners(Keyspace(name="default", n=1, r=1, w=1)))
    here, there = sorted({1, 2, 3} - {*sides.topology.owner_numbers[P]})
    (reported,), _ = asked(
        sides[here], RootsRequest(9, (PartitionRoot(P, 0, 0, is_proven=True),)), asker=there
    )
    assert isinstance(reported, RootsResponse)
    assert reported.answers[0].verdict is RootComparison.NOT_NOW


def test_unknown_trees_are_not_compared() -> None:
    side = filled()
    summary = line(side)
    side.trees.mark_unknown(P)
    assert compared(side, summary) == (RootComparison.NOT_NOW, b"")


def test_group_and_leaf_hashes_are_returned_in_request_order() -> None:
    side = filled()
    (reported,), _ = asked(side, HashesRequest(9, P, ()))
    assert reported == HashesResponse(9, is_known=True, hashes=tuple(side.trees.groups(P, 2)))
    (reported,), _ = asked(side, HashesRequest(9, P, (3, 1)))
    leaves = side.trees.leaves(P, 2, 0, LEAVES)
    expected = [
        *leaves[3 * GROUP_LEAVES : 4 * GROUP_LEAVES],
        *leaves[GROUP_LEAVES : 2 * GROUP_LEAVES],
    ]
    assert reported == HashesResponse(9, is_known=True, hashes=tuple(expected))


@pytest.mark.parametrize("groups", [(0,) * (GROUPS + 1), (GROUPS,)])
def test_request_for_invalid_groups_is_refused(groups: tuple[int, ...]) -> None:
    (reported,), _ = asked(filled(), HashesRequest(9, P, groups))
    assert reported == HashesResponse(9, is_known=False, hashes=())


def listed(side: Side, request: KeysRequest) -> tuple[Scan, KeysResponse]:
    _, out = asked(side, request)
    (scan,) = out.scans
    assert side.registry.owner_of(scan.id) is side.answers
    assert scan.family is Family.RECORDS
    out = Outbox()
    side.answers.on_scanned(Scanned(scan.id, side.scan(scan)), tick(out=out))
    (reported,) = out.peers[ASKER]
    assert isinstance(reported, KeysResponse)
    return scan, reported


def test_key_listing_returns_keys_and_fingerprints_page_by_page() -> None:
    side = filled()
    keys = sorted(side.records)
    _, reported = listed(side, KeysRequest(9, P, b"", b"", 4))
    assert (reported.keys, reported.is_last, reported.covered) == (tuple(keys[:4]), False, keys[3])
    assert reported.hashes == tuple(fingerprint(key, side.records[key]) for key in keys[:4])
    _, reported = listed(side, KeysRequest(9, P, keys[3] + b"\x00", b"", 400))
    assert (reported.keys, reported.is_last) == (tuple(keys[4:]), True)
    assert side.answers.in_flight == 0


def test_streamed_records_are_sent_as_stored_and_only_once_durable() -> None:
    side = filled()
    keys = sorted(side.records)
    _, out = asked(side, KeysRequest(9, P, b"", b"", 4, wants_records=True))
    later = Outbox()
    side.answers.on_scanned(Scanned(out.scans[0].id, side.scan(out.scans[0])), tick(out=later))
    (reported,) = later.held_peers[ASKER]
    records = tuple(side.records[key] for key in keys[:4])
    assert reported == KeysResponse(9, True, tuple(keys[:4]), (), False, keys[3], records)


def test_key_listing_stays_within_the_partition() -> None:
    side = filled()
    first, end = side.trees.leaf_bounds(P, 0, LEAVES - 1)
    scan, _ = listed(side, KeysRequest(9, P, b"", b"\xff" * 9, 4))
    assert (scan.start, scan.end) == (first, end)


@pytest.mark.parametrize("limit", [0, -5, 1 << 30])
def test_page_size_is_bounded_for_any_requested_limit(limit: int) -> None:
    scan, _ = listed(filled(), KeysRequest(9, P, b"", b"", limit))
    assert 1 <= scan.limit <= 512


def test_unreadable_range_is_reported_as_unknown() -> None:
    side = filled()
    _, out = asked(side, KeysRequest(9, P, b"", b"", 4))
    later = Outbox()
    side.answers.on_scanned(Scanned(out.scans[0].id, None), tick(out=later))
    (reported,) = later.peers[ASKER]
    assert isinstance(reported, KeysResponse)
    assert not reported.is_known


def test_concurrent_scans_for_peers_are_bounded() -> None:
    side = filled()
    scans = 0
    for number in range(100):
        responses, out = asked(side, KeysRequest(number, P, b"", b"", 4))
        scans += len(out.scans)
        assert len(responses) + len(out.scans) == 1
    assert scans == side.answers.in_flight == 64


def test_node_clock_is_merged_after_a_complete_exchange() -> None:
    side, other = filled(), filled()
    other.node_clock.add(P, dot("b1"))
    compared(side, line(other))
    asked(side, TakeOver(9, P, other.node_clock.report(P), is_proven=True))
    assert side.node_clock.floor(P, 2) == 1
    assert side.peer_clocks[ASKER, P] == PeerClocks(other.node_clock.report(P), True)


def test_node_clock_is_not_merged_if_an_earlier_incarnation_did_the_comparison() -> None:
    before, other, wiped = filled(), filled(), one()
    other.node_clock.add(P, dot("b1"))
    compared(before, line(other))
    over = TakeOver(9, P, other.node_clock.report(P), is_proven=True)
    asked(wiped, over)
    assert wiped.node_clock.report(P) == b""
    assert wiped.peer_clocks == {}
    (reported,), _ = asked(wiped, RootsRequest(10, (line(other),)))
    asked(wiped, over)  # The node has answered a different request since.
    assert isinstance(reported, RootsResponse)
    assert wiped.node_clock.report(P) == b""


def test_node_clock_is_not_merged_if_records_were_lost_after_the_comparison() -> None:
    side, other = filled(), filled()
    other.node_clock.add(P, dot("b1"))
    compared(side, line(other))
    side.lose(P)
    asked(side, TakeOver(9, P, other.node_clock.report(P), is_proven=True))
    assert side.node_clock.report(P) == b""


def test_malformed_node_clock_raises_an_alarm_and_changes_nothing() -> None:
    side = filled()
    before = side.node_clock.report(P)
    compared(side, line(side, digest=1))
    asked(side, TakeOver(9, P, b"nonsense", is_proven=True))
    assert side.node_clock.report(P) == before
    assert len(side.answers.alarms) == 1
    assert side.peer_clocks == {}


def test_key_listing_omits_keys_that_the_requester_does_not_replicate() -> None:
    topology = three_owners(Keyspace(name="default"), Keyspace(name="two", n=2))
    sides = Sides(topology)
    first, _, third = topology.owner_numbers[P]
    side = sides[first]
    for key in (keys_of(0, 1)[0], keys_of(0, 1, "two")[0]):
        side.hold(key, record(version("a1", key=key)))
    _, out = asked(side, KeysRequest(9, P, b"", b"", 10), asker=third)
    side.on_scanned(out.scans[0], sides.now, out)
    (reported,) = out.peers[third]
    assert isinstance(reported, KeysResponse)
    assert reported.keys == (keys_of(0, 1)[0],)


def test_unrequested_scan_result_is_ignored() -> None:
    side, out = filled(), Outbox()
    side.answers.on_scanned(Scanned(TAG | 99, []), tick(out=out))
    assert out.peers == {}


def test_node_clock_of_a_non_replica_is_not_merged() -> None:
    side, other = filled(), filled()
    other.node_clock.add(P, dot("b1"))
    asked(side, TakeOver(9, P, other.node_clock.report(P), is_proven=True), asker=7)
    assert side.node_clock.floor(P, 2) == 0
    assert side.peer_clocks == {}
