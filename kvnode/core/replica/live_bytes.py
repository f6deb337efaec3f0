"""Counts the bytes of the live keys and values in each keyspace that has a size limit.

kvnode.core.replica.record_sizes defines what a record counts. Tombstones, expired values and the
members that a typed key has left behind do not count, although they stay in the store for a while.

The counts are in memory. kvnode.core.jobs.recount builds them from the records after each start,
and when a keyspace gets a limit. Only a keyspace's total is stored, as an estimate for that time.
It is in Family.META:

    "live bytes " | stored keyspace name -> u64 total

Invariants:
- A partition's count is the sum of `live_size` over the records that the recount has passed.
- A write's change to a total is in the same write batch as its record.
- A write to a keyspace without a limit calls nothing here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import heappop, heappush

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import MEMORY_ENTRY_BYTES
from kvnode.core.keys import Partition, StorageKey, is_member, partition_of_key
from kvnode.core.replica.dead_members import DeadMembers, header_of
from kvnode.core.replica.large_values import LargeValues
from kvnode.core.replica.record_sizes import DELETED, Sizes, sizes_of
from kvnode.core.ring.topology import Evict, Keyspace, Topology
from kvnode.core.versions.record import FOREVER

TOTALS, TOTALS_END = b"live bytes ", b"live bytes!"
_AFTER_ALL = b"\xff" * 9
"""Sorts after every storage key."""
_BULKY_MAX = 4_096
_CLOCK_STEP_MS = 2_000
"""If the clock is set back by more than this, the values that seemed expired are counted again."""
_QUEUE_ENTRY_BYTES = 25 + MEMORY_ENTRY_BYTES
"""The memory of a record's entry in the tombstone queue, apart from the record's key."""


class PartitionSums:
    """A number for each partition, and their sum."""

    __slots__ = ("_each", "total")

    def __init__(self) -> None:
        self._each: dict[Partition, int] = {}
        self.total = 0

    def add(self, partition: Partition, amount: int) -> None:
        """Add to a partition's number."""
        self._each[partition] = self._each.get(partition, 0) + amount
        self.total += amount

    def clear(self, partition: Partition) -> None:
        """Set a partition's number to 0."""
        self.total -= self._each.pop(partition, 0)


