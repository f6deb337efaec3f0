"""Copies: whole records that come in slices, to an owner that has hardly any of a partition.

Laws: a slice is stored in one turn, or the exchange that asked for it is broken off; over any time
no more than `transfer_bytes_per_s` come, but for the slice that is under way; a newcomer's come
from the owner whose place it takes, if that answers: votes are kept where they were cast, and would
else go with its copy.
Tests: tests/unit/core/antientropy/test_streaming.py. Left out: who lacks so much that it pays
(kvnode.core.antientropy.exchange), when the next slice is asked for
(kvnode.core.antientropy.exchange_runner), what becomes of a record
(kvnode.core.replica.streamed_records).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvnode.core.background_messages import KeysResponse
from kvnode.core.constants import SERVED_US
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import Instant, NodeNumber
from kvnode.core.versions.record import Encoded

SLICE = 512
"""Records in one slice, and a megabyte of them: a turn takes up to 20 ms for them."""
SLICE_BUSY_BYTES = 1 << 18
"""So much it is while clients are served, who would wait behind more."""
RECORD_S = 40e-6
"""What a record takes the node that gets it: of 1,000 bytes 30 us to store, the rest to compare."""
SOURCE_US = 5_000_000
"""How long a newcomer takes nothing from others, for the owner whose place it takes to answer."""


class StreamSources:
    """From whom one node copies: first from its predecessor, and from nobody twice in a row."""

    __slots__ = ("_drained", "_until")

    def __init__(self) -> None:
        self._until: dict[Partition, Instant] = {}
        self._drained: dict[Partition, set[NodeNumber]] = {}
        """Who sent all its records in the latest exchange with it."""

    def may_copy(self, partition: Partition, peer: NodeNumber) -> bool:
        """Say whether a peer's records may be worth having. Those that were just sent and are
        missing still are superseded here: only a comparison tells the peer so."""
        return peer not in self._drained.get(partition, ())

    def on_end(self, partition: Partition, peer: NodeNumber, *, has_copied_all: bool) -> None:
        """An exchange has ended."""
        if has_copied_all:
            self._drained.setdefault(partition, set()).add(peer)
        elif partition in self._drained:
            self._drained[partition].discard(peer)

    def waits(self, partition: Partition, now: Instant) -> bool:
        """Say whether it is still the predecessor's turn; it begins with the first question."""
        return now < self._until.setdefault(partition, Instant(now + SOURCE_US))

    def on_tried(self, partition: Partition) -> None:
        """An exchange with the predecessor has ended: others go on where it did."""
        self._until[partition] = Instant(0)

    def forget(self, partitions: Iterable[Partition]) -> None:
        """These have other owners."""
        for partition in partitions:
            self._until.pop(partition, None)
            self._drained.pop(partition, None)


class StreamReceiver:
    """What one node takes in."""

    __slots__ = ("_free_at", "_per_s", "_record_bytes", "records", "store", "yields_until")

    def __init__(self, per_s: int) -> None:
        """Take so many bytes a second at most."""
        self._per_s = per_s
        self._free_at = Instant(0)
        self._record_bytes = SLICE_BUSY_BYTES // 16
        """How long records are, by the last slice; of the first nobody knows."""
        self.store: Callable[[StorageKey, Encoded], bool] = lambda *_: False
        """Takes a record; says whether there is room."""
        self.yields_until = Instant(0)
        """Until when whoever sends copies counts as serving clients."""
        self.records = 0
        """That came, in this life."""

    def limit(self, *, is_busy: bool) -> int:
        """Return how many records to ask for. `is_busy`: clients are served."""
        return min(SLICE, max(1, SLICE_BUSY_BYTES // self._record_bytes)) if is_busy else SLICE

    def take(self, slice_: KeysResponse, now: Instant) -> Instant | None:
        """Store a slice. Returns when the next one may be asked for; None: there is no room."""
        if slice_.is_busy:
            self.yields_until = Instant(now + SERVED_US)
        for key, record in zip(slice_.keys, slice_.records, strict=False):
            if not self.store(key, record):
                return None
        self.records += len(slice_.records)
        size = sum(map(len, slice_.records))
        if size:
            self._record_bytes = max(1, size // len(slice_.records))
        self._free_at = Instant(max(now, self._free_at) + 1_000_000 * size // self._per_s)
        return self._free_at
