"""Tests of the HTTP/2 state machine, without sockets.

The peer is a second Connection for valid traffic, and hand-built frames for invalid traffic.
tests/unit/proto/transport/test_stream.py tests both ends against gRPC's own implementation.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from struct import pack
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvproto.formats.reasons import Reason
from kvproto.transport import http2
from kvproto.transport.frames import PREFACE, Kind, ProtocolError, frame, is_single
from kvproto.transport.headers import HeaderDecoder, encode_headers
from kvproto.transport.http2 import Connection
from kvproto.transport.messages import MESSAGE_BYTES_MAX
from kvproto.transport.status import Code, Status

END_STREAM, ACK, END_HEADERS, PADDED, PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
INITIAL_WINDOW, MAX_FRAME = 4, 5
FIRST_WINDOW, MOST = 65_535, (1 << 31) - 1
PATH = "/kvnode.v1.KV/Pipeline"
WELL = ("grpc-status", "0")
PATTERN = bytes(range(251)) * 2_000
EDGES = (16_379, 16_380, 65_530, 65_531, http2.FRAME_BYTES_MAX - 5, http2.FRAME_BYTES_MAX)
"""Message sizes that exactly fill a frame or a window, and those one byte larger."""

spoken = st.lists(
    st.binary(max_size=40) | st.sampled_from(EDGES).map(lambda size: PATTERN[:size]), max_size=8
)


class Frame(NamedTuple):
    """A sent frame, parsed independently of the code under test."""

    kind: int
    flags: int
    stream: int
    payload: bytes


def frames(data: bytes) -> Iterator[Frame]:
    while data:
        size = int.from_bytes(data[:3], "big")
        assert len(data) >= 9 + size
        yield Frame(data[3], data[4], int.from_bytes(data[5:9], "big"), data[9 : 9 + size])
        data = data[9 + size :]


def said(connection: Connection) -> bytes:
    """Remove and return the bytes that a connection wants to send."""
    data = b"".join(connection.out)
    connection.out.clear()
    return data


def met() -> tuple[Connection, Connection]:
    """Return a client with an open stream and its server, after they have exchanged settings."""
    client, server = Connection(), Connection()
    client.open_request(PATH, "n1:7400")
    server.send_settings()
    server.receive(said(client).removeprefix(PREFACE))
    client.receive(said(server))
    assert server.receive(said(client)) == []
    return client, server


def setting(number: int, value: int) -> bytes:
    return frame(Kind.SETTINGS, 0, 0, pack(">HI", number, value))


def opening(stream: int, count: int) -> bytes:
    return frame(Kind.WINDOW_UPDATE, 0, stream, pack(">I", count))


def message(data: bytes, *, zipped: int = 0) -> bytes:
    return pack(">BI", zipped, len(data)) + data


def literal(name: str, value: str) -> bytes:
    return encode_headers({name: value})


# --- messages -------------------------------------------------------------------------------------


@pytest.mark.slow
@given(spoken, st.lists(st.integers(0, 1 << 20), max_size=20), st.booleans())
def test_messages_arrive_whole_and_in_order_however_the_bytes_are_split(
    wanted: list[bytes], cuts: list[int], from_client: bool
) -> None:
    speaker, hearer = met() if from_client else reversed(met())
    for each in wanted:
        speaker.send(each)
    data = said(speaker)
    at = sorted({0, len(data), *(cut % (len(data) + 1) for cut in cuts)})
    received = [each for begin, end in pairwise(at) for each in hearer.receive(data[begin:end])]
    assert received == wanted
    assert not speaker.unsent


@pytest.mark.slow
@given(st.lists(st.binary(max_size=40), max_size=8))
def test_messages_can_be_received_one_byte_at_a_time(wanted: list[bytes]) -> None:
    client, server = met()
    for each in wanted:
        server.send(each)
    server.end(Status(Code.OK, ""))
    data = said(server)
    received = [each for at in range(len(data)) for each in client.receive(data[at : at + 1])]
    assert received == wanted
    assert client.status == Status(Code.OK, "")


@pytest.mark.slow
@given(spoken, st.lists(st.integers(1, 1 << 18), max_size=20))
def test_message_boundaries_need_not_match_frame_boundaries(
    wanted: list[bytes], cuts: list[int]
) -> None:
    _, server = met()
    text = b"".join(map(message, wanted))
    at = sorted({0, len(text), *(cut % (len(text) + 1) for cut in cuts)})
    parts = [text[begin:end] for begin, end in pairwise(at)]
    limit = http2.FRAME_BYTES_MAX
    small = [part[at : at + limit] for part in parts for at in range(0, len(part), limit)]
    assert server.receive(b"".join(frame(Kind.DATA, 0, 1, part) for part in small)) == wanted


def test_message_of_the_maximum_size_arrives() -> None:
    client, server = met()
    wanted = bytes(MESSAGE_BYTES_MAX)
    client.send(wanted)
    assert server.receive(said(client)) == [wanted]


def test_receive_window_is_replenished(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http2, "_WINDOW_AGAIN", 200)
    client, server = met()
    before = client._window, client._connection_window
    client.send(bytes(95))
    server.receive(said(client))
    assert said(server) == b""
    client.send(bytes(95))
    server.receive(said(client))
    answer = said(server)
    assert answer == opening(0, 200) + opening(1, 200)
    client.receive(answer)
    assert (client._window, client._connection_window) == before == (MOST, MOST)


# --- windows --------------------------------------------------------------------------------------

openings = st.lists(
    st.tuples(st.sampled_from(["stream", "all", "settings"]), st.integers(1, 70_000)), max_size=30
)


@pytest.mark.slow
@given(spoken, st.integers(0, 70_000), openings)
def test_sending_fills_but_never_exceeds_the_windows(
    wanted: list[bytes], first: int, steps: list[tuple[str, int]]
) -> None:
    client = Connection()
    client.open_request(PATH, "n1:7400")
    client.receive(setting(INITIAL_WINDOW, first))
    said(client)
    stream, everything, sent = first, FIRST_WINDOW, b""
    for each in wanted:
        client.send(each)
    total = sum(len(each) + 5 for each in wanted)
    for kind, count in [("stream", 0), *steps, ("stream", 1 << 25), ("all", 1 << 25)]:
        if kind == "stream":
            stream += count
            client.receive(opening(1, count))
        elif kind == "all":
            everything += count
            client.receive(opening(0, count))
        else:  # possibly below the amount already used
            stream, first = stream + count - first, count
            client.receive(setting(INITIAL_WINDOW, count))
        found = [each for each in frames(said(client)) if each.kind == Kind.DATA]
        assert all(len(each.payload) <= 16_384 for each in found)
        sent_before = len(sent)
        sent += b"".join(each.payload for each in found)
        assert len(sent) == max(sent_before, min(total, stream, everything))
    assert sent == b"".join(map(message, wanted))
    assert not client.unsent


def test_empty_message_is_not_sent_while_the_window_is_negative() -> None:
    client, _ = met()
    client.receive(setting(INITIAL_WINDOW, 100))
    client.send(bytes(95))
    client.receive(setting(INITIAL_WINDOW, 10))
    said(client)
    client.send(b"")
    client.receive(opening(1, 90))
    assert said(client) == b""
    client.receive(opening(1, 5))
    assert said(client)[9:] == message(b"")


def test_frames_respect_both_sides_maximum_size() -> None:
    client, _ = met()
    for most, expected in ((16_384, 16_384), ((1 << 24) - 1, http2.FRAME_BYTES_MAX)):
        client.receive(setting(MAX_FRAME, most))
        said(client)
        client.send(PATTERN)
        assert max(len(each.payload) for each in frames(said(client))) == expected


# --- headers, and how a stream ends ---------------------------------------------------------------

plain = st.text(st.characters(min_codepoint=32, max_codepoint=126), max_size=300)


@pytest.mark.slow
@given(st.dictionaries(plain, plain, max_size=8))
def test_headers_round_trip(headers: dict[str, str]) -> None:
    assert HeaderDecoder().decode(encode_headers(headers)) == headers


def test_a_header_is_marked_as_never_to_be_indexed() -> None:
    assert encode_headers({"authorization": "x"}) == b"\x1f\x08\x01x"


def test_a_password_is_not_logged_at_debug_level(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG")
    HeaderDecoder().decode(b"\x40\x0dauthorization\x06secret")
    assert not caplog.records


@pytest.mark.slow
@pytest.mark.parametrize("reason", [Reason.OTHER, Reason.OTHER_CLUSTER, Reason.TLS_REQUIRED])
def test_status_keeps_its_reason_whatever_its_message_says(reason: Reason) -> None:
    client, server = met()
    server.end(Status(Code.PERMISSION_DENIED, "ada may not read 'another cluster'", reason))
    client.receive(said(server))
    assert client.status is not None
    assert client.status.reason is reason


@given(st.sampled_from(Code), st.text(max_size=http2._DETAILS_CHARS_MAX), st.booleans())
def test_status_round_trips(code: Code, details: str, has_spoken: bool) -> None:
    client, server = met()
    if has_spoken:
        server.send(b"before")
    server.end(Status(code, details))
    data = said(server)
    assert client.receive(data) == [b"before"] * has_spoken
    assert client.status == Status(code, details)
    assert client.headers is not None
    assert client.headers[":status"] == "200"
    *_, last = frames(data)
    assert HeaderDecoder().decode(last.payload).get("grpc-message", "").isascii()


def test_status_details_are_truncated_and_invalid_characters_replaced() -> None:
    client, server = met()
    server.end(Status(Code.INTERNAL, "\udc80" + "\U0001f600" * 10_000))
    data = said(server)
    assert len(data) < 8_192
    client.receive(data)
    assert client.status == Status(Code.INTERNAL, "?" + "\U0001f600" * 511)


def test_server_receives_the_path_and_sends_headers_before_data() -> None:
    client, server = met()
    assert server.headers is not None
    assert server.headers[":path"] == PATH
    server.send(b"a")
    server.send(b"b")
    kinds = [each.kind for each in frames(said(server))]
    assert kinds == [Kind.HEADERS, Kind.DATA, Kind.DATA]
    client.send(b"c")
    assert [each.kind for each in frames(said(client))] == [Kind.DATA]


@pytest.mark.parametrize(
    "last",
    [
        frame(Kind.DATA, END_STREAM, 1),
        frame(Kind.DATA, END_STREAM, 1, message(b"last")),
        frame(Kind.HEADERS, END_STREAM | END_HEADERS, 1),
    ],
)
def test_client_can_receive_after_ending_its_side(last: bytes) -> None:
    client, server = met()
    assert server.receive(last) == [b"last"] * (b"last" in last)
    assert server.has_peer_ended
    assert server.status is None
    server.send(b"answer")
    assert client.receive(said(server)) == [b"answer"]


def test_server_sees_the_end_of_the_request_stream() -> None:
    client, server = met()
    client.finish()
    assert server.receive(said(client)) == []
    assert server.has_peer_ended


@pytest.mark.parametrize(
    ("last", "code"),
    [
        (frame(Kind.RST_STREAM, 0, 1, pack(">I", 7)), Code.UNAVAILABLE),
        (frame(Kind.RST_STREAM, 0, 1, pack(">I", 8)), Code.CANCELLED),
        (frame(Kind.RST_STREAM, 0, 1, pack(">I", 0)), Code.INTERNAL),
        (frame(Kind.GOAWAY, 0, 0, bytes(8)), Code.UNAVAILABLE),
        (frame(Kind.DATA, END_STREAM, 1), Code.UNKNOWN),
        (frame(Kind.HEADERS, END_STREAM | END_HEADERS, 1), Code.UNKNOWN),
        *(
            (frame(Kind.HEADERS, END_STREAM | END_HEADERS, 1, literal("grpc-status", code)), 2)
            for code in ("", "17", "-1", "\xb2", "9" * 5_000)
        ),
    ],
)
def test_stream_ended_without_a_status_is_an_error(last: bytes, code: int) -> None:
    client, _ = met()
    client.receive(last)
    assert client.has_peer_ended
    assert client.status is not None
    assert client.status.code == code


@pytest.mark.parametrize(
    ("answer", "code"),
    [
        (b"\x8d", Code.UNIMPLEMENTED),  # 404, by HPACK's table
        (b"\x8e", Code.UNKNOWN),
        (b"\x48\x82\x6c\x02", Code.UNAVAILABLE),  # 502 in Huffman's code
        (literal(":status", "403"), Code.PERMISSION_DENIED),
    ],
)
@pytest.mark.parametrize("page", [b"", b"<html>whatever people are to read</html>"])
def test_plain_http_status_is_mapped_to_a_grpc_code(answer: bytes, code: Code, page: bytes) -> None:
    client, _ = met()
    data = frame(Kind.HEADERS, END_HEADERS | (0 if page else END_STREAM), 1, answer)
    assert client.receive(data + frame(Kind.DATA, END_STREAM, 1, page)) == []
    assert client.status is not None
    assert client.status.code is code
    assert "no gRPC status" in client.status.details


def test_interim_response_is_skipped() -> None:
    client, server = met()
    early = frame(Kind.HEADERS, END_HEADERS, 1, literal(":status", "103") + literal("link", "x"))
    server.end(Status(Code.NOT_FOUND, "gone"))
    client.receive(early + said(server))
    assert client.status == Status(Code.NOT_FOUND, "gone")


@pytest.mark.parametrize("table", [b"", b"\x20", b"\x3f\xe1\x1f"])
def test_status_reencoded_by_a_proxy_is_decoded(table: bytes) -> None:
    """Proxies (nginx, Envoy) send a table size update, then Huffman-coded names and values."""
    client, _ = met()
    status = bytes.fromhex("00 88 9acac8b21234da8f 82 08bf")  # grpc-status: 12
    text = bytes.fromhex("00 89 9acac8b5254207317f 8b a8e95105b3b9645272d85f")
    client.receive(
        frame(Kind.HEADERS, END_HEADERS | END_STREAM, 1, table + b"\x88" + status + text)
    )
    assert client.status == Status(Code.UNIMPLEMENTED, "not served here")


def test_both_ends_announce_a_header_table_size_of_0() -> None:
    client, server = Connection(), Connection()
    client.open_request(PATH, "n1:7400")
    server.send_settings()
    for data in (said(client).removeprefix(PREFACE), said(server)):
        first, *_ = frames(data)
        assert http2.settings(first.payload)[1] == 0


def test_frames_after_the_status_do_not_change_it() -> None:
    client, server = met()
    client.send(bytes(4))
    server.end(Status(Code.OK, ""))
    client.receive(said(server) + opening(1, 9) + frame(Kind.RST_STREAM, 0, 1, bytes(4)))
    assert client.status == Status(Code.OK, "")


def test_accepted_stream_continues_after_goaway() -> None:
    client, server = met()
    farewell = frame(Kind.GOAWAY, 0, 0, pack(">II", 1, 0) + b"bye")
    server.send(b"after")
    assert client.receive(farewell + said(server)) == [b"after"]
    assert client.status is None
    # a client's GOAWAY refers to server-initiated streams
    server.receive(frame(Kind.GOAWAY, 0, 0, bytes(8)))
    assert server.status is None


# ---- pings ----


def test_ping_is_acknowledged_with_its_number() -> None:
    client, server = met()
    first, second = client.ping(), client.ping()
    one, other = frames(said(client))
    server.receive(frame(*one))
    client.receive(said(server))
    assert first == client.pong < second
    server.receive(frame(*other))
    client.receive(said(server))
    assert client.pong == second


# ---- ignored input ----


@pytest.mark.parametrize(
    "odd",
    [
        frame(2, 0, 1, bytes(5)),  # PRIORITY
        frame(0xBE, 0xFF, 77, b"whatever"),
        setting(0x7777, 3),
        frame(Kind.SETTINGS, ACK, 0),
        frame(Kind.DATA, 0, 1),
        frame(Kind.DATA, PADDED, 1, b"\3" + bytes(3)),
        opening(1, 0),
    ],
)
def test_unknown_and_empty_frames_are_ignored(odd: bytes) -> None:
    client, server = met()
    client.send(b"message")
    assert server.receive(odd + said(client) + odd) == [b"message"]
    assert server.status is None
    assert not server.has_peer_ended


def test_padding_is_skipped() -> None:
    _, server = met()
    padded = b"\7" + message(b"padded") + bytes(7)
    assert server.receive(frame(Kind.DATA, PADDED, 1, padded)) == [b"padded"]


@pytest.mark.parametrize("is_cut", [False, True])
def test_headers_may_be_padded_prioritised_and_continued(is_cut: bool) -> None:
    server = Connection()
    block = literal(":path", PATH)
    first, rest = (block[:5], block[5:]) if is_cut else (block, b"")
    flags = PADDED | PRIORITY | (0 if is_cut else END_HEADERS)
    data = frame(Kind.HEADERS, flags, 1, b"\2" + bytes(5) + first + bytes(2))
    if is_cut:
        data += frame(Kind.CONTINUATION, END_HEADERS, 1, rest)
    server.receive(data)
    assert server.headers == {":path": PATH}


def test_every_hpack_representation_is_decoded() -> None:
    indexed, resized, coded = b"\x83", b"\x3f\xe1\x1f", b"\x42\x82\x64\x02"
    block = resized + indexed + b"\x40\x01a\x01b" + b"\x10\x01c\x01d" + b"\x04\x02/x"
    assert HeaderDecoder().decode(block) == {":method": "POST", ":path": "/x", "a": "b", "c": "d"}
    assert HeaderDecoder().decode(block + coded)[":method"] == "302"


def test_a_later_block_may_refer_to_a_header_of_an_earlier_one() -> None:
    decoder = HeaderDecoder()
    assert decoder.decode(b"\x40\x01a\x01b") == decoder.decode(b"\xbe") == {"a": "b"}


def test_a_server_refuses_data_before_the_headers_of_the_request() -> None:
    with pytest.raises(ProtocolError, match="data before"):
        Connection().receive(frame(Kind.DATA, 0, 1, pack(">BI", 0, MESSAGE_BYTES_MAX)))


# ---- invalid input ----

PART = frame(Kind.DATA, 0, 1, message(b"part")[:-1])
TOO_LARGE = frame(0xBE, 0, 0, bytes(http2.FRAME_BYTES_MAX + 1))
EXPANDING = b"\x40\x01a\x64" + bytes(100) + b"\xbe" * 200
"""A header of 100 bytes, and 200 references to it."""
CONTINUED = frame(Kind.CONTINUATION, 0, 1, bytes(1 << 14))


@pytest.mark.parametrize(
    ("why", "data"),
    [
        ("a frame of 262,145 bytes", TOO_LARGE),
        ("a message of", frame(Kind.DATA, 0, 1, pack(">BI", 0, MESSAGE_BYTES_MAX + 1))),
        ("compressed", frame(Kind.DATA, 0, 1, message(b"zip", zipped=1))),
        ("the last message is truncated", PART + frame(Kind.HEADERS, 5, 1, literal(*WELL))),
        ("truncated SETTINGS frame", frame(Kind.SETTINGS, 0, 0, bytes(7))),
        ("frame size of 16,383 bytes is too small", setting(MAX_FRAME, 16_383)),
        ("window overflow", setting(INITIAL_WINDOW, MOST + 1)),
        ("window overflow", opening(1, 1) + opening(1, MOST)),
        ("window overflow", opening(0, 1) + opening(0, MOST)),
        ("padding is longer than the frame", frame(Kind.DATA, PADDED, 1, b"\4" + bytes(3))),
        ("padding is longer than the frame", frame(Kind.DATA, PADDED, 1)),
        ("padding is longer than the frame", frame(Kind.HEADERS, PADDED, 1, b"\1")),
        ("must be eight bytes", frame(Kind.PING, 0, 0, bytes(9))),
        ("must be four bytes", frame(Kind.WINDOW_UPDATE, 0, 0, bytes(3))),
        ("must be four bytes", frame(Kind.RST_STREAM, 0, 1, bytes(5))),
        ("more than one stream", frame(Kind.HEADERS, END_HEADERS, 3)),
        ("more than one stream", frame(Kind.DATA, 0, 3, message(b""))),
        ("more than one stream", frame(Kind.RST_STREAM, 0, 3, bytes(4))),
        ("without a HEADERS frame", frame(Kind.CONTINUATION, END_HEADERS, 1)),
        ("header block is too large", frame(Kind.HEADERS, 0, 1) + 5 * CONTINUED),
        ("not valid HPACK", frame(Kind.HEADERS, END_HEADERS, 1, b"\xff" * 9)),
        ("not valid HPACK", frame(Kind.HEADERS, END_HEADERS, 1, b"\xbe")),
        ("not valid HPACK", frame(Kind.HEADERS, END_HEADERS, 1, b"\0\1a\x81\xff")),
        ("headers of more than", frame(Kind.HEADERS, END_HEADERS, 1, EXPANDING)),
        ("not valid HPACK", frame(Kind.HEADERS, END_HEADERS, 1, b"\0\1a")),
        ("not valid HPACK", frame(Kind.HEADERS, END_HEADERS, 1, b"\0\1a\2b")),
    ],
)
def test_bad_bytes_are_refused_with_the_reason(why: str, data: bytes) -> None:
    client, _ = met()
    with pytest.raises(ProtocolError, match=why):
        client.receive(data)


def test_other_protocol_is_distinguished_from_an_oversized_frame() -> None:
    for greeting in (b"HTTP/1.1 400 Bad Request\r\n", b"SSH-2.0-OpenSSH_9.2\r\n"):
        with pytest.raises(ProtocolError, match="does not speak HTTP/2"):
            Connection().receive(greeting)


def test_oversized_frame_is_refused_from_its_header() -> None:
    client, _ = met()
    with pytest.raises(ProtocolError, match="a frame of"):
        client.receive(TOO_LARGE[:9])


@pytest.mark.parametrize("last", [frame(Kind.DATA, END_STREAM, 1), frame(Kind.HEADERS, 5, 1)])
def test_a_client_that_stops_within_a_message_is_refused(last: bytes) -> None:
    _, server = met()
    with pytest.raises(ProtocolError, match="the last message is truncated"):
        server.receive(PART + last)


def test_a_server_may_fail_within_a_message() -> None:
    client, server = met()
    server.end(Status(Code.INTERNAL, "lost it"))
    assert client.receive(PART + said(server)) == []
    assert client.status == Status(Code.INTERNAL, "lost it")


small = st.integers(0, 9) | st.integers(0, 255)
rubbish = st.builds(
    frame, small, small, st.integers(0, 3), st.binary(max_size=30) | st.binary().map(message)
)


def hears_or_refuses(connection: Connection, data: bytes) -> None:
    try:
        messages = connection.receive(data)
    except ProtocolError:
        return
    assert sum(map(len, messages)) <= len(data)
    assert len(said(connection)) <= 2 * len(data)  # only acknowledgements of pings and settings


@pytest.mark.slow
@given(st.binary(max_size=200), st.booleans())
def test_random_bytes_are_refused_or_buffered(data: bytes, is_client: bool) -> None:
    hears_or_refuses(met()[is_client], data)


@pytest.mark.slow
@given(st.lists(rubbish, max_size=9), st.booleans())
def test_random_frames_are_refused_or_ignored(data: list[bytes], is_client: bool) -> None:
    connection = met()[is_client]
    hears_or_refuses(connection, b"".join(data))
    connection.send(b"")


@pytest.mark.slow
@given(st.binary(max_size=200))
def test_random_header_block_is_refused_or_decoded(block: bytes) -> None:
    hears_or_refuses(met()[0], frame(Kind.HEADERS, END_HEADERS | END_STREAM, 1, block))


# ---- recognizing single-stream clients ----


def first_bytes(*, is_single: bool) -> bytes:
    client = Connection(is_single=is_single)
    client.open_request(PATH, "n1:7400")
    return said(client)


@pytest.mark.parametrize("announces", [True, False])
def test_single_stream_client_is_recognized_from_its_settings(
    announces: bool,
) -> None:
    data = first_bytes(is_single=announces)
    first, *_ = frames(data.removeprefix(PREFACE))
    known = len(PREFACE) + len(frame(*first))
    for size in range(len(data) + 1):
        assert is_single(data[:size]) is (None if size < known else announces)


@pytest.mark.parametrize(
    "first",
    [
        b"G",
        b"PRI * HTTP/1",
        PREFACE + frame(Kind.PING, 0, 0, bytes(8)),
        PREFACE + frame(Kind.SETTINGS, 0, 0, bytes(7)),
        PREFACE + frame(Kind.SETTINGS, 0, 0, bytes(6_000))[:9],
    ],
)
def test_other_clients_are_not_recognized_as_single_stream(first: bytes) -> None:
    assert is_single(first) is False
