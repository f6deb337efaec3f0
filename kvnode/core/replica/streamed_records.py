"""Stores the records that another owner streams to this node.

Almost all streamed records have a single version and belong to a key that this node does not have.
Those records are stored unchanged, including their votes, which is much faster than a merge. All
others are merged as in a repair. The result is the same either way, except that a record stored
unchanged enters the node clock only with the anti-entropy comparison that follows. A damaged record
is not stored.
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import Instant, ReplicaWrite, Status, WriteKind
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import Version
from kvnode.core.versions.paxos_note import is_proposal
from kvnode.core.versions.record import DamagedRecord, Encoded


def store_streamed(replica: Replica, key: StorageKey, record: Encoded) -> bool:
    """Store a record that another replica has streamed here. Return False if the disk is full."""
    version = _only_version(replica, key, record)
    if version is None or is_proposal(version.extension) or not replica.is_new(key, version.dot):
        merge = ReplicaWrite(0, key, record, Instant(0), WriteKind.REPAIR, 0)
        return replica.on_write(merge, Instant(0)).status is not Status.REFUSED_FULL
    if replica.repair_refusal(is_delete=version.is_tombstone) is not None:
        return False
    replica.commit(key, record, is_copy=True)
    replica.clock.observe(version.timestamp, replica.wall_ms)
    return True


def _only_version(replica: Replica, key: StorageKey, data: Encoded) -> Version | None:
    """Return the record's only version, or None if the record is damaged, has siblings, or has a
    context that is not a pure version vector.
    """
    try:
        record = replica.decoded(key, data)
    except DamagedRecord:
        return None
    return record.versions[0] if len(record.versions) == 1 and not record.context.dots else None
