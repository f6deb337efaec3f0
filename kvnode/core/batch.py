"""The one write batch of a turn: what must reach the local store together.

Data, floors, the open-conflict index and counters of one operation are in one batch, so that a
crash keeps all of them or none. The batch is plain lists: the core fills them, an engine of
`kvnode.storage` carries them out. First go the ranges, whenever in the turn they were named; then
order matters only for repeated writes of one key: the last wins.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import TypeAlias

from kvnode.core.constants import SCAN_BYTES

Change: TypeAlias = "tuple[Family, bytes, bytes | None]"
"""(family, key, value); a value of None deletes the key."""
Range: TypeAlias = "tuple[Family, bytes, bytes | None]"
"""(family, start, end): keys from `start` to before `end`; None is past all keys."""


class Family(IntEnum):
    """A separate ordered space of keys in the local store. The numbers are part of the format."""

    RECORDS = 0
    """Encoded records by storage key: partition order (see kvnode.core.keys)."""
    FLOORS = 1
    """What has been seen, by (partition, actor): see kvnode.core.replica.node_clock."""
    META = 2
    """Small facts about this node, by name: its topology, its start numbers and its peers', what it
    has promised, which partitions are in doubt, how many records there are, what was cleaned up."""
    CONFLICTS = 3
    """Storage keys of records whose survivors differ in value: the open conflicts."""
    HINTS = 4
    """Records that wait for an absent owner, by (owner, storage key): see
    kvnode.core.handoff.hints."""
    TOMBSTONES = 5
    """What may be reaped one day, and what must still be known of what was: see
    kvnode.core.replica.tombstones."""
    TREES = 6
    """What the hash trees need to survive a restart: see kvnode.core.replica.hash_trees."""
    CONFLICT_LOG = 7
    """Versions that lost a settled conflict, by time: see kvnode.core.conflicts.settler."""


def is_end(pairs: Sequence[tuple[bytes, bytes]], limit: int) -> bool:
    """Say whether a scan for up to `limit` pairs has come to the end of its range: it gives fewer
    only there, or once they hold SCAN_BYTES."""
    return len(pairs) < limit and sum(len(key) + len(value) for key, value in pairs) < SCAN_BYTES


class WriteBatch:
    """Changes of one turn: ranges that are emptied, then single keys in order."""

    __slots__ = ("changes", "ranges")

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.ranges: list[Range] = []

    def put(self, family: Family, key: bytes, value: bytes) -> None:
        """Set `key` to `value`."""
        self.changes.append((family, key, value))

    def delete(self, family: Family, key: bytes) -> None:
        """Remove `key`; removing an absent key is no error."""
        self.changes.append((family, key, None))

    def delete_range(self, family: Family, start: bytes, end: bytes | None) -> None:
        """Remove all keys from `start` to before `end` that were there before this batch; what it
        puts stays. Costs as much as one key, however many there are."""
        assert end is None or start < end
        self.ranges.append((family, start, end))

    def __bool__(self) -> bool:
        return bool(self.changes or self.ranges)

    def __len__(self) -> int:
        return len(self.changes) + len(self.ranges)
