"""HTTP/2's frames: their heads, and what the smallest of them say.

Tests: tests/unit/test_http2.py. Source: RFC 9113, sections 3.4, 4.1 and 6.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEAD_BYTES: Final = 9


class Kind(IntEnum):
    """Frames, by RFC 9113, section 6."""

    DATA = 0
    HEADERS = 1
    RST_STREAM = 3
    SETTINGS = 4
    PING = 6
    GOAWAY = 7
    WINDOW_UPDATE = 8
    CONTINUATION = 9


ACK = END_STREAM = 0x1
END_HEADERS, PADDED, PRIORITY = 0x4, 0x8, 0x20
"""Flags."""
HEADER_TABLE, ENABLE_PUSH, INITIAL_WINDOW, MAX_FRAME = 1, 2, 4, 5
"""Settings."""
SINGLE: Final = 0x6B76
"""A setting of ours, which others pass over: this connection carries one stream, of this form."""

_SETTINGS_BYTES_MAX = 1 << 10
"""Of the first, while nothing is known of who says them."""

HEAD: Final = Struct(">IBI")
"""Length and kind in one word, flags, stream."""
_setting = Struct(">HI")
_NUMBER_MOST = (1 << 31) - 1
STREAM_ID_MAX: Final = _NUMBER_MOST


class ProtocolError(Exception):
    """The other side does not speak HTTP/2, or not gRPC, or says too much."""


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Return a frame."""
    return HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


def goaway(last_stream: int) -> bytes:
    """Return a GOAWAY frame without an error. Streams above `last_stream` were not processed."""
    return frame(Kind.GOAWAY, 0, 0, last_stream.to_bytes(4, "big") + bytes(4))


def say_settings(said: dict[int, int]) -> bytes:
    """Return a SETTINGS frame."""
    return frame(Kind.SETTINGS, 0, 0, b"".join(_setting.pack(*each) for each in said.items()))


def settings(payload: bytes) -> dict[int, int]:
    """Return what a SETTINGS frame says. Raises: ProtocolError."""
    if len(payload) % _setting.size:
        raise ProtocolError("settings are cut off")
    return dict(_setting.iter_unpack(payload))


def is_single(first: bytes) -> bool | None:
    """Return whether a client's first bytes announce a single stream; None: more must come."""
    begin = len(PREFACE) + HEAD_BYTES
    if first[: len(PREFACE)] != PREFACE[: len(first)]:
        return False
    if len(first) < begin:
        return None
    word, _, _ = HEAD.unpack_from(first, len(PREFACE))
    size = word >> 8
    if word & 0xFF != Kind.SETTINGS or size > _SETTINGS_BYTES_MAX:
        return False
    if len(first) < begin + size:
        return None
    try:
        return SINGLE in settings(first[begin : begin + size])
    except ProtocolError:  # which is for others to answer
        return False


def number(payload: bytes) -> int:
    """Return the number that is all of a payload. Raises: ProtocolError."""
    if len(payload) != 4:
        raise ProtocolError("a frame that has not four bytes")
    return int.from_bytes(payload, "big") & _NUMBER_MOST


def unpadded(payload: bytes) -> bytes:
    """Return a payload without its padding. Raises: ProtocolError."""
    if not payload or payload[0] >= len(payload):
        raise ProtocolError("more padding than frame")
    return payload[1 : len(payload) - payload[0]]
