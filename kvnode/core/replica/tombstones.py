"""The tombstone index, which lists the records that can be reaped and traces of reaped ones.

Family.TOMBSTONES has two kinds of entries for each partition:

    queue: first token | 00 | u64 due time (big-endian) | storage key -> u64 due time
    trace: storage key -> u64 0 | u64 timestamp | u64 request number | write ids

The due time, in ms since 1970, is when the record holds nothing but tombstones and expired values.
No storage key has 00 after its token, so a partition's queue is ordered by time and precedes its
traces, and the reaper reads only the part that is due.

Node clocks prove that no version covered by a tombstone can return. They do not cover an older
plain put that only fallback nodes acknowledged during a network partition, nor another attempt of a
covered write under a different dot. So the batch that reaps a record also stores its timestamp and
write ids, until every other member has reported that it holds no hint for this node
(kvnode.core.reaping.reaped_expiry).

Stores of release 0.1.0 have `storage key -> u64 due time` instead of the queue. The reaper converts
those entries.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.keys import Partition, StorageKey, partition_bounds, partition_of_key
from kvnode.core.versions.duplicates import CLIENT_BYTES, WriteIdentity, is_behind, named, remember
from kvnode.core.versions.dvvset import Record, Version
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import absent_from

_DUE = struct.Struct("<Q")
_REAPED = struct.Struct("<QQQ")
_NOBODY = WriteIdentity(b"", is_explicit=True)
"""The identity of an anonymous write, used to hold the ids of the writes that it replaced."""


class ReapedRecord(NamedTuple):
    """The trace of a reaped record."""

    stamp: Timestamp
    """The timestamp of its newest plain write, which superseded all older ones; 0 if it had
    none.
    """
    asked: int
    """The node's latest request number (kvnode.core.request_ids) when the record was reaped."""
    names: bytes = b""
    """The ids of its writes and of those that they replaced, encoded like a version's extension."""

    @classmethod
    def of(
        cls, versions: Sequence[Version], asked: int = 0, *, before: ReapedRecord | None = None
    ) -> ReapedRecord:
        """Return the trace for a record with these versions, merged with an earlier trace
        `before`.
        """
        stamps = [version.timestamp for version in versions if not version.is_explicit]
        writes = [one for version in versions for one in _gone_with(version)]
        older = [version.extension for version in versions]
        if before is not None:
            stamps.append(before.stamp)
            older.append(before.names)
        names = remember(_NOBODY, writes, older)
        return cls(max(stamps, default=Timestamp(0)), asked, names)

    def outranks(self, version: Version) -> bool:
        """Return whether the reaped record would have superseded a version."""
        return version.timestamp < self.stamp or is_behind(named(version), _NOBODY, self.names)


