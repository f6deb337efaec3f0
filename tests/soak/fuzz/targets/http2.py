"""HTTP/2 frames, header blocks and gRPC messages, at either end of a connection.

Input: a byte that chooses the end, a byte for the size of the pieces, and the received bytes.
"""

from __future__ import annotations

from kvproto.transport import frames
from kvproto.transport.frames import Kind, ProtocolError, frame
from kvproto.transport.http2 import Connection
from kvproto.transport.status import Code, Status
from tests.soak.fuzz.inputs import pieces


def _end(*, is_client):
    connection = Connection()
    if is_client:
        connection.open_request("/kvnode.v1.KV/Pipeline", "node:1", authorization="Basic YTpi")
        connection.send(bytes(70_000))  # more than the first window, so that updates have an effect
    else:
        connection.send_settings()
    return connection


def seeds():
    client, server = Connection(), _end(is_client=False)
    client.open_request("/kvnode.v1.KV/Pipeline", "node:1", within_ms=5, cluster_id=b"c")
    client.send(b"request")
    client.ping()
    opening = b"".join(client.out).removeprefix(frames.PREFACE)
    server.receive(opening)
    server.send(b"response")
    server.end(Status(Code.NOT_FOUND, "caf\xe9"))
    more = [
        frame(Kind.DATA, frames.PADDED, 1, b"\x02\0\0\0\0\x01x\0\0"),
        frame(Kind.DATA, 0, 1, b"\0\0\0\0\x02x") + frame(Kind.DATA, frames.END_STREAM, 1, b"y"),
        frame(Kind.HEADERS, frames.PRIORITY, 1, bytes(5) + b"\x88")
        + frame(Kind.CONTINUATION, frames.END_HEADERS, 1, b"\x00\x01a\x82\x64\x02"),
        frame(Kind.RST_STREAM, 0, 1, b"\0\0\0\x08"),
        frame(Kind.GOAWAY, 0, 0, bytes(8)),
    ]
    return [b"\x01\x07" + b"".join(server.out), *(b"\x00\x03" + opening + each for each in more)]


def _receive(is_client, parts):
    """Return what the owner of a connection learns from these pieces; None if they are refused."""
    connection, messages = _end(is_client=is_client), []
    try:
        for part in parts:
            messages += connection.receive(part)
            if connection.status is not None:
                break
    except ProtocolError:
        return None
    assert sum(map(len, messages)) <= sum(map(len, parts))
    return (
        messages,
        connection.headers,
        connection.status,
        connection.has_peer_ended,
        connection.pong,
    )


def check(data):
    if len(data) < 2:
        return
    is_client, received = bool(data[0] & 1), data[2:]
    frames.is_single(frames.PREFACE + received)
    whole, cut = _receive(is_client, [received]), _receive(is_client, pieces(received, data[1]))
    assert whole == cut, "the result depends on how the network cut the bytes"
