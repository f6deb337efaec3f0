"""Stores the records that another owner streams to this node.

Almost all streamed records have a single version and belong to a key that this node does not have.
Those records are stored unchanged, including their votes, which is much faster than a merge. All
others are merged as in a repair. The result is the same either way, except that a record stored
unchanged enters the node clock only with the anti-entropy comparison that follows. A damaged record
is not stored.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import Instant, ReplicaWrite, Status, WriteKind
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.layout import HEAD, LAST, TOMBSTONE, VOTE
from kvnode.core.versions.paxos_note import is_proposal
from kvnode.core.versions.record import DamagedRecord, Encoded, verify

Records = Mapping[StorageKey, Encoded]


def store_streamed(replica: Replica, records: Records) -> bool:
    """Store streamed records whose keys this turn has read. Return False if the disk is full."""
    has_space = replica.repair_refusal(is_delete=False) is None
    copied = _copy_new(replica, records) if has_space and records else {}
    for key in [key for key in records if key not in copied]:
        merge = ReplicaWrite(0, key, records[key], Instant(0), WriteKind.REPAIR, 0)
        if replica.on_write(merge, Instant(0)).status is Status.REFUSED_FULL:
            return False
    return True


def _copy_new(replica: Replica, records: Records) -> Records:
    """Store and return the records that need no merge. None of them is decoded."""
    partition = replica.trees.partition_of(min(records))
    if partition != replica.trees.partition_of(max(records)):
        return {}
    clock, has_seen = replica.clock, replica.node_clock.has_seen
    copies, impermanent = {}, []
    for key in replica.absent(records):
        data = records[key]
        try:
            verify(key, data)
        except DamagedRecord:
            continue
        _, versions, entries, dots = HEAD.unpack_from(data)
        if versions != 1 or dots:
            continue
        at = HEAD.size + 16 * entries
        actor, counter, stamp, _, expiry, _, flags, tag, extra, _, _, votes = LAST.unpack_from(
            data, at
        )
        at += LAST.size + VOTE.size * votes
        if (extra and is_proposal(data[at : at + extra])) or has_seen(
            partition, Dot(actor, counter)
        ):
            continue
        copies[key] = data
        if expiry or tag or flags & TOMBSTONE:
            impermanent.append(key)
        if stamp > clock.last:
            clock.observe(stamp, replica.wall_ms)
    replica.commit_copies(copies, impermanent)
    return copies