def superseded(
    held: Sequence[Version],
    unmet: Sequence[Version],
    gone: Sequence[Version],
    reaped: ReapedRecord | None,
    past_ms: int,
) -> list[Version]:
    """Return the incoming versions to drop, at an owner that may have reaped the key's record.

    If a reaped tombstone returns together with a value that this node has never seen, it is
    accepted again, because the two are in conflict elsewhere and that must be settled. A value that
    arrives alone is dropped if it is older than the trace. A tombstone that this node has never
    seen is kept: it may cover dots that the node clock does not, and is reaped normally.

    Args:
        held: The local versions. A live or newer one means that the key was written since.
        unmet: The incoming versions that the local record neither holds nor covers.
        gone: Those of them that the node clock has seen before.
        reaped: The key's trace, if any.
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


def _gone_with(version: Version) -> list[WriteIdentity]:
    """Return the latest write that is permanently gone once this version is reaped.

    For a value that has merely expired, that is the client's previous write, because a touch of
    this one may still arrive.
    """
    if version.is_tombstone or not version.write_id:
        return [named(version)] if version.write_id else []
    client, number = version.write_id[:CLIENT_BYTES], version.write_id[CLIENT_BYTES:]
    if version.is_explicit or not any(number):
        return []
    before = int.from_bytes(number) - 1
    return [WriteIdentity(client + before.to_bytes(len(number)), is_explicit=False)]


class Tombstones:
    """Tracks which parts of the tombstone index the reaper has yet to examine."""

    __slots__ = ("_bits", "_starts", "first", "remembered")

    def __init__(self, partition_bits: int) -> None:
        """Start with every partition unexamined."""
        self._bits = partition_bits
        numbers = [Partition(each) for each in range(1 << partition_bits)]
        self._starts = [partition_bounds(each, partition_bits)[0] for each in numbers]
        self.first: dict[Partition, bytes] = dict(enumerate(self._starts))  # type: ignore[arg-type]
        """For each partition, the first unexamined queue entry. A partition without one is left
        out.
        """
        self.remembered: dict[Partition, None] = dict.fromkeys(numbers)
        """The partitions that may have traces of reaped records."""

    def start(self, partition: Partition) -> bytes:
        """Return the first token of a partition."""
        return self._starts[partition]

    def look_from(self, partition: Partition, name: bytes) -> None:
        """Mark a partition's queue as unexamined from this entry on."""
        first = self.first.get(partition)
        if first is None or name < first:
            self.first[partition] = name

    def look_anew(self, partition: Partition) -> None:
        """Mark a partition's whole queue as unexamined."""
        self.first[partition] = self._starts[partition]

    def clear(self, partition: Partition) -> None:
        """Forget a partition that has been dropped."""
        self.first.pop(partition, None)
        self.remembered.pop(partition, None)

    def note(
        self, key: StorageKey, old: bytes | None, new: bytes | None, batch: WriteBatch
    ) -> None:
        """Update the queue for a changed record. None or b"" means that the record is absent."""
        try:
            before = absent_from(old) if old else None
            after = absent_from(new) if new else None
        except (struct.error, IndexError):  # One of the records is damaged.
            before, after = _due_of_any(old), _due_of_any(new)
        if before == after:
            return  # This is the usual case.
        partition = partition_of_key(key, self._bits)
        if before is not None:
            batch.delete(Family.TOMBSTONES, queued(self._starts[partition], before, key))
        if after is not None:
            self.queue(partition, after, key, batch)

    def queue(self, partition: Partition, due: int, key: StorageKey, batch: WriteBatch) -> None:
        """Add a record to its partition's queue with this due time."""
        name = queued(self._starts[partition], due, key)
        batch.put(Family.TOMBSTONES, name, _DUE.pack(due))
        self.look_from(partition, name)


def queued(start: bytes, due: int, key: bytes) -> bytes:
    """Return the key of a queue entry in the partition whose first token is `start`."""
    return b"%b\x00%b%b" % (start, due.to_bytes(8), key)


def due_at(name: bytes) -> int:
    """Return a queue entry's due time in ms since 1970. A bare start position is due at once."""
    return int.from_bytes(name[9:17])


def key_at(name: bytes) -> StorageKey:
    """Return the storage key in a queue entry's key."""
    return StorageKey(name[17:])


def key_in(name: bytes) -> StorageKey:
    """Return the storage key of a queue entry or a trace."""
    return key_at(name) if name[8:9] == b"\x00" else StorageKey(name)


def note_tombstone(start: bytes, key: StorageKey, data: bytes, batch: WriteBatch) -> None:
    """Add a record to the queue of the partition that starts at `start`, if it can ever be
    reaped.
    """
    if (due := _due_of_any(data)) is not None:
        batch.put(Family.TOMBSTONES, queued(start, due, key), _DUE.pack(due))


def _due_of_any(data: bytes | None) -> int | None:
    if not data:
        return None
    try:
        return absent_from(data)
    except (struct.error, IndexError):
        return None  # The record is damaged.


def due_of(value: bytes) -> int:
    """Return the due time in an index entry's value, in ms since 1970; 0 for a trace."""
    due: int = _DUE.unpack_from(value)[0]
    return due


def memory_of(record: Record, asked: int, before: ReapedRecord | None = None) -> bytes:
    """Return the encoded trace for a record that is reaped now, merged with an earlier trace."""
    reaped = ReapedRecord.of(record.versions, asked, before=before)
    return _REAPED.pack(0, reaped.stamp, asked) + reaped.names


def reaped_of(value: bytes | None) -> ReapedRecord | None:
    """Decode a trace. Return None if the value is absent or is not a trace."""
    if value is None or len(value) < _REAPED.size:
        return None
    _, stamp, asked = _REAPED.unpack_from(value)
    return ReapedRecord(Timestamp(stamp), asked, value[_REAPED.size :])
