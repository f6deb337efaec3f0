"""Writes that come for a copy which is gone: their keyspace has fewer copies than others, and this
node has a part in the partition, but none in them.

    sent, or heard and waiting --the keyspace gets fewer copies, and is cleaned up--> a turn for it

Stored now, they would stay for good: a partition that is still owned is cleaned up once
(kvnode.core.keyspace_cleanup). They are answered as what is of an older epoch, and whoever sent
them goes on with those who hold the key now.

Laws: what came from somebody who goes by a later topology is taken: by that, this node may hold the
key. Tests: tests/unit/core/turns/test_misrouted_writes.py; as whole clusters:
tests/sim/test_broken_altering.py. Left out: partitions in which this node has no part any more,
which are looked at again and again (kvnode.core.antientropy.former_replica); hints
(kvnode.core.handoff.fallback).
"""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.messages import Outbox, PeerRequests, ReplicaWriteReply, Status
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.record import Encoded

_NOTHING = Encoded(b"")


def reject_misrouted(replica: Replica, event: PeerRequests, out: Outbox) -> PeerRequests:
    """Refuse the writes that are not to be stored here; return the event with all others."""
    if not (replica.narrow and event.writes):
        return event  # nearly always
    misrouted = {
        at: write
        for at, write in enumerate(event.writes)
        if not write.stand_in_for and replica.is_stray(write.key)
    }
    if event.epoch > replica.topology.epoch:
        replica.early += len(misrouted)
        return event
    for write in misrouted.values():
        if write.id:
            reply = ReplicaWriteReply(write.id, Status.REFUSED_EPOCH, _NOTHING)
            out.send(event.sender, reply)
    left = [write for at, write in enumerate(event.writes) if at not in misrouted]
    return replace(event, writes=left) if misrouted else event
