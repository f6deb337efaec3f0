"""Carries calls and notices between the Redis front ends of two nodes.

A *call* is a request that gets one response. A *notice* is a few bytes that get none. Both are
opaque here (the Redis front end defines them), and both use the bulk
stream. Long messages travel in pieces and take turns, so they delay neither short ones nor the
replication of large values.

Invariants:
- A request is sent at most once, and its caller learns whether any of it was sent.
- A peer whose release does not know calls gets none.
- The bytes that wait to be sent or to be completed are bounded, in each direction.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from kvnode.runtime.clock import Clock, Timer
from kvnode.runtime.peers.codec import BadFrame
from kvproto import peer_pb2

CALL_BYTES_MAX = 160 << 20
"""The longest request or response."""
STREAM_BYTES_MAX = 256 << 20
"""The most bytes of unfinished messages in one direction of a stream."""
PIECE_BYTES = 128 << 10
"""A frame takes no further piece once it has this many bytes, and no piece is longer."""
NOTICES_MAX = 16_384
"""The most notices that wait for one peer. Further ones are dropped."""
_RECENT_US = 10_000
"""For this long, a response counts as proof that the peer is running."""
_OVERHEAD_BYTES = 256
"""The memory that a message needs besides its bytes."""
NO_RESPONSE: Final = b""
"""Stands for a response that was lost, came too late or did not fit into its queue."""
OVERDUE: Final = b""
"""Stands for a request that has waited through a pause of the process, and must be declined."""

OnResponse = Callable[[bytes | None], None]
"""Gets the response, `NO_RESPONSE`, or None if nothing of the request has left this node."""
Respond = Callable[[bytes], bool]
"""Takes the response to a call. It returns False if the response can no longer be sent."""
IsAbandoned = Callable[[], bool]
"""Returns whether a call's link has closed, so that its caller may have repeated it elsewhere."""


class Pieces:
    """One end of a bulk stream, which cuts outgoing messages up and joins incoming ones.

    Args:
        request_frame: Makes the stream write a frame, for which it calls `fill`.
    """

    def __init__(self, request_frame: Callable[[], None]) -> None:
        self._request_frame = request_frame
        self._unsent: OrderedDict[int, tuple[bytes, int]] = OrderedDict()
        """For each call's id, the message and the number of its bytes that have been sent."""
        self._partial: dict[int, bytearray] = {}
        self._unsent_bytes = self._partial_bytes = 0

    def offer(self, call_id: int, message: bytes) -> bool:
        """Queue a message if it fits, and return whether it did."""
        size = self._unsent_bytes + len(message) + _OVERHEAD_BYTES
        # The last part of the limit is kept for empty messages, which report the failure.
        most = STREAM_BYTES_MAX - (PIECE_BYTES if message else 0)
        if len(message) > CALL_BYTES_MAX or size > most or call_id in self._unsent:
            return False
        self._unsent[call_id], self._unsent_bytes = (message, 0), size
        self._request_frame()
        return True

    def withdraw(self, call_id: int) -> bool:
        """Drop a message if none of it has been sent, and return whether that was so."""
        message, sent = self._unsent.get(call_id, (b"", 1))
        if not sent:
            del self._unsent[call_id]
            self._unsent_bytes -= len(message) + _OVERHEAD_BYTES
        return not sent

    def fill(self, frame: peer_pb2.PeerFrame) -> None:
        """Move the next pieces into a frame."""
        taken = 0
        while self._unsent and taken < PIECE_BYTES:
            call_id, (message, sent) = self._unsent.popitem(last=False)
            piece = message[sent : sent + PIECE_BYTES]
            if has_more := sent + len(piece) < len(message):
                self._unsent[call_id] = message, sent + len(piece)
            else:
                self._unsent_bytes -= len(message) + _OVERHEAD_BYTES
            frame.call_pieces.add(id=call_id, data=piece, more=has_more)
            taken += len(piece) + _OVERHEAD_BYTES
        if self._unsent:
            self._request_frame()

    def take(self, frame: peer_pb2.PeerFrame) -> list[tuple[int, bytes]]:
        """Return the ids and the messages that a frame completes.

        Raises:
            BadFrame: The peer has exceeded a limit.
        """
        if len(frame.call_pieces) > PIECE_BYTES // _OVERHEAD_BYTES:
            raise BadFrame(f"a frame has too many pieces of calls: {len(frame.call_pieces):,}")
        complete = []
        for piece in frame.call_pieces:
            data = piece.data
            if piece.more:
                self._partial_bytes += len(data)
                if len(data) != PIECE_BYTES or self._partial_bytes > STREAM_BYTES_MAX:
                    raise BadFrame("an unfinished call is too long, or has a piece of a wrong size")
                self._partial.setdefault(piece.id, bytearray()).extend(data)
                continue
            if (earlier := self._partial.pop(piece.id, None)) is not None:
                self._partial_bytes -= len(earlier)
                data = b"".join((earlier, data))
            complete.append((piece.id, data))
        return complete

    def respond(self, call_id: int, response: bytes) -> None:
        """Queue a response, or `NO_RESPONSE` if it does not fit."""
        if not self.offer(call_id, response):
            self.offer(call_id, NO_RESPONSE)


