"""Applies the client writes in a coordinator's frame, and acknowledges them in ranges.

A coordinator gives the writes of a batch consecutive ids, so one reply can acknowledge them all.
Every write gets exactly one reply, and writes are applied in the frame's order.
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
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.record import Encoded

_DONE = Status.DONE  # Looked up once, because access to enum members is slow.
_NOTHING = Encoded(b"")
_new = tuple.__new__  # Creates a named tuple twice as fast as its own constructor.


def apply_client_writes(
    replica: Replica, event: PeerRequests, now: Instant, out: Outbox, *, as_ranges: bool
) -> Iterator[ReplicaWrite]:
    """Apply and answer the frame's client writes. Yield its hints and repairs for the caller.

    Without `as_ranges`, each write gets a reply of its own, as version 0.1.0 requires.
    """
    ranges: list[list[int]] = []  # The first id, the last id, and whether any record is dirty.
    for write in event.writes:
        if write.stand_in_for or write.kind or not write.id:
            yield write
            continue
        reply = replica.on_write(write, now)
        is_dirty = reply.status is _DONE and replica.is_dirty(write.key)
        if reply.status or reply.record:
            out.send(event.sender, reply, durable=is_dirty)
        elif ranges and as_ranges and write.id == ranges[-1][1] + 1:
            ranges[-1][1:] = write.id, ranges[-1][2] or is_dirty
        else:
            ranges.append([write.id, write.id, is_dirty])
    for first, last, has_dirty in ranges:
        reply = _new(ReplicaWriteReply, (first, _DONE, _NOTHING, last - first))
        out.send(event.sender, reply, durable=bool(has_dirty))
