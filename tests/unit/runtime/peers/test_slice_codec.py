"""Slice messages round-trip, and malformed ones are rejected."""

from __future__ import annotations

import pytest

from kvnode.core.constants import SLICE_KEYS
from kvnode.core.keys import Partition, encode_key
from kvnode.core.messages.background import ExchangeRequest, ExchangeResponse, KeysRequest
from kvnode.core.messages.events import Status
from kvnode.core.messages.scans import KeyRange, SliceRequest, SliceResponse
from kvnode.core.versions.record import FOREVER
from kvnode.runtime.peers.exchange_codec import (
    BadExchange,
    decode_exchange_requests,
    decode_exchange_responses,
    encode_exchange_requests,
    encode_exchange_responses,
    payload,
)
from kvproto import peer_pb2

KEY = encode_key("default", b"\x00k")
TOP = (1 << 64) - 1
SPAN = KeyRange(b"12345678", b"", b"default\x00\x01", is_plain=True)
DOWN = SPAN._replace(is_reverse=True)
ENTRIES = SPAN._replace(is_plain=False, is_entries_only=True)
REQUESTS: list[ExchangeRequest | SliceRequest] = [
    KeysRequest(1, Partition(2), b"a", b"b", 3),
    *[
        SliceRequest(1, Partition(0), SPAN._replace(watermark=each), 1, 0, False, False)
        for each in (0, TOP)
    ],
    SliceRequest(TOP, Partition(255), SPAN, 512, 1 << 20, with_records=True, is_only_replica=False),
    SliceRequest(
        2,
        Partition(0),
        SPAN._replace(is_reverse=True),
        1,
        0,
        with_records=False,
        is_only_replica=True,
    ),
    SliceRequest(
        3,
        Partition(0),
        SPAN,
        512,
        0,
        with_records=False,
        is_only_replica=False,
        is_digest_only=True,
    ),
    SliceRequest(4, Partition(0), ENTRIES, 512, 0, with_records=True, is_only_replica=False),
]
RESPONSES: list[ExchangeResponse | SliceResponse] = [
    SliceResponse(TOP, Status.DONE, (KEY,), (TOP,), (FOREVER,), (b"record",), b"place", 9),
    SliceResponse(2, Status.UNPROVEN, (KEY, KEY), (1, 2), (0, FOREVER), (), b"", 2),
    SliceResponse(3, Status.REFUSED_EPOCH, (), (), (), (), b"start"),
    SliceResponse(4, Status.DONE, (), (), (), (), b"", 512, TOP),
]


def test_slice_messages_round_trip() -> None:
    requests, responses = peer_pb2.ExchangeAsks(), peer_pb2.ExchangeTells()
    encode_exchange_requests(requests, REQUESTS)
    assert (
        decode_exchange_requests(peer_pb2.ExchangeAsks.FromString(requests.SerializeToString()))
        == REQUESTS
    )
    encode_exchange_responses(responses, RESPONSES)
    assert (
        decode_exchange_responses(peer_pb2.ExchangeTells.FromString(responses.SerializeToString()))
        == RESPONSES
    )


@pytest.mark.parametrize(
    "bad",
    [
        {"key": [KEY]},
        {"key": [KEY], "state": [1], "lasts": [1, 2]},
        {"key": [b"none"], "state": [1]},
        {"key": [KEY], "state": [1], "record": [b"", b""]},
        {"status": 99},
        {"key": [KEY] * (SLICE_KEYS + 1), "state": [1] * (SLICE_KEYS + 1)},
    ],
)
def test_malformed_slice_is_rejected(bad: dict[str, object]) -> None:
    responses = peer_pb2.ExchangeTells(slices=[peer_pb2.TellSlice(**bad)])  # type: ignore[arg-type]
    with pytest.raises(BadExchange):
        decode_exchange_responses(responses)


def test_payload_estimate_includes_keys_and_records() -> None:
    assert payload(RESPONSES[0]) > len(KEY) + len(b"record")
    assert payload(REQUESTS[1]) > 0
