"""Pairs up a client's two streams: one for small messages and one for large values.

Invariants:
- A stream belongs to one pair and never changes its role in it.
- If two streams claim the same role, the later one gets it.
- If a bulk stream ends with undelivered responses, its partner ends too, so that the client retries
  those requests.
"""

from __future__ import annotations

from kvnode.runtime.clients.pipeline import ClientStream
from kvnode.runtime.clients.validation import InvalidOperation

_PAIR_BYTES = 16


class StreamPairs:
    """Links each client's stream for small messages with its second stream for large values."""

    def __init__(self) -> None:
        self.streams: dict[bytes, dict[bool, ClientStream]] = {}
        """Client streams by pair id, and then by whether the stream is the one for large values."""

    def enter(self, stream: ClientStream, pair: bytes, *, is_bulk: bool) -> None:
        """Add a stream to a pair.

        Raises:
            InvalidOperation: The pair id is malformed, or the stream already has another pair or
                role.
        """
        if len(pair) != _PAIR_BYTES:
            raise InvalidOperation(
                "the id that pairs a client's two streams (for small and for large values) "
                f"has {len(pair)} bytes; it must have {_PAIR_BYTES}"
            )
        if stream.pair:
            # A stream that changed roles could become its own partner, and would then forward large
            # responses to itself forever.
            if stream.pair == pair and self.streams.get(pair, {}).get(is_bulk) is stream:
                return
            raise InvalidOperation(
                "a stream cannot change its pair id, or whether it is the pair's stream for "
                "large responses: open a new stream"
            )
        streams = self.streams.setdefault(pair, {})
        streams[is_bulk] = stream
        stream.pair = pair
        if False in streams:
            streams[False].bulk = streams.get(True)

    def leave(self, stream: ClientStream) -> None:
        """Remove a stream that has ended from its pair."""
        streams = self.streams.get(stream.pair, {})
        kept = {is_bulk: other for is_bulk, other in streams.items() if other is not stream}
        if False in kept:
            kept[False].bulk = kept.get(True)
            if stream.outgoing.has_lost:
                kept[False].end()  # some of the lost responses were requested on this stream
        if kept:
            self.streams[stream.pair] = kept
        else:
            self.streams.pop(stream.pair, None)
