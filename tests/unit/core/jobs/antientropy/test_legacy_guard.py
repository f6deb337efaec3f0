"""An upgraded node refuses exactly the request after which a node of 0.2.0 would crash."""

from __future__ import annotations

from kvnode.core.jobs.antientropy.legacy_guard import LegacyGuard
from kvnode.core.keys import Partition, encode_key, partition_of_key
from kvnode.core.messages.background import KeysRequest, KeysResponse
from kvnode.core.ring.features import FeatureLevel, PeerLevels
from tests.support.core.exchanges import BITS, answer_requests, three_owners
from tests.support.core.host import Host

PARTITION = Partition(partition_of_key(encode_key("default", b"room"), BITS))
FIRST_PAGE = KeysRequest(1, PARTITION, bytes(8), b"", 128)


def listing(pages: int, collection: bytes = b"room") -> list[KeysRequest]:
    """Return an old node's requests for the first pages of a range that holds one collection."""
    starts = [encode_key("default", collection, b"%03d" % n) + b"\x00" for n in range(pages - 1)]
    return [FIRST_PAGE, *(FIRST_PAGE._replace(start=start) for start in starts)]


def guard_for(level: FeatureLevel) -> LegacyGuard:
    levels = PeerLevels(1)
    for peer in (2, 3):
        levels.record(peer, level)
    return LegacyGuard(levels)


def refused(requests: list[KeysRequest], level: FeatureLevel = FeatureLevel.V0_2) -> list[int]:
    """Return the positions of the refused requests, counted from 1."""
    guard = guard_for(level)
    return [number for number, request in enumerate(requests, 1) if guard.must_refuse(2, request)]


def test_the_sixteenth_page_of_a_collection_is_refused_in_every_exchange() -> None:
    assert refused(listing(16) + listing(16)) == [16, 32]


def test_smaller_collections_in_one_range_are_listed_in_full() -> None:
    assert refused(listing(15) + listing(15, b"hall")[1:] + listing(15)) == []


def test_recheck_between_two_pages_does_not_reset_the_page_count() -> None:
    requests = listing(16)
    requests.insert(8, FIRST_PAGE._replace(limit=512))
    assert refused(requests) == [17]


def test_upgraded_peers_and_streaming_requests_are_never_refused() -> None:
    assert refused(listing(20), FeatureLevel.V0_3) == []
    assert refused([request._replace(wants_records=True) for request in listing(20)]) == []


def test_pages_are_counted_separately_for_each_peer() -> None:
    guard = guard_for(FeatureLevel.V0_2)
    assert not any(guard.must_refuse(peer, request) for request in listing(15) for peer in (2, 3))


def test_the_responder_sends_the_refusal_and_raises_one_alarm_for_a_peer() -> None:
    host = Host(1, three_owners(nodes=2))
    host.replica.peer_levels.record(2, FeatureLevel.V0_2)
    out = answer_requests(host, 2, *listing(16) * 2)
    assert {type(response) for response in out.peers[2]} == {KeysResponse}
    assert sorted(response.is_known for response in out.peers[2]) == [False] * 2 + [True] * 30
    assert len(host.background.responder.alarms) == 1
