"""Keeps the calls that a client has cancelled during a pause of this process from running.

The gRPC server counts a call's timeout from when it reads the call, and can start the call before
it has read the cancellation. After a pause, a relay therefore holds its client's frames until the
client has acknowledged two pings. It then has every cancellation from before the first ping. One
ping would not do, because a client may send the acknowledgement ahead of its queued frames.

This module performs no I/O.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from kvproto.transport.frames import ACK, HEAD, HEAD_BYTES, STREAM_ID_MAX, Kind, frame

_PAYLOAD: Final = b"resuming"
PING: Final = frame(Kind.PING, 0, 0, _PAYLOAD)
_ACKNOWLEDGEMENT: Final = frame(Kind.PING, ACK, 0, _PAYLOAD)
_PINGS: Final = 2


class Backlog:
    """The input of one relayed connection since a pause.

    Args:
        offset: The number of bytes that precede the first frame header.
    """

    def __init__(self, offset: int) -> None:
        self._data = bytearray()
        self._first = self._next = offset
        """The positions of the first frame, and of the first incomplete one."""
        self._cancelled: set[int] = set()
        self._sent = self._acknowledged = 0

    def __len__(self) -> int:
        """Return the number of bytes that are held."""
        return len(self._data)

    @property
    def is_complete(self) -> bool:
        """Whether it has all cancellations that the client made during the pause."""
        return self._acknowledged >= _PINGS

    def add(self, data: bytes) -> bool:
        """Hold more of the client's bytes, and return whether `PING` must now be sent."""
        self._data += data
        while (found := self._frame_at(self._next)) is not None:
            kind, stream, end = found
            if kind == Kind.RST_STREAM:
                self._cancelled.add(stream)
            elif kind == Kind.PING and self._data[self._next : end] == _ACKNOWLEDGEMENT:
                self._acknowledged += 1
            self._next = end
        must_ping = self._sent <= self._acknowledged < _PINGS
        self._sent += must_ping
        return must_ping

    def release(self) -> bytes:
        """Return the held bytes, in which a cancelled call's messages follow its cancellation.

        The server then discards them. Leaving them out would shrink the flow-control window.
        """
        data, at = self._data, self._first
        result = data[:at]
        postponed: defaultdict[int, bytearray] = defaultdict(bytearray)
        while (found := self._frame_at(at)) is not None:
            kind, stream, end = found
            is_early = kind == Kind.DATA and stream in self._cancelled
            (postponed[stream] if is_early else result).extend(data[at:end])
            if kind == Kind.RST_STREAM:
                self._cancelled.discard(stream)
                result += postponed.pop(stream, b"")
            at = end
        return bytes(result + data[at:])

    def _frame_at(self, at: int) -> tuple[int, int, int] | None:
        """Return a frame's type, stream id and end, or None if the frame is incomplete."""
        if len(self._data) < at + HEAD_BYTES:
            return None
        word, _, stream = HEAD.unpack_from(self._data, at)
        end = at + HEAD_BYTES + (word >> 8)
        return (word & 0xFF, stream & STREAM_ID_MAX, end) if end <= len(self._data) else None
