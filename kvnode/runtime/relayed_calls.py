"""Follows the HTTP/2 frames of a connection that is relayed to the grpcio server, without any I/O.

That server does not report what a connection costs it, and cannot be asked to send GOAWAY on one
connection. The frame headers are enough to do both: they show which calls are open, how much of a
message has arrived, and where the node can insert a frame. Payloads are not kept, and it is left to
the server to reject invalid frames. See RFC 9113 and the specification "gRPC over HTTP/2".
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvproto.frames import END_HEADERS, END_STREAM, HEAD, HEAD_BYTES, PADDED, PREFACE, Kind
from kvproto.frames import STREAM_ID_MAX as _ID_MASK
from kvproto.messages import MESSAGE_HEAD

CALL_BYTES: Final = 48 << 10
"""What an open call costs: 13 KiB in gRPC's core, up to 16 KiB of metadata, a task and a margin."""
_FRAME_BYTES = 128
"""Charged for each frame besides its length, so that an allowance also limits their number."""
_DATA, _HEADERS, _RESET = int(Kind.DATA), int(Kind.HEADERS), int(Kind.RST_STREAM)
_CONTINUATION = int(Kind.CONTINUATION)
_MESSAGE_HEAD_BYTES = MESSAGE_HEAD.size


@dataclass(slots=True)
class _Message:
    """A request message of which only a part has arrived."""

    head: bytes = b""
    missing: int = 0
    """Bytes of its body that are still to come, once the head is complete."""
    received: int = 0


class RelayedCalls:
    """The calls on one relayed connection."""

    def __init__(self) -> None:
        self.allowance: int | None = None
        """The most that `cost` may reach. None: there is no limit, and `cost` is not updated."""
        self.cost = 0
        """The memory that the client's frames may occupy in the server. It falls only when the
        server ends a call: a client cannot make room by resetting calls."""
        self.is_stalled = False
        """Whether the next frame of the client did not fit into the allowance."""
        self.open: dict[int, int] = {}
        """The ids of the open streams, each with its share of `cost`."""
        self.last_stream = 0
        """The highest stream id that was passed to the server."""
        self.partial_bytes = 0
        """The bytes of request messages that have begun and are not complete."""
        self.completed = 0
        """How many messages were completed after having been counted in `partial_bytes`."""
        self._messages: dict[int, _Message] = {}
        self._client_left = len(PREFACE)
        """Bytes until the client's next frame head."""
        self._data_left = 0
        """Of those, the bytes that belong to messages of `_data_stream`."""
        self._data_stream = 0
        self._server_left = 0
        self._is_in_header_block = False
        self._has_server_spoken = False

    @property
    def can_insert(self) -> bool:
        """Whether a frame may follow what has been passed to the client so far."""
        return self._has_server_spoken and not self._server_left and not self._is_in_header_block

    def from_client(self, data: bytes) -> int:
        """Return how many bytes may be passed to the server. Offer the rest again later."""
        at, end = self._client_left, len(data)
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
                if stream not in self.open:
                    self.open[stream] = 0
            elif kind == _DATA and size and stream in self.open:
                self._take_data(stream, data, begin, at, flags)
            elif kind == _RESET:
                self._end(stream)
        self._client_left = at - end if at > end else 0
        return end if at > end else at

    def from_server(self, data: bytes, *, until_gap: bool = False) -> int:
        """Return how many bytes may be passed to the client. Offer the rest again later.

        With `until_gap`, stop at the first place where a frame can be inserted.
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
            if kind == _RESET or (kind == _HEADERS and flags & END_STREAM):
                self.cost -= self._end(stream)
        self._server_left = at - end if at > end else 0
        return end if at > end else at

    def _charge(self, stream: int, size: int, *, is_new: bool) -> bool:
        """Add the cost of a frame, if it fits into the allowance."""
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
        """Forget a stream, and return its share of the cost."""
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
        """Count `data[at:end]` towards the messages of a stream."""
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
