"""The index of tombstones: records of which nothing but absence is left, and what of those that
were reaped must still be known.

    Family.TOMBSTONES, partition by partition:
    its first token | 00 | u64 due, ms since 1970, big-endian | storage key -> u64 due
                                    from then on nothing but absence is left of the record
    storage key -> u64 0 | u64 stamp | u64 question | names
                                    it was reaped

No storage key has 00 behind its token. So the queue of a partition is in order of time, before what
was reaped there, and who reaps reads no more of it than what is due.

Floors prove that nobody can bring back what a tombstone had covered. They prove nothing of a plain
put that was merely older, and that no owner ever saw: stand-ins alone acknowledged it, on the other
side of a cut, and bring it when the tombstone is long gone. Nor do they know the duplicates of what
was covered: attempts of the same write under other dots. So stamp and names of what was reaped are
kept until every other member has said that it keeps no hint for this node
(kvnode.core.reaping.reaper).

Stores of version 0.1 have `storage key -> u64 due` in place of the queues: reaping moves them.

Laws: what is reaped is remembered in the batch that removes it; an explicit write outranks only
what it covers, and the duplicates of that.
Tests: tests/unit/core/replica/test_tombstones.py, tests/unit/core/replica/test_changes.py,
tests/unit/core/test_postdated.py.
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
"""Stands for a write that has replaced others, and has no name of its own."""


class ReapedRecord(NamedTuple):
    """What is known of a record that was reaped."""

    stamp: Timestamp
    """Of the newest plain write among its versions: whatever is older was superseded. 0: none."""
    asked: int
    """The latest question (kvnode.core.request_ids) that the node had asked when it went."""
    names: bytes = b""
    """Of its writes, and of those that they had replaced: as a version's extension."""

    @classmethod
    def of(
        cls, versions: Sequence[Version], asked: int = 0, *, before: ReapedRecord | None = None
    ) -> ReapedRecord:
        """Return what is to be known of a record that held these, and of one `before` it."""
        stamps = [version.timestamp for version in versions if not version.is_explicit]
        writes = [one for version in versions for one in _gone_with(version)]
        older = [version.extension for version in versions]
        if before is not None:
            stamps.append(before.stamp)
            older.append(before.names)
        names = remember(_NOBODY, writes, older)
        return cls(max(stamps, default=Timestamp(0)), asked, names)

    def outranks(self, version: Version) -> bool:
        """Say whether a version would have been superseded by what was here."""
        return version.timestamp < self.stamp or is_behind(named(version), _NOBODY, self.names)


