"""Which two streams are one client's: one for small messages, one for bulk.

Laws: a stream is of one pair, and keeps its part in it; of two that name the same part the later
one has it; what a lost bulk stream was to bring is asked anew, so its partner ends too.
Tests: tests/unit/runtime/clients/test_service.py. Source: docs/decisions/0019-large-values.md.
"""

from __future__ import annotations

from kvnode.runtime.clients.pipeline import ClientStream
from kvnode.runtime.clients.validation import InvalidOperation

_PAIR_BYTES = 16


class StreamPairs:
    """Those of one node's clients."""

    def __init__(self) -> None:
        self.streams: dict[bytes, dict[bool, ClientStream]] = {}
        """By the pair that they named, and whether they are bulk."""

    def enter(self, stream: ClientStream, pair: bytes, *, is_bulk: bool) -> None:
        """A stream says which pair it is of. Raises: Refused."""
        if len(pair) != _PAIR_BYTES:
            raise InvalidOperation(f"pair has {len(pair)} bytes; it must have {_PAIR_BYTES}")
        if stream.pair:
            # Else it could be its own bulk stream, and hand itself large answers without end.
            if stream.pair == pair and self.streams.get(pair, {}).get(is_bulk) is stream:
                return
            raise InvalidOperation("a stream is of one pair, and keeps its part in it")
        streams = self.streams.setdefault(pair, {})
        streams[is_bulk] = stream
        stream.pair = pair
        if False in streams:
            streams[False].bulk = streams.get(True)

    def leave(self, stream: ClientStream) -> None:
        """A stream has ended."""
        streams = self.streams.get(stream.pair, {})
        kept = {is_bulk: other for is_bulk, other in streams.items() if other is not stream}
        if False in kept:
            kept[False].bulk = kept.get(True)
            if stream.outgoing.has_lost:
                kept[False].end()  # some of that was asked there
        if kept:
            self.streams[stream.pair] = kept
        else:
            self.streams.pop(stream.pair, None)