class OutgoingCalls:
    """This node's calls and notices to one peer.

    Args:
        clock: Times the calls.
        request_frame: Makes the bulk stream write a frame, for which it calls `fill`.
    """

    def __init__(self, clock: Clock, request_frame: Callable[[], None]) -> None:
        self._clock, self._request_frame = clock, request_frame
        self._pieces = Pieces(request_frame)
        self._pending: dict[int, tuple[OnResponse, Timer]] = {}
        self._notices: dict[bytes, None] = {}
        self._last_id = 0
        self.optional: dict[int, None] = {}
        """The ids of the pending calls that end as soon as the peer is suspected."""
        self.responded_us = -_RECENT_US
        """When the peer last responded to a call or another request. The link sets this."""

    @property
    def has_just_responded(self) -> bool:
        """Whether the peer has responded so recently that it is very probably still running."""
        return self._clock.now_us() - self.responded_us < _RECENT_US

    @property
    def are_pending(self) -> bool:
        """Whether any call waits for its response."""
        return bool(self._pending)

    def call(
        self,
        request: bytes,
        timeout_s: float,
        on_response: OnResponse,
        *,
        is_optional: bool = False,
    ) -> None:
        """Send a request. `on_response` is called exactly once, and must only schedule work.

        The caller of an optional call can do without the response of a suspected peer.
        """
        self._last_id = call_id = self._last_id + 1
        if is_optional:  # This comes first, because the stream may write the frame at once.
            self.optional[call_id] = None
        if self._pieces.offer(call_id, request):
            timer = self._clock.call_later(timeout_s, lambda: self._abandon(call_id))
            self._pending[call_id] = on_response, timer
        else:
            self.optional.pop(call_id, None)
            on_response(None)

    def notify(self, notice: bytes) -> None:
        """Send a notice, unless an equal one is still waiting."""
        if len(self._notices) < NOTICES_MAX:
            self._notices[notice] = None
            self._request_frame()

    def fill(self, frame: peer_pb2.PeerFrame) -> None:
        """Move the waiting notices and the next pieces of requests into a frame."""
        if self._notices:
            frame.notices.extend(self._notices)
            self._notices.clear()
        self._pieces.fill(frame)

    def take(self, frame: peer_pb2.PeerFrame) -> None:
        """Deliver the responses that a frame completes.

        Raises:
            BadFrame: The peer has exceeded a limit.
        """
        for call_id, response in self._pieces.take(frame):
            self._end(call_id, response)

    def on_suspected(self) -> None:
        """End the optional calls, because the peer does not respond."""
        for call_id in list(self.optional):
            self._abandon(call_id)

    def on_lost(self, *, is_stream_lost: bool) -> None:
        """End all calls, because the link is lost. The bulk stream may have survived."""
        for call_id in list(self._pending):
            self._abandon(call_id)
        self._notices.clear()
        if is_stream_lost:
            self._pieces = Pieces(self._request_frame)

    def _abandon(self, call_id: int) -> None:
        self._end(call_id, None if self._pieces.withdraw(call_id) else NO_RESPONSE)

    def _end(self, call_id: int, response: bytes | None) -> None:
        if (pending := self._pending.pop(call_id, None)) is not None:
            on_response, timer = pending
            timer.cancel()
            self.optional.pop(call_id, None)
            on_response(response)
