"""The Paxos acceptor state for conditional writes: three values for each partition.

- The *promise* is the highest ballot that this replica has promised or stored. It is at least the
  current topology epoch, so every new epoch voids all earlier ballots.
- `reaped` is the latest timestamp of any record that was purged. Versions continue above it, and
  requests at or below it may have lost their receipts.
- `closed` is a ballot below which nothing can be chosen any more, and below which this replica has
  everything that was chosen. A lower proposal for a key that the replica does not hold has failed,
  and must not revive the key.

Nothing is kept for a single key, so there is no state to repair, move or purge with it.

    key in Family.META: "paxos" | u32 partition
    value: promise | closed | u64 reaped (big-endian)

See docs/internals/conditional-writes.md.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import Partition
from kvnode.core.versions.paxos_note import BALLOT_BYTES, NO_BALLOT, Ballot, make_ballot

_VALUE = struct.Struct(f">{BALLOT_BYTES}s{BALLOT_BYTES}sQ")
MARKS_BYTES = _VALUE.size


class Marks(NamedTuple):
    """The acceptor state of one partition."""

    promise: Ballot = NO_BALLOT
    closed: Ballot = NO_BALLOT
    reaped: int = 0

    def encode(self) -> bytes:
        """Return the encoding that is used on disk and between nodes."""
        return _VALUE.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Marks:
        """Decode the result of `encode`.

        Raises:
            ValueError: The data has the wrong length.
        """
        if len(data) != _VALUE.size:
            raise ValueError(f"Paxos state must have {_VALUE.size} bytes, got {len(data)}")
        return cls(*_VALUE.unpack(data))


_UNUSED = Marks()


def marks_key(partition: int) -> bytes:
    """Return the key in Family.META under which a partition's acceptor state is stored."""
    return b"paxos" + partition.to_bytes(4)


class PaxosMarks:
    """This replica's acceptor state for all partitions. `save` adds its changes to a batch."""

    __slots__ = ("_epoch_ballot", "_marks", "changed", "promised_in")

    def __init__(self) -> None:
        self._marks: dict[Partition, Marks] = {}
        self._epoch_ballot = NO_BALLOT
        self.changed: dict[Partition, None] = {}
        """The partitions whose state has not been saved yet."""
        self.promised_in: dict[Partition, int] = {}
        """For each partition, the last turn in which its promise was raised."""

    def load(self, partition: Partition, data: bytes) -> None:
        """Load a partition's stored state at startup."""
        self._marks[partition] = Marks.decode(data)

    def follow(self, epoch: int) -> None:
        """Raise all promises to a new topology epoch. The stored topology makes that durable."""
        self._epoch_ballot = make_ballot(epoch)

    def of(self, partition: Partition) -> Marks:
        """Return a partition's state."""
        marks = self._marks.get(partition, _UNUSED)
        if marks.promise < self._epoch_ballot:
            return Marks(self._epoch_ballot, marks.closed, marks.reaped)
        return marks

    def raise_promise(self, partition: Partition, ballot: Ballot, turn: int) -> None:
        """Promise to accept nothing below `ballot`. The promise is durable once `turn` is."""
        marks = self.of(partition)
        if ballot > marks.promise:
            self._set(partition, marks._replace(promise=ballot))
            self.promised_in[partition] = turn

    def raise_reaped(self, partition: Partition, timestamp: int) -> None:
        """Record that a record with this timestamp was purged, here or on another replica."""
        marks = self._marks.get(partition, _UNUSED)
        if timestamp > marks.reaped:
            self._set(partition, marks._replace(reaped=timestamp))

    def raise_closed(self, partition: Partition, ballot: Ballot, turn: int) -> None:
        """Record that this replica has everything that was chosen below `ballot`, and that nothing
        more can be chosen there.
        """
        self.raise_promise(partition, ballot, turn)
        marks = self._marks.get(partition, _UNUSED)
        if ballot > marks.closed:
            self._set(partition, marks._replace(closed=ballot))

    def drop_closed(self, partition: Partition) -> None:
        """Reset `closed`, because this replica may lack chosen versions of the partition."""
        marks = self._marks.get(partition, _UNUSED)
        if marks.closed != NO_BALLOT:
            self._set(partition, marks._replace(closed=NO_BALLOT))

    def save(self, batch: WriteBatch) -> None:
        """Add the changes since the last call to a write batch."""
        for partition in self.changed:
            batch.put(Family.META, marks_key(partition), self._marks[partition].encode())
        self.changed = {}

    def _set(self, partition: Partition, marks: Marks) -> None:
        self._marks[partition] = marks
        self.changed[partition] = None
