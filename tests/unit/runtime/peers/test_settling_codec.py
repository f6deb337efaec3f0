"""Messages for settling conflicts round-trip, and malformed ones are rejected."""

from __future__ import annotations

import pytest

from kvnode.core.constants import SIBLINGS_MAX
from kvnode.core.keys import encode_key
from kvnode.core.messages.background import (
    Fence,
    KeepLosers,
    LoggedResponse,
    LogLosers,
    Prune,
    PrunedResponse,
    SettleRequest,
    SettleResponse,
    StateRequest,
    StateResponse,
)
from kvnode.core.versions.dvvset import Dot
from kvnode.runtime.peers.codec import BadFrame
from kvnode.runtime.peers.link import payload
from kvnode.runtime.peers.settling_codec import (
    BadSettling,
    decode_settle_requests,
    decode_settle_responses,
    encode_settle_requests,
    encode_settle_responses,
)
from kvproto import peer_pb2
from tests.unit.runtime.peers.builders import codec, sent

TOP = (1 << 64) - 1
KEY = encode_key("default", b"\x00k")
FENCE = Fence(TOP, TOP, b"d" * 16)
REQUESTS: list[SettleRequest] = [
    StateRequest(TOP, KEY, 3, b""),
    StateRequest(1, KEY, 3, b"d" * 16),
    LogLosers(2, KEY, FENCE, TOP, Dot(TOP, 1), (Dot(1, TOP), Dot(2, 1)), "most votes: 2 to 1"),
    Prune(3, KEY, Fence(0, 0, b""), (Dot(1, 1),)),
    KeepLosers(4, ((b"a", b"one"), (b"b", b""))),
]
RESPONSES: list[SettleResponse] = [
    StateResponse(1, is_known=True, actor=TOP, is_same=False, record=b"record"),
    StateResponse(2, is_known=True, actor=1, is_same=True, record=b""),
    StateResponse(3, is_known=False, actor=0, is_same=False, record=b""),
    LoggedResponse(4, is_done=True),
    PrunedResponse(5, is_done=False),
]


def test_settling_requests_round_trip() -> None:
    rows = peer_pb2.SettleAsks()
    encode_settle_requests(rows, REQUESTS)
    assert (
        decode_settle_requests(peer_pb2.SettleAsks.FromString(rows.SerializeToString())) == REQUESTS
    )


def test_settling_responses_round_trip() -> None:
    rows = peer_pb2.SettleTells()
    encode_settle_responses(rows, RESPONSES)
    assert (
        decode_settle_responses(peer_pb2.SettleTells.FromString(rows.SerializeToString()))
        == RESPONSES
    )


def test_settling_messages_round_trip_in_peer_frames() -> None:
    requests = codec().background_requests(2, sent(*REQUESTS))
    assert requests is not None
    assert requests.requests == REQUESTS
    responses = codec().background_responses(2, sent(*RESPONSES))
    assert responses is not None
    assert responses.responses == RESPONSES
    assert codec().background_requests(2, sent(*RESPONSES)) is None


@pytest.mark.parametrize(
    "broken",
    [
        peer_pb2.SettleAsks(states=[peer_pb2.AskState(key=b"?")]),
        peer_pb2.SettleAsks(prunes=[peer_pb2.Prune(key=b"?")]),
        peer_pb2.SettleAsks(
            prunes=[peer_pb2.Prune(key=KEY, losers=peer_pb2.Dots(actor=[1], counter=[]))]
        ),
        peer_pb2.SettleAsks(
            prunes=[
                peer_pb2.Prune(
                    key=KEY,
                    losers=peer_pb2.Dots(
                        actor=range(SIBLINGS_MAX + 1), counter=range(SIBLINGS_MAX + 1)
                    ),
                )
            ]
        ),
        peer_pb2.SettleAsks(logs=[peer_pb2.LogLosers(key=KEY)]),
        peer_pb2.SettleAsks(
            logs=[
                peer_pb2.LogLosers(
                    key=KEY, winner=peer_pb2.Dots(actor=[1], counter=[1]), rule="x" * 1_001
                )
            ]
        ),
        peer_pb2.SettleAsks(keeps=[peer_pb2.KeepLosers(name=[b"a"])]),
        peer_pb2.SettleAsks(keeps=[peer_pb2.KeepLosers(name=[b"b", b"a"], value=[b"", b""])]),
    ],
    ids=["key", "key of a prune", "columns", "too many", "no winner", "rule", "entries", "order"],
)
def test_malformed_settling_request_is_rejected(broken: peer_pb2.SettleAsks) -> None:
    with pytest.raises(BadSettling):
        decode_settle_requests(broken)
    with pytest.raises(BadFrame):
        codec().background_requests(2, peer_pb2.PeerFrame(settle_asks=broken))


def test_a_large_record_counts_with_its_bytes() -> None:
    large = RESPONSES[0]._replace(record=b"x" * 100_000)  # type: ignore[call-arg]
    assert payload(large) > 100_000
    assert all(payload(message) < 1_000 for message in (*REQUESTS, *RESPONSES))
