"""The write batch of one iteration of the node's loop, which the local store applies atomically.

An operation's record, node clock, conflict index and counters are in the same batch, so a crash
keeps all of them or none. The core fills the batch, and an engine of `kvnode.storage` applies it.
Range deletions are applied before all other writes, regardless of the order in which they were
added. If a key is written more than once, the last write wins.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import TypeAlias

from kvnode.core.constants import SCAN_BYTES

Change: TypeAlias = "tuple[Family, bytes, bytes | None]"
"""A write as (family, key, value). A value of None deletes the key."""
Range: TypeAlias = "tuple[Family, bytes, bytes | None]"
"""A key range as (family, start, end). The end is exclusive, and None means no bound."""


class Family(IntEnum):
    """A column family of the local store. The numbers are part of the disk format."""

    RECORDS = 0
    """Encoded records by storage key. Storage keys sort by partition (kvnode.core.keys)."""
    FLOORS = 1
    """Node clocks, which summarize the writes that this node has seen, by partition and actor
    (kvnode.core.replica.node_clock).
    """
    META = 2
    """This node's metadata: the topology, the start numbers (incarnations) of this node and its
    peers, Paxos promises, the partitions that are still catching up, the record count, and the
    progress of cleanup.
    """
    CONFLICTS = 3
    """An index of the unresolved conflicts: the storage keys of records whose siblings differ in
    value.
    """
    HINTS = 4
    """Hints for unreachable owners, by owner and storage key (kvnode.core.replica.hints)."""
    TOMBSTONES = 5
    """The index of tombstones and other records that can be purged later, and markers that remember
    recently purged records (kvnode.core.replica.tombstones).
    """
    TREES = 6
    """The stored form of the Merkle trees for anti-entropy (kvnode.core.replica.hash_trees)."""
    CONFLICT_LOG = 7
    """The conflict log: losing siblings that were removed from their records when a conflict was
    resolved, ordered by time (kvnode.core.jobs.conflicts.settler).
    """


class StoreError(Exception):
    """The base class of the faults of the local store (kvnode.storage.port.StorageError)."""


def is_end(pairs: Sequence[tuple[bytes, bytes]], limit: int) -> bool:
    """Return whether a store scan that returned `pairs` has reached the end of its range.

    A scan returns fewer than `limit` pairs only at the end of its range, or if the pairs total
    SCAN_BYTES.
    """
    return len(pairs) < limit and sum(len(key) + len(value) for key, value in pairs) < SCAN_BYTES


class WriteBatch:
    """Writes that the store applies atomically: range deletions, then single-key writes in
    order.
    """

    __slots__ = ("changes", "freed", "ranges")

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.ranges: list[Range] = []
        self.freed = 0
        """The bytes of the values that `changes` delete or overwrite. The store decides from this
        when to reclaim space. Small values may be left out.
        """

    def put(self, family: Family, key: bytes, value: bytes) -> None:
        """Set `key` to `value`."""
        self.changes.append((family, key, value))

    def delete(self, family: Family, key: bytes, size: int = 0) -> None:
        """Delete `key`, whose value has `size` bytes. Deleting an absent key is not an error."""
        self.freed += size
        self.changes.append((family, key, None))

    def delete_range(self, family: Family, start: bytes, end: bytes | None) -> None:
        """Delete the keys in [start, end) that existed before this batch.

        Keys that this batch puts are kept. The cost does not depend on the number of keys.
        """
        assert end is None or start < end
        self.ranges.append((family, start, end))

    def __bool__(self) -> bool:
        return bool(self.changes or self.ranges)

    def __len__(self) -> int:
        return len(self.changes) + len(self.ranges)
