"""The tombstone index, which supports the purging (reaping) of deleted and expired records.

The index holds a *queue* of the records to purge. For a record that is already purged, it holds a
*trace*: the record's timestamp and write ids.

Family.TOMBSTONES has two kinds of entries for each partition:

    queue: first token | 00 | u64 due time (big-endian) | storage key -> u64 due time
    trace: storage key -> u64 0 | u64 timestamp | u64 request number | write ids

The due time, in ms since 1970, is when the record holds nothing but tombstones and expired values.
No storage key has 00 after its token, so a partition's queue is ordered by time and precedes its
traces, and the reaper reads only the part that is due.

A CRDT such as a counter needs cleanup before it can be purged (kvnode.core.jobs.reaping.cleanup).
Its due time is that of the cleanup plus `CLEANUP`, so these entries form a second queue behind the
first.

Node clocks guarantee that no version covered by a tombstone can return. Two kinds of write escape
that guarantee: an older put without a context that only fallback nodes acknowledged during a
network partition, and a retry of a covered write under a different version id. So the batch that
purges a record also stores its trace. The trace is kept until every other member has reported that
it holds no hint for this node (kvnode.core.jobs.reaping.reaped_expiry).

Stores of release 0.1.0 have `storage key -> u64 due time` instead of the queue. The reaper converts
those entries.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import CRDT_TOMBSTONE_MS
from kvnode.core.keys import Partition, StorageKey, partition_bounds, partition_of_key
from kvnode.core.versions.duplicates import (
    CLIENT_BYTES,
    WriteIdentity,
    encode_replaced,
    identity_of,
    is_replaced_by,
)
from kvnode.core.versions.dvvset import Record, Version
from kvnode.core.versions.fills import superseded_below
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import DamagedRecord, absent_from, decode, has_typed_version
from kvnode.core.versions.types.table import cleanup_due, is_convergent

CLEANUP = 1 << 63
"""Added to the due time of a record that needs cleanup, rather than purging."""
_DUE = struct.Struct("<Q")
_REAPED = struct.Struct("<QQQ")
_NOBODY = WriteIdentity(b"", is_explicit=True)
"""A placeholder write with an empty id. It lets the write ids of a purged tombstone reuse the
encoding for the writes that a version has replaced (kvnode.core.versions.duplicates).
"""


class ReapedRecord(NamedTuple):
    """The timestamp and write ids that a node keeps after purging (reaping) a deleted or expired
    record, to reject older writes that arrive late.
    """

    stamp: Timestamp
    """The timestamp of the record's newest write without a context, or 0 if it had none. Such a
    write supersedes all versions with older timestamps.
    """
    request_id: int
    """This node's latest background request number (kvnode.core.base.request_ids) when the record
    was purged. The entry is kept until every member has reported, in response to a later request,
    that it holds no hints for this node.
    """
    names: bytes = b""
    """The write ids of the purged record's versions, and of the writes that those versions had
    replaced. The encoding is that of `Version.extension`.
    """

    @classmethod
    def of(
        cls, versions: Sequence[Version], request_id: int = 0, *, before: ReapedRecord | None = None
    ) -> ReapedRecord:
        """Collect the timestamp and write ids to keep when a record with these versions is purged.

        `before` is the entry from an earlier purge of the same key, if any. It is merged in.
        """
        stamps = [*map(superseded_below, versions)]
        writes = [one for version in versions for one in _gone_with(version)]
        older = [version.extension for version in versions]
        if before is not None:
            stamps.append(before.stamp)
            older.append(before.names)
        names = encode_replaced(_NOBODY, writes, older)
        return cls(max(stamps, default=Timestamp(0)), request_id, names)

    def merged(self, other: ReapedRecord | None) -> ReapedRecord:
        """Return a trace that also rejects the writes that another trace of the key rejects."""
        if other is None:
            return self
        names = encode_replaced(_NOBODY, (), (self.names, other.names))
        return self._replace(stamp=max(self.stamp, other.stamp), names=names)

    def encode(self) -> bytes:
        """Return the value to store in the tombstone index."""
        return _REAPED.pack(0, self.stamp, self.request_id) + self.names

    def outranks(self, version: Version) -> bool:
        """Return whether the purged (reaped) record would have superseded this version."""
        return version.timestamp < self.stamp or is_replaced_by(
            identity_of(version), _NOBODY, self.names
        )


def superseded(
    held: Sequence[Version],
    unmet: Sequence[Version],
    gone: Sequence[Version],
    reaped: ReapedRecord | None,
    past_ms: int,
) -> list[Version]:
    """Return the incoming versions to drop, at a replica that may have purged the key's tombstone.

    - If a purged tombstone returns together with a value that this node has never seen, both are
      accepted. They are in conflict on another node, and that conflict must be resolved.
    - A value that arrives alone is dropped if the purged tombstone would have superseded it.
    - A tombstone that this node has never seen is kept, and is purged normally later, because it
      may cover writes that the node clock does not.

    Args:
        held: The local versions. A live or newer one means that the key was written since the
            purge.
        unmet: The incoming versions that the local record neither holds nor covers.
        gone: The versions in `unmet` that the node clock has seen before.
        reaped: The timestamp and write ids that were kept when the key was purged, if any.
        past_ms: A time that has passed on every clock within the allowed skew.
    """
    values = [one for one in unmet if one not in gone and not one.is_absence(past_ms)]
    if not values or not all(one.is_absence(past_ms) for one in held):
        return [*gone]
    if any(one.is_absence(past_ms) for one in gone):
        return [one for one in gone if not one.is_absence(past_ms)]
    if reaped is None or not all(map(reaped.outranks, held)):
        return [*gone]
    return [*gone, *filter(reaped.outranks, values)]


def without_live_states(
    gone: Sequence[Version], theirs: Sequence[Version], has_seen: Callable[[Version], bool]
) -> list[Version]:
    """Return the incoming versions to drop, at a replica that holds no record of the key.

    The states of a CRDT are dropped only if the node clock has seen every incoming version. The key
    was then purged here. A timestamp alone never supersedes such a state.
    """
    if all(map(has_seen, theirs)):
        return [*gone]
    return [one for one in gone if one.is_tombstone or not is_convergent(one)]


def _gone_with(version: Version) -> list[WriteIdentity]:
    """Return the write to remember as superseded when this version is purged, as a list of 0 or 1.

    For a tombstone, that is the delete itself. For a value that has merely expired, it is the same
    client's previous write, because a touch (a TTL update) of this value may still arrive.
    """
    if version.is_tombstone or not version.write_id:
        return [identity_of(version)] if version.write_id else []
    client, number = version.write_id[:CLIENT_BYTES], version.write_id[CLIENT_BYTES:]
    if version.is_explicit or not any(number):
        return []
    before = int.from_bytes(number) - 1
    return [WriteIdentity(client + before.to_bytes(len(number)), is_explicit=False)]


class Tombstones:
    """Maintains the on-disk queue of deleted and expiring records, and tracks which parts of the
    queue the background purge (the reaper) has yet to examine.
    """

    __slots__ = ("_bits", "_starts", "_unknown", "first", "first_cleanup", "remembered")

    def __init__(self, partition_bits: int) -> None:
        """Start with the tombstone index of every partition marked as not yet examined by the
        reaper.
        """
        self._bits = partition_bits
        numbers = [Partition(each) for each in range(1 << partition_bits)]
        self._starts = [partition_bounds(each, partition_bits)[0] for each in numbers]
        self.first: dict[Partition, bytes] = dict(enumerate(self._starts))  # type: ignore[arg-type]
        """For each partition, the first key of the tombstone queue that the reaper has not examined
        yet. Fully examined partitions are left out.
        """
        self.first_cleanup: dict[Partition, int] = {}
        """For each partition that may have records in need of cleanup, a time in ms since 1970
        before which none of them is due.
        """
        self._unknown: dict[Partition, None] = dict.fromkeys(numbers)
        """The partitions that may have cleanup entries from before this process started."""
        self.remembered: dict[Partition, None] = dict.fromkeys(numbers)
        """The partitions that may still store the timestamps and write ids of purged records."""

    def start(self, partition: Partition) -> bytes:
        """Return a partition's first token, which is the prefix of its tombstone queue's keys."""
        return self._starts[partition]

    def rescan_from(self, partition: Partition, name: bytes) -> None:
        """Make the reaper examine a partition's tombstone queue again, starting at the key
        `name`.
        """
        first = self.first.get(partition)
        if first is None or name < first:
            self.first[partition] = name

    def rescan(self, partition: Partition) -> None:
        """Make the reaper examine a partition's whole tombstone queue again."""
        self.first[partition] = self._starts[partition]

    def clean_from(self, partition: Partition, due_ms: int) -> None:
        """Make the cleanup job examine a partition's entries that are due from `due_ms` on."""
        self.first_cleanup[partition] = min(due_ms, self.first_cleanup.get(partition, due_ms))

    def note_rest_of_queue(self, partition: Partition) -> None:
        """Record that a scan of the reaper has stopped before what may be entries for cleanup.

        After a start this brings the existing entries to the cleanup job, which therefore need not
        scan every partition.
        """
        if partition in self._unknown:
            del self._unknown[partition]
            self.clean_from(partition, 0)

    def clear(self, partition: Partition) -> None:
        """Stop tracking the tombstone index of a partition whose records have all been deleted."""
        self.first.pop(partition, None)
        self.first_cleanup.pop(partition, None)
        self.remembered.pop(partition, None)

    def note(
        self, key: StorageKey, old: bytes | None, new: bytes | None, batch: WriteBatch
    ) -> None:
        """Update the queue of records to purge after a record has changed from `old` to `new`.

        None or b"" means that the record is absent.
        """
        before = due_time(key, old) if old else None
        after = due_time(key, new) if new else None
        if before == after:
            return  # The usual case: the time at which the record can be purged is unchanged.
        partition = partition_of_key(key, self._bits)
        if before is not None:
            batch.delete(Family.TOMBSTONES, queued(self._starts[partition], before, key))
        if after is not None:
            self.queue(partition, after, key, batch)

    def queue(self, partition: Partition, due: int, key: StorageKey, batch: WriteBatch) -> None:
        """Add a record to its partition's tombstone queue, to be purged after `due` (ms since
        1970).
        """
        name = queued(self._starts[partition], due, key)
        batch.put(Family.TOMBSTONES, name, _DUE.pack(due))
        if due < CLEANUP:
            self.rescan_from(partition, name)
        else:
            self.clean_from(partition, due - CLEANUP)


