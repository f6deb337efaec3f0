"""Stores the records that another owner streams to this node.

Almost all are single versions of keys that this node does not have. They are stored unchanged,
including their votes, which takes a third of the time of a merge. All others are merged as in a
repair. The result is the same either way, except that the node clock is raised only by the exchange
that follows. A damaged record is not stored.
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from kvnode.core.messages import Instant, ReplicaWrite, Status, WriteKind
from kvnode.core.replica.fast_path.encoded import read
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.layout import TOMBSTONE
from kvnode.core.versions.record import Encoded


def take_copy(replica: Replica, key: StorageKey, record: Encoded) -> bool:
    """Store a streamed record. Return False if the disk is full."""
    ahead = replica.ahead
    lone = ahead.call(read, key, record) if ahead.done else read(key, record)
    if lone is None or not replica.is_new(key, lone.dot):
        merge = ReplicaWrite(0, key, record, Instant(0), WriteKind.REPAIR, 0)
        return replica.on_write(merge, Instant(0)).status is not Status.REFUSED_FULL
    if replica.refusal(is_delete=lone.flags & TOMBSTONE != 0) is not None:
        return False
    replica.adopt(key, record)
    replica.clock.observe(lone.timestamp, replica.wall_ms)
    return True
