"""Tests for how a node answers or refuses anti-entropy requests."""

from __future__ import annotations

import pytest

from kvnode.core.jobs.antientropy.responder import PeerClocks
from kvnode.core.keys import Partition
from kvnode.core.messages.background import (
    BackgroundRequests,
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
from kvnode.core.messages.events import Outbox
from kvnode.core.replica.hash_trees import GROUP_LEAVES, GROUPS, LEAVES, fingerprint
from kvnode.core.ring.topology import Keyspace
from tests.support.core.exchanges import (
    answer_requests,
    fill,
    keys_of,
    lose,
    peer_clocks,
    plant,
    three_owners,
    unlinked,
)
from tests.support.core.host import Host
from tests.unit.core.builders import dot, record, version

P = Partition(0)
ASKER = 2


def one() -> Host:
    return Host(1, three_owners(nodes=2))


def asked(
    host: Host, request: ExchangeRequest, asker: int = ASKER
) -> tuple[list[ExchangeResponse], Outbox]:
    out = answer_requests(host, asker, request)
    messages = [*out.peers.get(asker, ()), *out.held_peers.get(asker, ())]
    assert all(isinstance(each, RootsResponse | HashesResponse | KeysResponse) for each in messages)
    return messages, out


def line(host: Host, **changes: object) -> PartitionRoot:
    view = host.background.holdings.shared(ASKER, P)
    assert view is not None
    return host.background.holdings.line(view)._replace(**changes)  # type: ignore[arg-type]


def compared(host: Host, summary: PartitionRoot) -> tuple[RootComparison, bytes]:
    (reported,), _ = asked(host, RootsRequest(9, (summary,)))
    assert isinstance(reported, RootsResponse)
    assert reported.id == 9
    assert reported.answers[0].partition == summary.partition
    return reported.answers[0].verdict, reported.answers[0].report


def filled() -> Host:
    host = one()
    for at, key in enumerate(keys_of(0, 10)):
        plant(host, key, record(version(f"a{at + 1}", key=key)))
    return host


def test_equal_summaries_return_same_and_record_the_requesters_node_clock() -> None:
    host = filled()
    assert compared(host, line(host, is_proven=False)) == (RootComparison.SAME, b"")
    assert peer_clocks(host)[ASKER, P] == PeerClocks(host.replica.node_clock.report(P), False)


def test_differing_node_clocks_return_the_local_node_clock() -> None:
    host = filled()
    summary = line(host)
    host.replica.node_clock.add(P, dot("b1"))
    assert compared(host, summary) == (RootComparison.FLOORS, host.replica.node_clock.report(P))
    assert peer_clocks(host) == {}


def test_differing_roots_return_the_local_node_clock() -> None:
    host = filled()
    assert compared(host, line(host, root=1)) == (
        RootComparison.DIFFER,
        host.replica.node_clock.report(P),
    )


def test_response_reports_whether_the_responder_is_proven() -> None:
    host = filled()
    for is_proven in (True, False):
        if not is_proven:
            host.replica.proofs.mark_unproven([P])
        (reported,), _ = asked(host, RootsRequest(9, (line(host),)))
        assert isinstance(reported, RootsResponse)
        assert reported.answers[0].is_proven is is_proven


def test_node_clock_is_sent_only_once_it_is_durable() -> None:
    host = filled()
    _, out = asked(host, RootsRequest(9, (line(host),)))
    assert out.peers == {}
    assert len(out.held_peers[ASKER]) == 1


@pytest.mark.parametrize("partition", [-1, 2, 1 << 40])
def test_nonexistent_partition_is_not_compared(partition: int) -> None:
    host = filled()
    summary = PartitionRoot(Partition(partition), 0, 0, is_proven=True)
    assert compared(host, summary) == (RootComparison.NOT_NOW, b"")


def test_non_replica_can_compare_roots_but_exchanges_no_node_clocks() -> None:
    """The requester may still have data that this replica lacks."""
    host = filled()
    for root, verdict in ((line(host).root, RootComparison.SAME), (5, RootComparison.DIFFER)):
        (reported,), _ = asked(
            host, RootsRequest(9, (PartitionRoot(P, root, 0, is_proven=True),)), asker=7
        )
        assert isinstance(reported, RootsResponse)
        assert reported.answers[0][1:] == (verdict, True, b"", b"", False, b"")
    before = host.replica.node_clock.report(P)
    other = one()
    other.replica.node_clock.add(P, dot("b1"))
    asked(host, TakeOver(9, P, other.replica.node_clock.report(P), is_proven=True), asker=7)
    assert host.replica.node_clock.report(P) == before
    assert peer_clocks(host) == {}


def test_two_non_replicas_do_not_compare() -> None:
    cluster = unlinked(three_owners(Keyspace(name="default", n=1, r=1, w=1)))
    here, there = sorted({1, 2, 3} - {*cluster.topology.owner_numbers[P]})
    (reported,), _ = asked(
        cluster[here], RootsRequest(9, (PartitionRoot(P, 0, 0, is_proven=True),)), asker=there
    )
    assert isinstance(reported, RootsResponse)
    assert reported.answers[0].verdict is RootComparison.NOT_NOW


def test_unknown_trees_are_not_compared() -> None:
    host = filled()
    summary = line(host)
    host.replica.trees.mark_unknown(P)
    assert compared(host, summary) == (RootComparison.NOT_NOW, b"")


def test_group_and_leaf_hashes_are_returned_in_request_order() -> None:
    host = filled()
    (reported,), _ = asked(host, HashesRequest(9, P, ()))
    assert reported == HashesResponse(
        9, is_known=True, hashes=tuple(host.replica.trees.groups(P, 2))
    )
    (reported,), _ = asked(host, HashesRequest(9, P, (3, 1)))
    leaves = host.replica.trees.leaves(P, 2, 0, LEAVES)
    expected = [
        *leaves[3 * GROUP_LEAVES : 4 * GROUP_LEAVES],
        *leaves[GROUP_LEAVES : 2 * GROUP_LEAVES],
    ]
    assert reported == HashesResponse(9, is_known=True, hashes=tuple(expected))


@pytest.mark.parametrize("groups", [(0,) * (GROUPS + 1), (GROUPS,)])
def test_request_for_invalid_groups_is_refused(groups: tuple[int, ...]) -> None:
    (reported,), _ = asked(filled(), HashesRequest(9, P, groups))
    assert reported == HashesResponse(9, is_known=False, hashes=())


def listed(host: Host, request: KeysRequest, asker: int = ASKER) -> KeysResponse:
    (reported,) = answer_requests(host, asker, request).peers[asker]
    assert isinstance(reported, KeysResponse)
    return reported


def test_key_listing_returns_keys_and_fingerprints_page_by_page() -> None:
    host = filled()
    keys = sorted(host.stored())
    reported = listed(host, KeysRequest(9, P, b"", b"", 4))
    assert (reported.keys, reported.is_last, reported.covered) == (tuple(keys[:4]), False, keys[3])
    assert reported.hashes == tuple(fingerprint(key, host.stored()[key]) for key in keys[:4])
    reported = listed(host, KeysRequest(9, P, keys[3] + b"\x00", b"", 400))
    assert (reported.keys, reported.is_last) == (tuple(keys[4:]), True)
    assert host.background.responder.in_flight == 0


def test_streamed_records_are_sent_as_stored_and_only_once_durable() -> None:
    host = filled()
    keys = sorted(host.stored())
    _, out = asked(host, KeysRequest(9, P, b"", b"", 4, wants_records=True))
    (reported,) = out.held_peers[ASKER]
    records = tuple(host.stored()[key] for key in keys[:4])
    assert reported == KeysResponse(9, True, tuple(keys[:4]), (), False, keys[3], records)


@pytest.mark.parametrize("partition", [0, 1])
def test_key_listing_stays_within_the_partition(partition: int) -> None:
    host = one()
    fill([*keys_of(0, 3), *keys_of(1, 3)], host)
    reported = listed(host, KeysRequest(9, Partition(partition), b"", b"\xff" * 9, 100))
    assert (reported.keys, reported.is_last) == (tuple(keys_of(partition, 3)), True)


@pytest.mark.parametrize(("limit", "size"), [(0, 1), (-5, 1), (1 << 30, 512)])
def test_page_size_is_bounded_for_any_requested_limit(limit: int, size: int) -> None:
    host = one()
    fill(keys_of(0, size + 1), host)
    reported = listed(host, KeysRequest(9, P, b"", b"", limit))
    assert (len(reported.keys), reported.is_last) == (size, False)


def test_concurrent_scans_for_peers_are_bounded() -> None:
    requests = [KeysRequest(number, P, b"", b"", 4) for number in range(100)]
    responses = answer_requests(filled(), ASKER, *requests).peers[ASKER]
    assert sorted(each.id for each in responses) == [*range(100)]
    assert [each.id for each in responses if each.is_known] == [*range(64)]


def test_listing_that_waits_for_a_turn_is_refused_if_the_trees_become_unknown() -> None:
    host = filled()
    requests = [KeysRequest(number, P, b"", b"", 10) for number in range(64)]
    out = host.turn(BackgroundRequests(ASKER, requests)).out
    waiting = host.background.responder.in_flight
    assert 0 < waiting == 64 - len(out.peers[ASKER])
    host.replica.trees.mark_unknown(P)
    later = host.turn(*out.resumes).out
    assert [each.is_known for each in later.peers[ASKER]] == [False] * waiting


def test_node_clock_is_merged_after_a_complete_exchange() -> None:
    host, other = filled(), filled()
    other.replica.node_clock.add(P, dot("b1"))
    compared(host, line(other))
    asked(host, TakeOver(9, P, other.replica.node_clock.report(P), is_proven=True))
    assert host.replica.node_clock.floor(P, 2) == 1
    assert peer_clocks(host)[ASKER, P] == PeerClocks(other.replica.node_clock.report(P), True)


def test_node_clock_is_not_merged_if_an_earlier_incarnation_did_the_comparison() -> None:
    before, other, wiped = filled(), filled(), one()
    other.replica.node_clock.add(P, dot("b1"))
    compared(before, line(other))
    over = TakeOver(9, P, other.replica.node_clock.report(P), is_proven=True)
    asked(wiped, over)
    assert wiped.replica.node_clock.report(P) == b""
    assert peer_clocks(wiped) == {}
    (reported,), _ = asked(wiped, RootsRequest(10, (line(other),)))
    asked(wiped, over)  # The node has answered a different request since.
    assert isinstance(reported, RootsResponse)
    assert wiped.replica.node_clock.report(P) == b""


def test_node_clock_is_not_merged_if_records_were_lost_after_the_comparison() -> None:
    host, other = filled(), filled()
    other.replica.node_clock.add(P, dot("b1"))
    compared(host, line(other))
    lose(host, P)
    own_writes = host.replica.node_clock.report(P)
    asked(host, TakeOver(9, P, other.replica.node_clock.report(P), is_proven=True))
    assert host.replica.node_clock.report(P) == own_writes
    assert not host.replica.node_clock.has_seen(P, dot("b1"))


def test_malformed_node_clock_raises_an_alarm_and_changes_nothing() -> None:
    host = filled()
    before = host.replica.node_clock.report(P)
    compared(host, line(host, digest=1))
    asked(host, TakeOver(9, P, b"nonsense", is_proven=True))
    assert host.replica.node_clock.report(P) == before
    assert len(host.background.responder.alarms) == 1
    assert peer_clocks(host) == {}


def test_key_listing_omits_keys_that_the_requester_does_not_replicate() -> None:
    topology = three_owners(Keyspace(name="default"), Keyspace(name="two", n=2))
    cluster = unlinked(topology)
    first, _, third = topology.owner_numbers[P]
    host = cluster[first]
    for key in (keys_of(0, 1)[0], keys_of(0, 1, "two")[0]):
        plant(host, key, record(version("a1", key=key)))
    reported = listed(host, KeysRequest(9, P, b"", b"", 10), third)
    assert reported.keys == (keys_of(0, 1)[0],)


def test_node_clock_of_a_non_replica_is_not_merged() -> None:
    host, other = filled(), filled()
    other.replica.node_clock.add(P, dot("b1"))
    asked(host, TakeOver(9, P, other.replica.node_clock.report(P), is_proven=True), asker=7)
    assert host.replica.node_clock.floor(P, 2) == 0
    assert peer_clocks(host) == {}
