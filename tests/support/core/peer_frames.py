"""Applies the limits of a real peer link to the fakes that carry messages between nodes.

A real link encodes messages as protobuf, sends at most `MESSAGE_BYTES_MAX` in one frame, and the
receiver rejects frames that it cannot decode. A fake that passes Python objects would hide a number
that is out of range, a malformed key or an oversized frame. The simulator encodes every frame with
the runtime's codec. The smaller in-memory clusters of the unit tests call `check_sendable`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from kvnode.core.base.commits import units
from kvnode.core.messages.events import Instant, PeerMessage
from kvnode.core.settings import Limits
from kvnode.runtime.clients.validation import Validator
from kvnode.runtime.peers.codec import PeerCodec, parse_frame
from kvnode.runtime.peers.link import payload
from kvproto.transport.messages import check_message_size
from tests.support.headers import Header, new_frame
from tests.unit.core.builders import CLUSTER_KEY, NOW, topology

_LIMITS = Limits()
_TOPOLOGY = topology()
_HEADER = Header(_TOPOLOGY.cluster_id, _TOPOLOGY.epoch, 0)


def _now() -> Instant:
    return NOW


_CODEC = PeerCodec(
    Validator(lambda: _TOPOLOGY, _LIMITS, cluster_key=CLUSTER_KEY, now_us=_now), _now
)


class Batch(NamedTuple):
    """Messages that travel as one frame."""

    messages: list[PeerMessage]
    is_bulk: bool


def batches(messages: Sequence[PeerMessage], limits: Limits) -> Iterator[Batch]:
    """Split messages into frames as a real link does. Each large message gets its own frame on the
    bulk stream, and the messages of a commit count as one.
    """
    queue: list[PeerMessage] = []
    size = 0
    for unit in units(messages):
        each = sum(map(payload, unit))
        if each > limits.bulk_bytes:
            yield Batch(unit, is_bulk=True)
            continue
        is_full = (
            size + each > limits.frame_bytes or len(queue) + len(unit) > limits.frame_operations
        )
        if queue and is_full:
            yield Batch(queue, is_bulk=False)
            queue, size = [], 0
        queue += unit
        size += each
    if queue:
        yield Batch(queue, is_bulk=False)


def check_sendable(messages: Sequence[PeerMessage]) -> None:
    """Encode and decode messages, and raise what a real sender or receiver would raise."""
    for batch in batches(messages, _LIMITS):
        data = _CODEC.encode(new_frame(_HEADER), batch.messages)
        check_message_size(len(data))
        frame = parse_frame(data)
        for decode in (
            _CODEC.requests,
            _CODEC.replies,
            _CODEC.background_requests,
            _CODEC.background_responses,
            _CODEC.control_events,
        ):
            decode(1, frame)
