"""Anti-entropy messages round-trip, and malformed ones are rejected."""

from __future__ import annotations

import pytest

from kvnode.core.jobs.antientropy.closing import PaxosReport
from kvnode.core.keys import Partition, encode_key
from kvnode.core.messages.background import (
    EvictKeys,
    ExchangeRequest,
    ExchangeResponse,
    HashesRequest,
    HashesResponse,
    KeysRequest,
    KeysResponse,
    KeysUsed,
    PartitionRoot,
    RootComparison,
    RootResult,
    RootsRequest,
    RootsResponse,
    TakeOver,
    Victim,
)
from kvnode.core.replica.paxos_marks import Marks
from kvnode.core.versions.paxos_note import make_ballot
from kvnode.core.versions.record import Encoded
from kvnode.runtime.peers.codec import BadFrame
from kvnode.runtime.peers.exchange_codec import (
    BadExchange,
    decode_exchange_requests,
    decode_exchange_responses,
    encode_exchange_requests,
    encode_exchange_responses,
    payload,
)
from kvproto import peer_pb2
from tests.unit.runtime.peers.builders import codec, sent

P, Q, TOP = Partition(3), Partition(65_535), (1 << 64) - 1
KEYS = tuple(sorted(encode_key("default", name) for name in (b"a", b"\x00", b"c")))
PAXOS = PaxosReport(7, True, Marks(make_ballot(7, 2, TOP), make_ballot(6), 5)).encode()

REQUESTS: list[ExchangeRequest] = [
    RootsRequest(
        TOP, (PartitionRoot(P, TOP, 1, is_proven=True), PartitionRoot(Q, 0, TOP, is_proven=False))
    ),
    RootsRequest(7, ()),
    RootsRequest(8, (PartitionRoot(P, 1, 1, True, PAXOS), PartitionRoot(Q, 0, 0, True))),
    HashesRequest(1, P, ()),
    HashesRequest(2, Q, (0, 31, 5)),
    KeysRequest(3, P, b"", b"", 128),
    KeysRequest(4, P, KEYS[0], KEYS[1], 1),
    KeysRequest(5, P, KEYS[0], b"", 512, wants_records=True),
    TakeOver(0, P, b"report", is_proven=False),
    KeysUsed((0, 0xFFFF_FFFF)),
    KeysUsed((1, 2), (0, 1 << 40)),
    EvictKeys((Victim(encode_key("default", b"k"), 1 << 41, 100),)),
]
RESPONSES: list[ExchangeResponse] = [
    RootsResponse(
        9,
        (
            RootResult(P, RootComparison.SAME, is_proven=True, report=b""),
            RootResult(Q, RootComparison.DIFFER, is_proven=False, report=b"report"),
        ),
        keeps_nothing=True,
        epoch=7,
    ),
    HashesResponse(1, is_known=True, hashes=(0, TOP, 5)),
    HashesResponse(2, is_known=False, hashes=()),
    KeysResponse(3, True, KEYS, (1, TOP, 0), is_last=False, covered=KEYS[-1]),
    KeysResponse(4, False, (), (), is_last=False, covered=b""),
    KeysResponse(
        5, True, KEYS, (), True, b"", (Encoded(b"a"), Encoded(b""), Encoded(b"ccc")), True
    ),
]


def encoded_requests(*requests: ExchangeRequest) -> peer_pb2.ExchangeAsks:
    columns = peer_pb2.ExchangeAsks()
    encode_exchange_requests(columns, requests)
    return peer_pb2.ExchangeAsks.FromString(columns.SerializeToString())


def encoded_responses(*responses: ExchangeResponse) -> peer_pb2.ExchangeTells:
    columns = peer_pb2.ExchangeTells()
    encode_exchange_responses(columns, responses)
    return peer_pb2.ExchangeTells.FromString(columns.SerializeToString())


@pytest.mark.parametrize("message", REQUESTS, ids=repr)
def test_exchange_request_round_trips(message: ExchangeRequest) -> None:
    assert decode_exchange_requests(encoded_requests(message)) == [message]


@pytest.mark.parametrize("message", RESPONSES, ids=repr)
def test_exchange_response_round_trips(message: ExchangeResponse) -> None:
    assert decode_exchange_responses(encoded_responses(message)) == [message]


