"""Streams whole records, in batches (slices), to an owner that has almost none of a partition.

Invariants:
- A batch is stored completely, or its exchange is aborted.
- The rate stays within `transfer_bytes_per_s`, apart from the batches in flight.
- A pending replica streams from the owner that it replaces, if that owner responds. Votes (marks
  that a replica accepted a version directly from the coordinator) are stored only on the replica
  that cast them, so they would otherwise be lost with that owner's copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from kvnode.core.constants import SERVED_US
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.background import KeysResponse
from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.tasks.steps import Steps
from kvnode.core.versions.record import Encoded

SLICE = 512
"""The maximum number of records in one streamed batch (slice). A slice is also limited to 1 MiB,
and storing it takes up to 20 ms.
"""
SLICE_BUSY, SLICE_BUSY_BYTES = 256, 1 << 18
"""The most records and bytes in a streamed batch while the node or its peer serves clients. The
batch is smaller than usual, because client requests wait while it is read and stored.
"""
RECORD_S = 20e-6
"""The receiver's time in seconds for one small streamed record (`python -m bench.bulk join`)."""
SOURCE_US = 5_000_000
"""How many microseconds a new replica waits to stream from the owner that it replaces, before it
streams from other owners.
"""

Store = Callable[[Sequence[StorageKey], Sequence[Encoded], Callable[[], None]], Steps[bool]]
"""Stores a batch, as kvnode.core.jobs.antientropy.streamed_batch.store_batch does."""


class StreamSources:
    """Chooses the peer from which a new replica streams a partition.

    It prefers the node being replaced, and does not stream from the same peer twice in a row.
    """

    __slots__ = ("_drained", "_until")

    def __init__(self) -> None:
        self._until: dict[Partition, Instant] = {}
        self._drained: dict[Partition, set[NodeNumber]] = {}
        """For each partition, the peers that streamed all their records in the latest exchange."""

    def may_copy(self, partition: Partition, peer: NodeNumber) -> bool:
        """Return whether streaming from this peer could bring new records.

        It cannot if the peer has just streamed all its records. Any of them that this node still
        lacks have been superseded here, and only a key-by-key comparison can make the peer drop
        them.
        """
        return peer not in self._drained.get(partition, ())

    def on_end(self, partition: Partition, peer: NodeNumber, *, has_copied_all: bool) -> None:
        """Record whether an exchange has streamed all of the peer's records."""
        if has_copied_all:
            self._drained.setdefault(partition, set()).add(peer)
        elif partition in self._drained:
            self._drained[partition].discard(peer)

    def waits(self, partition: Partition, now: Instant) -> bool:
        """Return whether to keep waiting for a stream from the node being replaced, instead of
        using another peer. The first call for a partition starts the timeout.
        """
        return now < self._until.setdefault(partition, Instant(now + SOURCE_US))

    def on_tried(self, partition: Partition) -> None:
        """Allow streaming from other peers, because an exchange with the node being replaced has
        ended.
        """
        self._until[partition] = Instant(0)

    def forget(self, partitions: Iterable[Partition]) -> None:
        """Reset the choice of a streaming source for these partitions, whose owners have
        changed.
        """
        for partition in partitions:
            self._until.pop(partition, None)
            self._drained.pop(partition, None)


class StreamReceiver:
    """Stores streamed records and limits the rate at which they are requested."""

    __slots__ = (
        "_busy_until",
        "_per_s",
        "_record_bytes",
        "free_at",
        "records",
        "store",
        "yields_until",
    )

    def __init__(self, per_s: int, store: Store) -> None:
        """Limit streaming to `per_s` bytes a second."""
        self.store = store
        self._per_s = per_s
        self.free_at = Instant(0)
        """When the rate limit allows the next batch."""
        self._record_bytes = SLICE_BUSY_BYTES // 16
        """The average record size in bytes in the last streamed batch; initially a high
        estimate.
        """
        self._busy_until: dict[NodeNumber, Instant] = {}
        """A sender's report that it serves clients holds until then, or until its next batch."""
        self.yields_until = Instant(0)
        """Until this instant, streaming is throttled for the clients of a sender."""
        self.records = 0
        """The number of records that peers have streamed to this node since the process started."""

    def limit(self, *, is_busy: bool) -> int:
        """Return how many records to request in one batch: fewer while the node serves clients."""
        fitting = max(1, SLICE_BUSY_BYTES // self._record_bytes)
        return min(SLICE, SLICE_BUSY, fitting) if is_busy else SLICE

    def on_stored(self, sender: NodeNumber, slice_: KeysResponse, now: Instant) -> Instant:
        """Count a batch that has been stored, and return when the next may be requested."""
        self._busy_until[sender] = Instant(now + SERVED_US if slice_.is_busy else 0)
        self.yields_until = max(self._busy_until.values())
        self.records += len(slice_.records)
        size = sum(map(len, slice_.records))
        if size:
            self._record_bytes = max(1, size // len(slice_.records))
        self.free_at = Instant(max(now, self.free_at) + 1_000_000 * size // self._per_s)
        return self.free_at
