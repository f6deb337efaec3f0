"""Tracks the HTTP/2 frames of a connection that is relayed to the grpcio server, without any I/O.

grpcio neither reports a connection's memory use nor can it send GOAWAY on a single connection. The
node does both itself from the frame headers: they show which calls are open, how much of a message
has arrived, and where a frame can be inserted. Payloads are not kept, and the server is left to
reject invalid frames. See RFC 9113 and the specification "gRPC over HTTP/2".
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvproto.transport.frames import (
    ACK,
    END_HEADERS,
    END_STREAM,
    HEAD,
    HEAD_BYTES,
    PADDED,
    PREFACE,
    Kind,
)
from kvproto.transport.frames import STREAM_ID_MAX as _ID_MASK
from kvproto.transport.messages import MESSAGE_HEAD

CALL_BYTES: Final = 48 << 10
"""The memory charged per open call: 13 KiB in gRPC, up to 16 KiB of metadata, a task and a
margin.
"""
_FRAME_BYTES = 128
"""The bytes charged per frame on top of its length, so that the number of frames is limited too."""
_DATA, _HEADERS, _RESET = int(Kind.DATA), int(Kind.HEADERS), int(Kind.RST_STREAM)
_CONTINUATION, _PING = int(Kind.CONTINUATION), int(Kind.PING)
_MESSAGE_HEAD_BYTES = MESSAGE_HEAD.size


@dataclass(slots=True)
class _Message:
    """A request message of which only a part has arrived."""

    head: bytes = b""
    missing: int = 0
    """The number of body bytes that are still missing. It is set once the header is complete."""
    received: int = 0


class RelayedCalls:
    """Tracks the open gRPC calls of one proxied connection, and estimates their memory use."""

    def __init__(self) -> None:
        self.allowance: int | None = None
        """The limit in bytes on `cost`. If it is None, there is no limit and `cost` is not
        updated.
        """
        self.cost = 0
        """The estimated bytes that the client's frames occupy in the gRPC server.

        The estimate falls only when the server ends a call, so a client cannot lower it by
        resetting calls.
        """
        self.is_stalled = False
        """Whether the client's next frame is held back because it would exceed the memory
        allowance.
        """
        self.open: dict[int, int] = {}
        """The estimated memory use in bytes of each open HTTP/2 stream, by stream id."""
        self.unanswered: set[int] = set()
        """The open streams whose response has not begun."""
        self.pings = 0
        """The pings that the client has not acknowledged. The relay adds its own."""
        self.last_stream = 0
        """The highest stream id that was passed to the server."""
        self.partial_bytes = 0
        """The total bytes received so far of incomplete request messages."""
        self.completed = 0
        """The number of request messages that arrived in pieces and are now complete."""
        self._messages: dict[int, _Message] = {}
        self.client_left = len(PREFACE)
        """The number of bytes from the client that precede its next frame header."""
        self._data_left = 0
        """How many of the `client_left` bytes are message data of the stream `_data_stream`."""
        self._data_stream = 0
        self._server_left = 0
        self._is_in_header_block = False
        self._has_server_spoken = False

    @property
    def can_insert(self) -> bool:
        """Whether the output to the client is at a point where the node may insert its own
        frame.
        """
        return self._has_server_spoken and not self._server_left and not self._is_in_header_block

    def from_client(self, data: bytes) -> int:
        """Parse bytes from the client, and return how many may be forwarded to the server.

        The caller must pass the remaining bytes again later.
        """
        at, end = self.client_left, len(data)
        if self._data_left:
            self._follow(self._data_stream, data, 0, min(self._data_left, end))
            self._data_left = max(0, self._data_left - end)
        self.is_stalled = False
        while end - at >= HEAD_BYTES:
            word, flags, stream = HEAD.unpack_from(data, at)
            size, kind, begin = word >> 8, word & 0xFF, at + HEAD_BYTES
            stream &= _ID_MASK
            if kind == _DATA and flags & PADDED and size and begin == end:
                break  # The length of the padding is still to come.
            is_new = kind == _HEADERS and stream > self.last_stream
            if self.allowance is not None and not self._charge(stream, size, is_new=is_new):
                break
            at = begin + size
            if is_new:
                self.last_stream = stream
                self.unanswered.add(stream)
                if stream not in self.open:
                    self.open[stream] = 0
            elif kind == _DATA and size and stream in self.open:
                self._take_data(stream, data, begin, at, flags)
            elif kind == _RESET:
                self._end(stream)
            elif kind == _PING and flags & ACK and self.pings:
                self.pings -= 1
        self.client_left = at - end if at > end else 0
        return end if at > end else at

    def from_server(self, data: bytes, *, until_gap: bool = False) -> int:
        """Parse bytes from the server, and return how many may be forwarded to the client.

        The caller must pass the remaining bytes again later. With `until_gap`, stop at the first
        point where a frame can be inserted.
        """
        at, end = self._server_left, len(data)
        while end - at >= HEAD_BYTES:
            if until_gap and self._has_server_spoken and not self._is_in_header_block:
                break
            word, flags, stream = HEAD.unpack_from(data, at)
            kind = word & 0xFF
            at += HEAD_BYTES + (word >> 8)
            self._has_server_spoken = True
            if kind in (_HEADERS, _CONTINUATION):
                self._is_in_header_block = not flags & END_HEADERS
                self.unanswered.discard(stream)
            elif kind == _PING and not flags & ACK:
                self.pings += 1
            if kind == _RESET or (kind == _HEADERS and flags & END_STREAM):
                self.cost -= self._end(stream)
        self._server_left = at - end if at > end else 0
        return end if at > end else at

    def _charge(self, stream: int, size: int, *, is_new: bool) -> bool:
        """Add a frame's memory cost to the total, or return False if it would exceed the
        allowance.
        """
        assert self.allowance is not None
        cost = size + _FRAME_BYTES + (CALL_BYTES if is_new else 0)
        if self.cost + cost > self.allowance:
            self.is_stalled = True
            return False
        self.cost += cost
        if is_new or stream in self.open:
            self.open[stream] = self.open.get(stream, 0) + cost
        return True

    def _end(self, stream: int) -> int:
        """Stop tracking a stream, and return the bytes of memory that were charged for it."""
        self.unanswered.discard(stream)
        if stream in self._messages:
            self.partial_bytes -= self._messages.pop(stream).received
        return self.open.pop(stream, 0)

    def _take_data(self, stream: int, data: bytes, begin: int, stop: int, flags: int) -> None:
        """Follow a DATA frame whose payload is `data[begin:stop]`, which may be incomplete."""
        if flags & PADDED:
            begin, stop = begin + 1, stop - data[begin]
        end = len(data)
        if begin + _MESSAGE_HEAD_BYTES <= stop <= end and stream not in self._messages:
            _, length = MESSAGE_HEAD.unpack_from(data, begin)
            if begin + _MESSAGE_HEAD_BYTES + length == stop:
                return  # The usual case: the frame is one whole message.
        self._data_stream, self._data_left = stream, max(0, stop - end)
        self._follow(stream, data, begin, min(stop, end))

    def _follow(self, stream: int, data: bytes, at: int, end: int) -> None:
        """Update a stream's partly received message with the payload `data[at:end]`."""
        while at < end and stream in self.open:
            message = self._messages.setdefault(stream, _Message())
            if len(message.head) < _MESSAGE_HEAD_BYTES:
                size = min(_MESSAGE_HEAD_BYTES - len(message.head), end - at)
                message.head += data[at : at + size]
                if len(message.head) == _MESSAGE_HEAD_BYTES:
                    _, message.missing = MESSAGE_HEAD.unpack(message.head)
            else:
                size = min(message.missing, end - at)
                message.missing -= size
            at += size
            message.received += size
            self.partial_bytes += size
            if len(message.head) == _MESSAGE_HEAD_BYTES and not message.missing:
                self.partial_bytes -= self._messages.pop(stream).received
                self.completed += 1