def test_one_frame_carries_every_kind_of_exchange_message() -> None:
    frame = sent(*REQUESTS, *RESPONSES)
    requests, responses = (
        codec().background_requests(2, frame),
        codec().background_responses(2, frame),
    )
    assert requests is not None
    assert responses is not None
    assert (requests.sender, responses.sender) == (2, 2)
    assert sorted(requests.requests, key=repr) == sorted(REQUESTS, key=repr)
    assert sorted(responses.responses, key=repr) == sorted(RESPONSES, key=repr)


def test_a_frame_without_exchanges_has_none() -> None:
    assert codec().background_requests(2, sent()) is None
    assert codec().background_responses(2, sent()) is None


def test_columns_of_different_lengths_are_refused() -> None:
    requests = encoded_requests(REQUESTS[0])
    requests.roots[0].node_clock.append(3)
    with pytest.raises(BadExchange):
        decode_exchange_requests(requests)
    responses = encoded_responses(RESPONSES[0])
    del responses.roots[0].report[-1]
    with pytest.raises(BadExchange):
        decode_exchange_responses(responses)
    responses = encoded_responses(RESPONSES[3])
    responses.keys[0].hash.append(3)
    with pytest.raises(BadExchange):
        decode_exchange_responses(responses)
    responses = encoded_responses(RESPONSES[5])
    del responses.keys[0].record[-1]
    with pytest.raises(BadExchange):
        decode_exchange_responses(responses)


def test_invalid_storage_key_is_rejected() -> None:
    responses = encoded_responses(RESPONSES[3])
    responses.keys[0].key[0] = b"short"
    with pytest.raises(BadExchange):
        decode_exchange_responses(responses)


def test_unknown_root_comparison_is_rejected() -> None:
    responses = encoded_responses(RESPONSES[0])
    responses.roots[0].verdict[0] = 9
    with pytest.raises(BadExchange):
        decode_exchange_responses(responses)


def test_oversized_hash_list_is_rejected() -> None:
    columns = peer_pb2.ExchangeTells()
    columns.hashes.add(id=1, known=True, hash=[0] * 65_537)
    with pytest.raises(BadExchange):
        decode_exchange_responses(columns)


@pytest.mark.parametrize("message", [*REQUESTS, *RESPONSES], ids=repr)
def test_payload_estimate_covers_the_encoded_size(
    message: ExchangeRequest | ExchangeResponse,
) -> None:
    frame = sent(message)
    empty = len(sent().SerializeToString())
    assert len(frame.SerializeToString()) - empty <= payload(message) + 64


def test_oversized_key_list_is_rejected() -> None:
    columns = peer_pb2.ExchangeTells()
    columns.keys.add(id=1, known=True, key=[KEYS[0]] * 65_537, hash=[0] * 65_537)
    with pytest.raises(BadExchange):
        decode_exchange_responses(columns)


def test_malformed_exchange_makes_a_bad_frame() -> None:
    frame = sent(*REQUESTS, *RESPONSES)
    frame.exchange_asks.roots[0].node_clock.append(3)
    frame.exchange_tells.roots[0].verdict[0] = 9
    with pytest.raises(BadFrame, match="scan or conflict request: "):
        codec().background_requests(2, frame)
    with pytest.raises(BadFrame, match="scan or conflict response: "):
        codec().background_responses(2, frame)


def test_paxos_report_of_a_response_survives_encoding() -> None:
    response = RootsResponse(10, (RootResult(P, RootComparison.SAME, True, b"", PAXOS),))
    assert decode_exchange_responses(encoded_responses(response)) == [response]


def test_paxos_column_is_left_out_unless_a_row_has_a_report() -> None:
    assert not encoded_requests(REQUESTS[0]).roots[0].paxos


@pytest.mark.parametrize("column", [[PAXOS[:-1], b""], [PAXOS]])
def test_malformed_paxos_column_is_rejected(column: list[bytes]) -> None:
    columns = encoded_requests(REQUESTS[0])
    columns.roots[0].paxos.extend(column)
    with pytest.raises(BadExchange):
        decode_exchange_requests(columns)
