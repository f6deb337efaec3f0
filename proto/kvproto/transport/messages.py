"""Reassembles gRPC messages from the fragments in which a stream delivers them.

Compressed messages are refused. See gRPC's PROTOCOL-HTTP2.md.

Invariants:
- Messages are delivered whole and in order, however their bytes are split.
- The memory for a message is proportional to its length, however small its fragments are.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from kvproto.transport.frames import ProtocolError

MESSAGE_BYTES_MAX: Final = 50 << 20
"""The message size limit. It allows for the largest response: a full record (32 MiB), its newest
value a second time (16 MiB), contexts and a topology.
"""
MESSAGE_HEAD: Final = Struct(">BI")
"""A message header: the compressed flag and the length."""

_IN_ITS_HEAD = -1
_SMALL_BYTES = 1 << 14
"""Fragments below this size are concatenated at once, to avoid the overhead of many objects."""


def check_message_size(length: int) -> None:
    """Assert that a stream can carry a message of this many bytes. A longer one is a bug."""
    assert length <= MESSAGE_BYTES_MAX, f"a message of {length:,} bytes is too large to send"


class Messages:
    """Reassembles the messages of one stream. Each byte is copied once, or twice in small
    fragments.
    """

    __slots__ = ("_head", "_missing", "_parts", "is_between", "kept")

    def __init__(self) -> None:
        self._head = b""
        self._missing = _IN_ITS_HEAD
        """The number of bytes that the current message still needs."""
        self._parts: list[bytearray | memoryview] = []
        self.kept = 0
        """The number of bytes received so far of the incomplete message."""
        self.is_between = True
        """Whether the stream is at a message boundary, with no message partly received."""

    def take(self, piece: bytes | memoryview) -> list[bytes]:
        """Return the messages that a fragment completes, or raise ProtocolError."""
        whole: list[bytes] = []
        view, at = memoryview(piece), 0
        while True:
            if self._missing == _IN_ITS_HEAD:
                at = self._take_head(piece, at)
                if self._missing == _IN_ITS_HEAD:
                    self.is_between = not self._head
                    return whole
            part = view[at : at + self._missing]
            at += len(part)
            self._missing -= len(part)
            self._keep(part)
            if self._missing:
                self.kept += len(part)
                self.is_between = False
                return whole
            whole.append(b"".join(self._parts))
            self._parts.clear()
            self.kept = 0
            self._missing = _IN_ITS_HEAD

    def _take_head(self, piece: bytes | memoryview, at: int) -> int:
        """Consume bytes of a message header, and return the offset after them."""
        begun = len(self._head)
        self._head += piece[at : at + MESSAGE_HEAD.size - begun]
        at += len(self._head) - begun
        if len(self._head) == MESSAGE_HEAD.size:
            zipped, size = MESSAGE_HEAD.unpack(self._head)
            if zipped:
                raise ProtocolError("compressed messages are not supported")
            if size > MESSAGE_BYTES_MAX:
                raise ProtocolError(
                    f"a message of {size:,} bytes exceeds the limit of {MESSAGE_BYTES_MAX:,}"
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
