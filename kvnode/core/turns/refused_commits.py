"""Makes a replica refuse all writes of a commit if it would refuse one of them."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.base.commits import units
from kvnode.core.messages.events import (
    Instant,
    Outbox,
    PeerRequests,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.versions.record import DamagedRecord, Encoded, decode, parse_single

_NOTHING = Encoded(b"")


def reject_commits(
    replica: Replica, event: PeerRequests, out: Outbox, now: Instant
) -> PeerRequests:
    """Refuse the commits that this node cannot store whole, and return the event without them."""
    left: list[ReplicaWrite] = []
    for unit in units(event.writes):
        refusals = (_refusal(replica, write, now) for write in unit if write.commit)
        if (status := next(filter(None, refusals), None)) is None:
            left += unit
            continue
        for write in unit:
            if write.id:
                out.send(event.sender, ReplicaWriteReply(write.id, status, _NOTHING))
    return replace(event, writes=left)


def _refusal(replica: Replica, write: ReplicaWrite, now: Instant) -> Status | None:
    if now > write.deadline_us:
        return Status.REFUSED_LATE
    try:
        if not write.fallback_for:
            replica.held(write.key)
        single = parse_single(write.key, write.record) if replica.refuses is None else None
        if single and not replica.clock.is_too_far(single.timestamp, replica.wall_ms):
            return None  # The usual case needs no decoding.
        return replica.refusal_of(write, decode(write.key, write.record))
    except UnreadableRecord:
        return Status.ABSTAINED
    except DamagedRecord as exc:
        replica.alarms.append(f"refused a record from another node: {exc}")
        return Status.REFUSED_INVALID
