"""Encodes and decodes HTTP/2 frame headers and control frames (RFC 9113, sections 3.4, 4.1 and
6).
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEAD_BYTES: Final = 9


class Kind(IntEnum):
    """The frame types of RFC 9113, section 6."""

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
"""Frame flags."""
HEADER_TABLE, ENABLE_PUSH, INITIAL_WINDOW, MAX_FRAME = 1, 2, 4, 5
"""The identifiers of parameters in an HTTP/2 SETTINGS frame."""
SINGLE: Final = 0x6B76
"""The id of kvnode's own HTTP/2 setting, which announces that a connection has only one stream.

Other HTTP/2 implementations ignore it.
"""

_SETTINGS_BYTES_MAX = 1 << 10
"""The size limit in bytes for a client's first SETTINGS frame, which `is_single` inspects."""

HEAD: Final = Struct(">IBI")
"""The layout of an HTTP/2 frame header: length and type in one 32-bit word, flags, stream id."""
_setting = Struct(">HI")
_NUMBER_MOST = (1 << 31) - 1
STREAM_ID_MAX: Final = _NUMBER_MOST


class ProtocolError(Exception):
    """The peer violated HTTP/2 or gRPC, or exceeded a size limit."""


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Encode a frame."""
    return HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


def goaway(last_stream: int) -> bytes:
    """Return a GOAWAY frame without an error. Streams above `last_stream` were not processed."""
    return frame(Kind.GOAWAY, 0, 0, last_stream.to_bytes(4, "big") + bytes(4))


def settings_frame(values: dict[int, int]) -> bytes:
    """Encode a SETTINGS frame."""
    return frame(Kind.SETTINGS, 0, 0, b"".join(_setting.pack(*each) for each in values.items()))


def settings(payload: bytes) -> dict[int, int]:
    """Decode the payload of a SETTINGS frame, or raise ProtocolError."""
    if len(payload) % _setting.size:
        raise ProtocolError("truncated SETTINGS frame")
    return dict(_setting.iter_unpack(payload))


def is_single(first: bytes) -> bool | None:
    """Return whether a client's first bytes announce a connection with only one HTTP/2 stream.

    Return None if more bytes are needed to decide.
    """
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
    except ProtocolError:  # leave the error to the general gRPC server
        return False


def number(payload: bytes) -> int:
    """Decode a payload that is one 31-bit number, or raise ProtocolError."""
    if len(payload) != 4:
        raise ProtocolError("the frame's payload must be four bytes")
    return int.from_bytes(payload, "big") & _NUMBER_MOST


def unpadded(payload: bytes) -> bytes:
    """Return a payload without its padding, or raise ProtocolError."""
    if not payload or payload[0] >= len(payload):
        raise ProtocolError("the padding is longer than the frame")
    return payload[1 : len(payload) - payload[0]]
