"""Journal messages round-trip, and malformed ones are rejected."""

import pytest

from kvnode.core.keys import encode_key, head_of
from kvnode.core.messages.events import Status
from kvnode.core.messages.journal import (
    JournalCopy,
    JournalEntry,
    JournalFilter,
    JournalRequest,
    JournalResponse,
    JournalSource,
    JournalWake,
)
from kvnode.core.replica.journal_format import encode_block
from kvnode.runtime.peers import exchange_codec as codec
from kvproto import peer_pb2

TOP = (1 << 64) - 1
KEY = encode_key("default", b"\x00k")
FILTER = JournalFilter(head_of("default", b"k"), 2, 3)
BLOCK = encode_block(1, [KEY, KEY], [1, 2], {})


def test_journal_requests_round_trip():
    copy = JournalCopy(1, JournalSource(4, TOP, b"default"), 3, 9, ((5, BLOCK), (8, BLOCK)))
    requests = [JournalRequest(TOP, FILTER, TOP - 1, 4, 5, 6, member=7), copy]
    columns = peer_pb2.ExchangeAsks()
    codec.encode_exchange_requests(columns, requests)
    assert codec.decode_exchange_requests(columns) == requests


def test_journal_responses_and_wakes_round_trip():
    full = JournalResponse(
        1, Status.DONE, TOP, 2, 9, 4, (JournalEntry(5, 6, TOP, KEY, 3),), 7, True, member=8
    )
    responses = [full, JournalResponse(2, Status.UNPROVEN), JournalWake(FILTER)]
    columns = peer_pb2.ExchangeTells()
    codec.encode_exchange_responses(columns, responses)
    assert codec.decode_exchange_responses(columns) == responses


def test_a_journal_request_without_shards_is_rejected():
    with pytest.raises(codec.BadExchange, match="shard 0 of 0"):
        codec.decode_exchange_requests(peer_pb2.ExchangeAsks(journals=[{"id": 1}]))


@pytest.mark.parametrize("fault", [{"status": 99}, {"time": []}, {"key": [b"no storage key"]}])
def test_a_malformed_journal_response_is_rejected(fault):
    row = {"position": [1], "time": [1], "fingerprint": [1], "key": [KEY], "expired_ms": [0]}
    row |= fault
    with pytest.raises(codec.BadExchange):
        codec.decode_exchange_responses(peer_pb2.ExchangeTells(journals=[row]))


@pytest.mark.parametrize(
    "fault", [{"after": 4}, {"reached": 4}, {"position": []}, {"block": [BLOCK[:12]]}]
)
def test_a_malformed_copy_of_a_journal_is_rejected(fault):
    row = {"after": 3, "reached": 5, "position": [5], "block": [BLOCK]}
    assert codec.decode_exchange_requests(peer_pb2.ExchangeAsks(copies=[row]))
    with pytest.raises(codec.BadExchange):
        codec.decode_exchange_requests(peer_pb2.ExchangeAsks(copies=[row | fault]))
