"""gRPC's messages, put together from whatever pieces a stream brings.

Laws: messages keep their order and come whole, however their bytes are cut; what is kept of one
stays in proportion to its length, however small its pieces are.
Tests: tests/unit/test_messages.py. Source: gRPC over HTTP/2 (PROTOCOL-HTTP2.md).
Left out: compressed messages, which are refused.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from kvproto.frames import ProtocolError

MESSAGE_BYTES_MAX: Final = 50 << 20
"""Above the largest answer: all that a record holds (32 MiB), of which the newest value comes twice
(16 MiB), with contexts, and a topology beside it."""
MESSAGE_HEAD: Final = Struct(">BI")
"""Whether it is compressed, and its length."""

_IN_ITS_HEAD = -1
_SMALL_BYTES = 1 << 14
"""Smaller pieces are put together at once: each object that is kept has a cost of its own."""


def check_message_size(length: int) -> None:
    """Assert that a stream can carry a message of this many bytes. A longer one is a bug."""
    assert length <= MESSAGE_BYTES_MAX, f"a message of {length:,} bytes is too large to send"


class Messages:
    """The messages of one stream, as they come. Cost: a copy of each byte; of small pieces, two."""

    __slots__ = ("_head", "_missing", "_parts", "kept")

    def __init__(self) -> None:
        self._head = b""
        self._missing = _IN_ITS_HEAD
        """Bytes that the message still lacks."""
        self._parts: list[bytearray | memoryview] = []
        self.kept = 0
        """Bytes that have arrived of the incomplete message."""

    @property
    def is_between(self) -> bool:
        """Whether no message has come in part."""
        return self._missing == _IN_ITS_HEAD and not self._head

    def take(self, piece: bytes) -> list[bytes]:
        """Return the messages that a piece completes. Raises: ProtocolError."""
        whole: list[bytes] = []
        view, at = memoryview(piece), 0
        while True:
            if self._missing == _IN_ITS_HEAD:
                at = self._take_head(piece, at)
                if self._missing == _IN_ITS_HEAD:
                    return whole
            part = view[at : at + self._missing]
            at += len(part)
            self._missing -= len(part)
            self._keep(part)
            if self._missing:
                self.kept += len(part)
                return whole
            whole.append(b"".join(self._parts))
            self._parts.clear()
            self.kept = 0
            self._missing = _IN_ITS_HEAD

    def _take_head(self, piece: bytes, at: int) -> int:
        """Read on in a message's head; return where that ends, or the piece."""
        begun = len(self._head)
        self._head += piece[at : at + MESSAGE_HEAD.size - begun]
        at += len(self._head) - begun
        if len(self._head) == MESSAGE_HEAD.size:
            zipped, size = MESSAGE_HEAD.unpack(self._head)
            if zipped:
                raise ProtocolError("compressed messages are not taken")
            if size > MESSAGE_BYTES_MAX:
                raise ProtocolError(
                    f"a message of {size:,} bytes; at most {MESSAGE_BYTES_MAX:,} go"
                )
            self._head, self._missing = b"", size
        return at

    def _keep(self, part: memoryview) -> None:
        if len(part) >= _SMALL_BYTES:
            self._parts.append(part)
        elif self._parts and isinstance(self._parts[-1], bytearray):
            self._parts[-1] += part
        elif part:
            self._parts.append(bytearray(part))
