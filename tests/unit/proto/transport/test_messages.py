"""Tests of reassembling gRPC messages from fragments."""

from __future__ import annotations

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvproto.transport.frames import ProtocolError
from kvproto.transport.messages import MESSAGE_BYTES_MAX, MESSAGE_HEAD, Messages

_SIZE = 1 << 16


def said(*messages: bytes) -> bytes:
    return b"".join(MESSAGE_HEAD.pack(0, len(message)) + message for message in messages)


@pytest.mark.slow
@given(
    st.lists(st.binary(max_size=20) | st.integers(0, 60_000).map(bytes), max_size=6),
    st.lists(st.integers(0, 40_000), max_size=30),
)
def test_messages_are_reassembled_in_order_from_any_fragments(
    messages: list[bytes], cuts: list[int]
) -> None:
    data, found, at = said(*messages), [], 0
    received = Messages()
    for cut in [*cuts, len(data)]:
        found += received.take(data[at : at + cut])
        at += cut
    assert found == messages
    assert received.is_between


@pytest.mark.parametrize("cut", range(1, 7))
def test_partially_received_message_is_detected(cut: int) -> None:
    received = Messages()
    assert received.take(said(b"ab")[:cut]) == []
    assert not received.is_between


@pytest.mark.slow
def test_message_received_in_single_bytes_uses_memory_proportional_to_its_length() -> None:
    data, received = said(bytes(_SIZE)), Messages()
    tracemalloc.start()
    for at in range(len(data) - 1):
        assert not received.take(data[at : at + 1])
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert held < 1.5 * _SIZE
    assert received.take(data[-1:]) == [bytes(_SIZE)]


@pytest.mark.parametrize(
    ("head", "why"), [((1, 3), "compressed"), ((0, MESSAGE_BYTES_MAX + 1), "a message of")]
)
def test_compressed_or_oversized_message_is_refused_from_its_header(
    head: tuple[int, int], why: str
) -> None:
    with pytest.raises(ProtocolError, match=why):
        Messages().take(MESSAGE_HEAD.pack(*head))