def queued(start: bytes, due: int, key: bytes) -> bytes:
    """Return the key of a tombstone queue entry in the partition whose first token is `start`."""
    return b"%b\x00%b%b" % (start, due.to_bytes(8), key)


def due_at(name: bytes) -> int:
    """Return the time, in ms since 1970, from which a queued record can be purged.

    If `name` is only a partition's first token and not an entry's key, the result is 0.
    """
    return int.from_bytes(name[9:17])


def key_at(name: bytes) -> StorageKey:
    """Return the record's storage key from the key of its tombstone queue entry."""
    return StorageKey(name[17:])


def key_in(name: bytes) -> StorageKey:
    """Return the record's storage key from the key of either kind of tombstone index entry."""
    return key_at(name) if name[8:9] == b"\x00" else StorageKey(name)


def note_tombstone(start: bytes, key: StorageKey, data: bytes, batch: WriteBatch) -> None:
    """Add a record to the tombstone queue if it can be purged, or needs cleanup, some day.

    `start` is the first token of the record's partition.
    """
    if (due := due_time(key, data)) is not None:
        batch.put(Family.TOMBSTONES, queued(start, due, key), _DUE.pack(due))


def due_time(key: StorageKey, data: bytes) -> int | None:
    """Return a record's due time in the queue, or None if it has no entry there or is damaged."""
    try:
        due = absent_from(data)
        if not has_typed_version(data):
            return due
        if due is not None:
            return due + CRDT_TOMBSTONE_MS if due < CLEANUP - CRDT_TOMBSTONE_MS else None
        due = cleanup_due(decode(key, data))
    except (struct.error, IndexError, DamagedRecord):
        return None
    return CLEANUP + due if due is not None and due < CLEANUP else None


def due_of(value: bytes) -> int:
    """Decode the time (ms since 1970) from which a record can be purged, given the value of the
    record's tombstone index entry.

    Returns 0 if the entry describes a record that is already purged.
    """
    due: int = _DUE.unpack_from(value)[0]
    return due


def memory_of(record: Record, request_id: int, before: ReapedRecord | None = None) -> bytes:
    """Encode the timestamp and write ids to keep for a record that is being purged.

    `before` is the entry from an earlier purge of the same key, if any. It is merged in.
    """
    return ReapedRecord.of(record.versions, request_id, before=before).encode()


def reaped_of(value: bytes | None) -> ReapedRecord | None:
    """Decode a purged record's timestamp and write ids from a value in the tombstone index.

    Returns None if the value is absent or belongs to a record that is still queued for purging.
    """
    if value is None or len(value) < _REAPED.size:
        return None
    _, stamp, request_id = _REAPED.unpack_from(value)
    return ReapedRecord(Timestamp(stamp), request_id, value[_REAPED.size :])
