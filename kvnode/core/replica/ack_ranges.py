"""Applies the ordinary puts in a batch from a coordinator, and acknowledges ranges of their ids.

A coordinator gives the writes of a batch consecutive ids, so one reply can acknowledge them all. A
range contains only ordinary puts: writes that leave the key with the coordinator's single version.
That includes the states that increments produce. It excludes touches, because a replica cannot
distinguish one from a read repair or a job's repair, whose sender expects a reply of its own.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvnode.core.messages.events import (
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


def apply_ordinary_puts(
    replica: Replica, event: PeerRequests, now: Instant, out: Outbox
) -> Iterator[ReplicaWrite]:
    """Apply and acknowledge the puts that can take the fast path, which decodes no record.

    All other writes are yielded in order, for the caller to apply.
    """
    # Each range is [first id, last id, whether any of its records is not yet synced to disk,
    # whether the replica is unproven for its keys].
    ranges: list[list[int]] = []
    for write in event.writes:
        is_due = write.id and not (write.kind or write.fallback_for) and now <= write.deadline_us
        is_unproven = replica.proofs.is_missed and replica.may_lack_writes(write.key)
        if not (is_due and replica.accept_single(write)):
            yield write
        elif ranges and write.id == ranges[-1][1] + 1 and is_unproven == ranges[-1][3]:
            ranges[-1][1:3] = write.id, ranges[-1][2] or replica.is_dirty(write.key)
        else:
            ranges.append([write.id, write.id, replica.is_dirty(write.key), is_unproven])
    for first, last, has_dirty, unproven in ranges:
        reply = ReplicaWriteReply(first, _DONE, _NOTHING, last - first, bool(unproven))
        out.send(event.sender, reply, durable=bool(has_dirty))