def superseded(
    held: Sequence[Version],
    unmet: Sequence[Version],
    gone: Sequence[Version],
    reaped: ReapedRecord | None,
    past_ms: int,
) -> list[Version]:
    """Return what was superseded of that which another node brings to an owner that may have reaped
    a record of the key.

    Absence that comes back beside a value which never was here is taken back: elsewhere the two are
    in conflict, and it is to be settled. A value that comes without it goes if it is older. Absence
    that never was here stays: it brings nothing back, and may cover what no floor here does, so it
    is reaped as all other.

    Args:
        held: here; where it is anything but older absence, the key was written since.
        unmet: is brought, and neither held nor covered.
        gone: of that, what was here.
        reaped: what is remembered.
        past_ms: this time is over by every clock that is allowed.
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
    """Return the last write that is gone for good with a version of a record that is reaped: of a
    value that has merely expired that is the one before, as somebody may yet tell of a touch."""
    if version.is_tombstone or not version.write_id:
        return [named(version)] if version.write_id else []
    client, number = version.write_id[:CLIENT_BYTES], version.write_id[CLIENT_BYTES:]
    if version.is_explicit or not any(number):
        return []
    before = int.from_bytes(number) - 1
    return [WriteIdentity(client + before.to_bytes(len(number)), is_explicit=False)]


class Tombstones:
    """The queues of one node: what of them was not looked at yet. Costs O(partitions) of memory."""

    __slots__ = ("_bits", "_starts", "first", "remembered")

    def __init__(self, partition_bits: int) -> None:
        """Begin a life: everything may be there."""
        self._bits = partition_bits
        numbers = [Partition(each) for each in range(1 << partition_bits)]
        self._starts = [partition_bounds(each, partition_bits)[0] for each in numbers]
        self.first: dict[Partition, bytes] = dict(enumerate(self._starts))  # type: ignore[arg-type]
        """From which entry on a queue was not looked at; not named: all of it was."""
        self.remembered: dict[Partition, None] = dict.fromkeys(numbers)
        """Where there may be something that was reaped, and must still be known."""

    def start(self, partition: Partition) -> bytes:
        """Return the first token of a partition."""
        return self._starts[partition]

    def look_from(self, partition: Partition, name: bytes) -> None:
        """Have a queue looked at from this entry on, or from an earlier one."""
        first = self.first.get(partition)
        if first is None or name < first:
            self.first[partition] = name

    def look_anew(self, partition: Partition) -> None:
        """Have a queue looked at from its beginning."""
        self.first[partition] = self._starts[partition]

    def clear(self, partition: Partition) -> None:
        """Nothing is left of a partition."""
        self.first.pop(partition, None)
        self.remembered.pop(partition, None)

    def note(
        self, key: StorageKey, old: bytes | None, new: bytes | None, batch: WriteBatch
    ) -> None:
        """A record became another one; none or b"" is an absent one."""
        try:
            before = absent_from(old) if old else None
            after = absent_from(new) if new else None
        except (struct.error, IndexError):  # damaged
            before, after = _due_of_any(old), _due_of_any(new)
        if before == after:
            return  # nearly always
        partition = partition_of_key(key, self._bits)
        if before is not None:
            batch.delete(Family.TOMBSTONES, queued(self._starts[partition], before, key))
        if after is not None:
            self.queue(partition, after, key, batch)

    def queue(self, partition: Partition, due: int, key: StorageKey, batch: WriteBatch) -> None:
        """Have a record looked at when it is due."""
        name = queued(self._starts[partition], due, key)
        batch.put(Family.TOMBSTONES, name, _DUE.pack(due))
        self.look_from(partition, name)


def queued(start: bytes, due: int, key: bytes) -> bytes:
    """Return the name of an entry of the queue of the partition with this first token."""
    return b"%b\x00%b%b" % (start, due.to_bytes(8), key)


def due_at(name: bytes) -> int:
    """Return when an entry of a queue is due, ms since 1970. One that is only a place to look from
    is due at once."""
    return int.from_bytes(name[9:17])


def key_at(name: bytes) -> StorageKey:
    """Return the key of an entry of a queue."""
    return StorageKey(name[17:])


def key_in(name: bytes) -> StorageKey:
    """Return the key that an entry of either kind is about."""
    return key_at(name) if name[8:9] == b"\x00" else StorageKey(name)


def note_tombstone(start: bytes, key: StorageKey, data: bytes, batch: WriteBatch) -> None:
    """Put a record of a partition with this first token into its queue, if it belongs there."""
    if (due := _due_of_any(data)) is not None:
        batch.put(Family.TOMBSTONES, queued(start, due, key), _DUE.pack(due))


def _due_of_any(data: bytes | None) -> int | None:
    if not data:
        return None
    try:
        return absent_from(data)
    except (struct.error, IndexError):
        return None  # damaged


def due_of(value: bytes) -> int:
    """Return from when on a tombstone's record is absence, ms since 1970; 0: it is no more."""
    due: int = _DUE.unpack_from(value)[0]
    return due


def memory_of(record: Record, asked: int, before: ReapedRecord | None = None) -> bytes:
    """Return what stays in the index when this record is reaped, after this question, and one was
    `before` it."""
    reaped = ReapedRecord.of(record.versions, asked, before=before)
    return _REAPED.pack(0, reaped.stamp, asked) + reaped.names


def reaped_of(value: bytes | None) -> ReapedRecord | None:
    """Return what an entry says of a record that was reaped; None: there is none, or it was not."""
    if value is None or len(value) < _REAPED.size:
        return None
    _, stamp, asked = _REAPED.unpack_from(value)
    return ReapedRecord(Timestamp(stamp), asked, value[_REAPED.size :])
