"""Rejects writes for keys that this node no longer replicates.

After a keyspace's n is lowered, a node can still own a partition without replicating that keyspace
in it. The cleanup of such a partition runs once (kvnode.core.jobs.keyspace_cleanup), so a write
that was in flight meanwhile would stay forever. The node replies REFUSED_EPOCH, and the sender
continues with the current replicas.

Writes for partitions that the node does not own at all need no check here, since
kvnode.core.jobs.antientropy.former_replica searches for those periodically.
"""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.messages.events import Outbox, PeerRequests, ReplicaWriteReply, Status
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.record import Encoded

_NOTHING = Encoded(b"")


def reject_misrouted(replica: Replica, event: PeerRequests, out: Outbox) -> PeerRequests:
    """Refuse the writes for keys that this node no longer replicates, and return the event without
    those writes.
    """
    misrouted = {
        at: write
        for at, write in enumerate(event.writes)
        if not write.fallback_for and replica.is_misrouted(write.key)
    }
    for write in misrouted.values():
        if write.id:
            reply = ReplicaWriteReply(write.id, Status.REFUSED_EPOCH, _NOTHING)
            out.send(event.sender, reply)
    left = [write for at, write in enumerate(event.writes) if at not in misrouted]
    return replace(event, writes=left) if misrouted else event
