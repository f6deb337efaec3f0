"""Following the frames of a relayed connection, however its bytes are cut."""

from __future__ import annotations

from struct import pack

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.runtime.relayed_calls import CALL_BYTES, RelayedCalls
from kvproto.transport.frames import END_HEADERS, END_STREAM, PADDED, PREFACE, Kind, frame

SETTINGS = frame(Kind.SETTINGS, 0, 0)
CUTS = st.lists(st.integers(1, 40), min_size=1, max_size=5)


def headers(stream: int, flags: int = END_HEADERS) -> bytes:
    return frame(Kind.HEADERS, flags, stream, b"block")


def reset(stream: int) -> bytes:
    return frame(Kind.RST_STREAM, 0, stream, bytes(4))


def feed(take, data: bytes, cuts: list[int]) -> bytes:
    """Offer `data` in pieces as a relay does, and return what was not taken."""
    rest, turn = b"", 0
    while data:
        size = cuts[turn % len(cuts)]
        rest, data, turn = rest + data[:size], data[size:], turn + 1
        rest = rest[take(rest) :]
    return rest


@pytest.mark.slow
@given(st.lists(st.integers(0, 60), max_size=4), st.integers(0, 54), CUTS, CUTS, st.booleans())
def test_only_the_unfinished_message_of_each_stream_is_counted(sizes, begun, frames, cuts, padded):
    whole = b"".join(pack(">BI", 0, size) + bytes(size) for size in sizes)
    messages = whole + (pack(">BI", 0, 50) + bytes(50))[:begun]
    data, turn = PREFACE + SETTINGS + headers(1) + headers(3), 0
    while messages:
        size = frames[turn % len(frames)]
        piece, messages, turn = messages[:size], messages[size:], turn + 1
        for stream in (1, 3):
            payload = b"\3" + piece + b"\xff" * 3 if padded else piece
            data += frame(Kind.DATA, PADDED * padded, stream, payload)
    calls = RelayedCalls()
    assert feed(calls.from_client, data, cuts) == b""
    assert (calls.partial_bytes, calls.last_stream) == (2 * begun, 3)
    feed(calls.from_client, reset(1), cuts)
    assert calls.partial_bytes == begun
    feed(calls.from_server, SETTINGS + headers(3, END_HEADERS | END_STREAM), cuts)
    feed(calls.from_client, frame(Kind.DATA, 0, 3, b"late"), cuts)
    assert (calls.partial_bytes, calls.open) == (0, {})


def test_calls_beyond_the_allowance_wait_until_the_server_ends_one():
    calls = RelayedCalls()
    calls.allowance = 3 * CALL_BYTES - 1
    rest = feed(calls.from_client, PREFACE + headers(1) + headers(3) + headers(5), [1_000])
    assert (rest, calls.is_stalled, calls.last_stream) == (headers(5), True, 3)
    calls.from_server(SETTINGS + headers(1, END_HEADERS | END_STREAM))
    assert calls.from_client(rest) == len(rest)
    assert not calls.is_stalled


def test_a_client_cannot_make_room_by_resetting_its_calls():
    calls = RelayedCalls()
    calls.allowance = 3 * CALL_BYTES - 1
    calls.from_client(PREFACE + b"".join(headers(n) + reset(n) for n in range(1, 99, 2)))
    assert (calls.is_stalled, calls.last_stream, calls.open) == (True, 3, {})


def test_a_frame_is_inserted_only_after_the_settings_and_outside_frames_and_header_blocks():
    block = headers(1, 0) + frame(Kind.CONTINUATION, END_HEADERS, 1, b"more")
    data = SETTINGS + block + frame(Kind.DATA, 0, 1, b"answer")
    gaps = [len(SETTINGS), len(SETTINGS + block), len(data)]
    for cut in range(len(data) + 1):
        calls = RelayedCalls()
        passed = calls.from_server(data[:cut])
        assert calls.can_insert == (passed in gaps)
        gap = passed + calls.from_server(data[passed:], until_gap=True)
        assert calls.can_insert
        assert gap == min(each for each in gaps if each >= passed)