class KeyspaceBytes:
    """The live bytes of one keyspace on this node."""

    __slots__ = (
        "_bits", "_expiring", "_times", "bulky", "cursor", "dead_members", "keyspace",
        "large_values", "memory", "now_ms", "partitions", "tombstone_memory", "tombstones", "total",
    )  # fmt: skip

    def __init__(self, keyspace: Keyspace, partition_bits: int) -> None:
        self.keyspace = keyspace
        self.total = 0
        """The bytes in all partitions, including `dead_members`. This is an estimate until
        `is_counted`.
        """
        self.now_ms = 0
        """The time up to which expired values have been subtracted."""
        self.bulky: dict[StorageKey, int] = {}
        """The sizes of the latest values that exceed the whole limit. The evictor takes them from
        here, because a sample would find them too late.
        """
        self.large_values = LargeValues()
        """They are followed only while the keyspace evicts."""
        self._bits = partition_bits
        self.restart()

    def restart(self) -> None:
        """Have all records counted again. The total remains as the estimate."""
        self.partitions: dict[Partition, int] = {}
        """The bytes in each partition. They are too low until `is_counted`."""
        self.dead_members = DeadMembers()
        self.tombstones = PartitionSums()
        """The number of deleted records."""
        self.memory, self.tombstone_memory = PartitionSums(), PartitionSums()
        """The bytes that all records, and the deleted ones, occupy on a node in memory."""
        self._expiring: dict[int, dict[Partition, int]] = {}
        self._times: list[int] = []
        """The keys of `_expiring`, as a heap."""
        self.cursor = b""
        """The records before this storage key have been counted."""

    @property
    def is_counted(self) -> bool:
        """Whether all records have been counted."""
        return self.cursor == _AFTER_ALL

    @property
    def live(self) -> int:
        """The bytes that count towards the limit."""
        return max(0, self.total - self.dead_members.total)

    def on_commit(self, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        """Count the replacement of a valid record. None stands for no record."""
        before, after = sizes_of(key, old), sizes_of(key, new)
        if key < self.cursor:
            freed, size = self._count(key, old, before, -1), self._count(key, new, after, 1)
        else:
            freed, size = self._live_size(before), self._live_size(after)
        self.total = max(0, self.total + size - freed)
        if is_member(key):
            self.dead_members.on_member(key, before, after)
            return
        self._follow_contents(key, old, new)
        if size > self.keyspace.max_bytes and self.keyspace.evict is Evict.LRU:
            self.bulky[key] = size
            if len(self.bulky) > _BULKY_MAX:
                del self.bulky[next(iter(self.bulky))]

    def on_cleared(self, partition: Partition) -> None:
        """Subtract a partition whose records have all been removed."""

        def is_gone(key: StorageKey) -> bool:
            return partition_of_key(key, self._bits) == partition

        self.total = max(0, self.total - self.partitions.pop(partition, 0))
        for sums in (self.tombstones, self.memory, self.tombstone_memory):
            sums.clear(partition)
        for sizes in self._expiring.values():
            sizes.pop(partition, None)
        self.dead_members.forget(is_gone)
        self.large_values.forget(is_gone)

    def expire(self, wall_ms: int) -> None:
        """Subtract the values that have expired."""
        if wall_ms < self.now_ms - _CLOCK_STEP_MS:
            self.restart()
        elif wall_ms < self.now_ms:
            return
        self.now_ms = wall_ms
        while self._times and self._times[0] <= wall_ms:
            for partition, size in self._expiring.pop(heappop(self._times)).items():
                self.partitions[partition] -= size
                self.total = max(0, self.total - size)
        self.dead_members.expire(wall_ms)
        self.large_values.expire(wall_ms)

    def add_page(self, records: Iterable[tuple[StorageKey, bytes]], end: bytes | None) -> None:
        """Count the valid records from `cursor` up to `end`, which is None after the last one."""
        self.cursor = _AFTER_ALL if end is None else end
        for key, data in records:
            self._count(key, data, sizes_of(key, data), 1)
            if not is_member(key):
                self._follow_contents(key, None, data)
        counted = sum(self.partitions.values())
        self.total = counted if end is None else max(self.total, counted)

    def _follow_contents(self, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        """Follow the change of a record whose value may be stored in other records."""
        before, after = header_of(key, old), header_of(key, new)
        if before or after:
            self.dead_members.on_header(key, before, after, self.now_ms)
        if self.keyspace.evict is Evict.LRU:
            self.large_values.on_commit(key, old, new)

    def _live_size(self, sizes: Sizes) -> int:
        return sum([size for size, until_ms, _ in sizes if until_ms > self.now_ms])

    def _count(self, key: StorageKey, data: bytes | None, sizes: Sizes, sign: int) -> int:
        """Add a record to its partition or subtract it, and return its live bytes."""
        if not data:
            return 0
        partition, live = partition_of_key(key, self._bits), 0
        memory = len(key) + len(data) + MEMORY_ENTRY_BYTES
        if sizes and sizes[0][1] != FOREVER:
            memory += len(key) + _QUEUE_ENTRY_BYTES
        self.memory.add(partition, sign * memory)
        if sizes is DELETED:
            self.tombstones.add(partition, sign)
            self.tombstone_memory.add(partition, sign * memory)
        for size, until_ms, _ in sizes:
            if until_ms <= self.now_ms:
                continue
            live += size
            if until_ms != FOREVER:
                if (expiring := self._expiring.get(until_ms)) is None:
                    expiring = self._expiring[until_ms] = {}
                    heappush(self._times, until_ms)
                expiring[partition] = expiring.get(partition, 0) + sign * size
        self.partitions[partition] = self.partitions.get(partition, 0) + sign * live
        return live


class LiveBytes:
    """The counts of all keyspaces that have a size limit."""

    __slots__ = ("dropped_memory", "is_changed", "keyspaces", "saved")

    def __init__(self) -> None:
        self.keyspaces: dict[bytes, KeyspaceBytes] = {}
        """The counts by stored keyspace name."""
        self.saved: dict[bytes, int] = {}
        """The totals that are in the store."""
        self.dropped_memory: Callable[[], int] = lambda: 0
        """Returns how much of a store in memory the dropped and flushed keyspaces still occupy."""
        self.is_changed = False
        """Whether `save` must be called at the end of the turn."""

    def total(self, stored: str) -> int:
        """Return the live bytes of the keyspace with this stored name, or 0 if it has no limit."""
        count = self.keyspaces.get(stored.encode())
        return count.live if count else 0

    def caches(self) -> list[KeyspaceBytes]:
        """Return the counts of the keyspaces that evict."""
        return [count for count in self.keyspaces.values() if count.keyspace.evict is Evict.LRU]

    def of(self, key: StorageKey) -> KeyspaceBytes | None:
        """Return the count of a key's keyspace, or None if that has no limit."""
        return self.keyspaces.get(key[8 : key.index(0, 8)])

    def is_in_cache(self, key: StorageKey) -> bool:
        """Return whether a key's keyspace evicts."""
        return (count := self.of(key)) is not None and count.keyspace.evict is Evict.LRU

    def load(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Take the stored totals as estimates."""
        for key, data in pairs:
            name = key.removeprefix(TOTALS)
            self.saved[name] = int.from_bytes(data, "little")
            if count := self.keyspaces.get(name):
                count.total = self.saved[name]

    def follow(self, topology: Topology) -> None:
        """Count the keyspaces that have a limit, and forget the others."""
        counts = {}
        for keyspace in topology.keyspaces:
            if keyspace.max_bytes:
                name = keyspace.stored.encode()
                count = self.keyspaces.get(name) or KeyspaceBytes(keyspace, topology.partition_bits)
                if keyspace.evict is not count.keyspace.evict:
                    count.large_values = LargeValues()
                    count.restart()
                count.keyspace, counts[name] = keyspace, count
        self.keyspaces = counts

    def save(self, batch: WriteBatch) -> None:
        """Add the totals that have changed to a write batch."""
        self.is_changed = False
        for name in sorted(self.saved.keys() - self.keyspaces.keys()):
            del self.saved[name]
            batch.delete(Family.META, TOTALS + name)
        for name, count in self.keyspaces.items():
            if count.total != self.saved.get(name, 0):
                self.saved[name] = count.total
                batch.put(Family.META, TOTALS + name, count.total.to_bytes(8, "little"))
