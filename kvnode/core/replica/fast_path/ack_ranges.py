"""The common writes of a frame: taken one after another, and acknowledged together.

Laws: each write is acknowledged once, with its neighbours if their ids follow and the sender takes
such answers; what is no common one comes in its turn, since it may be of the same key.
Tests: tests/unit/core/replica/fast_path/test_ack_ranges.py.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvnode.core.messages import (
    Instant,
    Outbox,
    PeerRequests,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.replica.fast_path.apply import FastPath
from kvnode.core.versions.record import Encoded

_NOTHING = Encoded(b"")


def take_common(
    replica: FastPath, event: PeerRequests, now: Instant, out: Outbox, *, as_ranges: bool
) -> Iterator[ReplicaWrite]:
    """Take and answer the common writes of a frame; yield the others, each in its turn."""
    first = last = 0
    durable = False
    for write in event.writes:
        if write.stand_in_for or now > write.deadline_us or not replica.take(write):
            yield write
            continue
        if not first or write.id != last + 1 or not as_ranges:
            if first:
                _answer(event, first, last, out, durable=durable)
            first, durable = write.id, False
        last = write.id
        durable = durable or replica.is_dirty(write.key)
    if first:
        _answer(event, first, last, out, durable=durable)


def _answer(event: PeerRequests, first: int, last: int, out: Outbox, *, durable: bool) -> None:
    reply = ReplicaWriteReply(first, Status.DONE, _NOTHING, last - first)
    out.send(event.sender, reply, durable=durable)
