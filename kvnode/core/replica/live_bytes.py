"""Counts the bytes of the live keys and values in each keyspace that has a size limit.

A value counts with its key, as a client sees both. Each sibling counts, and so do the members of
typed keys and the parts of large values. Tombstones and expired values do not count, although they
stay in the store until they are reaped.

The counts are in memory. kvnode.core.recount builds them from the records after each start, and
when a keyspace gets a limit. Only a keyspace's total is stored, as an estimate for that time. It is
in Family.META:

    "live bytes " | stored keyspace name -> u64 total

Invariants:
- A partition's count is the sum of `live_size` over the records that the recount has passed.
- A write's change to a total is in the same write batch as its record.
- A write to a keyspace without a limit calls nothing here.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from heapq import heappop, heappush

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.keys import Partition, StorageKey, is_part, partition_of_key
from kvnode.core.ring.topology import Evict, Keyspace, Topology
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.versions.layout import META, TOMBSTONE, metadata_end
from kvnode.core.versions.record import FOREVER, decode
from kvnode.core.versions.types.table import visible

TOTALS, TOTALS_END = b"live bytes ", b"live bytes!"
_AFTER_ALL = b"\xff" * 9
"""Sorts after every storage key."""
_LIFETIME_BITS = 7
_BULKY_MAX = 4_096
_CLOCK_STEP_MS = 2_000
"""If the clock is set back by more than this, the values that seemed expired are counted again."""

_Sizes = Sequence[tuple[int, int]]
"""For each of a record's values, its bytes and the time at which it stops counting."""
_DELETED: _Sizes = ((0, 0),)
"""The sizes of a record that holds only tombstones."""


def live_size(key: StorageKey, data: bytes | None, now_ms: int) -> int:
    """Return the bytes that a valid record counts towards its keyspace's limit."""
    return sum(size for size, until_ms in _sizes(key, data) if until_ms > now_ms)


def _sizes(key: StorageKey, data: bytes | None) -> _Sizes:
    if not data:
        return ()
    key_size = len(key) - key.index(0, 8) - 4  # Without the token, keyspace and terminators.
    if data[1] == 1:
        fields = META.unpack_from(data, metadata_end(data) - META.size)
        _, _, timestamp, _, expires_ms, length, flags, type_tag, _, _ = fields
        if flags & TOMBSTONE:
            return _DELETED
        if not type_tag:
            return ((key_size + length, _counts_until(timestamp, expires_ms)),)
    return [
        (key_size + len(each.value), _counts_until(each.timestamp, each.expires_ms))
        for each in visible(decode(key, data, is_verified=True), 0)
        if not each.is_tombstone
    ] or _DELETED


def _counts_until(timestamp: int, expires_ms: int) -> int:
    """Round an expiry down by at most 1/64 of the value's lifetime.

    Values with the same TTL then share at most 129 times, however many values there are.
    """
    if not expires_ms:
        return FOREVER
    bits = (max(0, expires_ms - (timestamp >> LOGICAL_BITS)) >> _LIFETIME_BITS).bit_length()
    return expires_ms >> bits << bits


class KeyspaceBytes:
    """The live bytes of one keyspace on this node."""

    __slots__ = (
        "_bits", "_changed", "_cursor", "_expiring", "_times", "bulky", "keyspace", "now_ms",
        "partitions", "tombstones", "total",
    )  # fmt: skip

    def __init__(self, keyspace: Keyspace, partition_bits: int) -> None:
        self.keyspace = keyspace
        self.total = 0
        """The bytes in all partitions. This is an estimate until `is_counted`."""
        self.now_ms = 0
        """The time up to which expired values have been subtracted."""
        self.bulky: dict[StorageKey, int] = {}
        """The sizes of the latest records whose values may exceed the whole limit. The evictor
        takes them from here, because a sample would find them too late.
        """
        self._bits = partition_bits
        self.restart()

    def restart(self) -> None:
        """Have all records counted again. The total remains as the estimate."""
        self.partitions: dict[Partition, int] = {}
        """The bytes in each partition. They are too low until `is_counted`."""
        self.tombstones: dict[Partition, int] = {}
        """The number of deleted records in each partition."""
        self._expiring: dict[int, dict[Partition, int]] = {}
        self._times: list[int] = []
        """The keys of `_expiring`, as a heap."""
        self._cursor = b""
        """The records before this storage key have been counted."""
        self._changed: dict[StorageKey, _Sizes] | None = None
        """The uncounted records that have changed since the scan in flight was requested. It is
        None if there is no scan whose result can be used.
        """

    @property
    def is_counted(self) -> bool:
        """Whether all records have been counted."""
        return self._cursor == _AFTER_ALL

    def on_commit(self, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        """Count the replacement of a valid record. None stands for no record."""
        if key < self._cursor:
            before, after = _sizes(key, old), _sizes(key, new)
            if before == after:
                return
            change = self._count(key, before, -1) + self._count(key, after, 1)
        else:
            change = live_size(key, new, self.now_ms) - live_size(key, old, self.now_ms)
            if self._changed is not None:
                self._changed[key] = _sizes(key, new)
        self.total = max(0, self.total + change)
        is_growth = change > 0 and self.keyspace.evict is Evict.LRU
        if is_growth and new and (len(new) > self.keyspace.max_bytes or is_part(key)):
            self.bulky[key] = live_size(key, new, self.now_ms)
            if len(self.bulky) > _BULKY_MAX:
                del self.bulky[next(iter(self.bulky))]

    def on_cleared(self, partition: Partition) -> None:
        """Subtract a partition whose records have all been removed."""
        self.total = max(0, self.total - self.partitions.pop(partition, 0))
        self.tombstones.pop(partition, None)
        for sizes in self._expiring.values():
            sizes.pop(partition, None)
        self._changed = None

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

    def begin_scan(self) -> bytes:
        """Return the storage key from which the next records are to be read."""
        self._changed = {}
        return self._cursor

    def end_scan(self, records: Iterable[tuple[StorageKey, bytes]], end: bytes | None) -> None:
        """Count the keyspace's valid records before `end`, which is None after the last record."""
        changed, self._changed = self._changed, None
        if changed is None:
            return
        self._cursor = _AFTER_ALL if end is None else end
        for key, sizes in ({key: _sizes(key, data) for key, data in records} | changed).items():
            if key < self._cursor:
                self._count(key, sizes, 1)
        counted = sum(self.partitions.values())
        self.total = counted if end is None else max(self.total, counted)

    def _count(self, key: StorageKey, sizes: _Sizes, sign: int) -> int:
        """Add values to their partition or subtract them, and return the change in bytes."""
        partition, change = partition_of_key(key, self._bits), 0
        if sizes is _DELETED:
            self.tombstones[partition] = self.tombstones.get(partition, 0) + sign
        for size, until_ms in sizes:
            if until_ms <= self.now_ms:
                continue
            change += sign * size
            if until_ms != FOREVER:
                if (expiring := self._expiring.get(until_ms)) is None:
                    expiring = self._expiring[until_ms] = {}
                    heappush(self._times, until_ms)
                expiring[partition] = expiring.get(partition, 0) + sign * size
        self.partitions[partition] = self.partitions.get(partition, 0) + change
        return change


class LiveBytes:
    """The counts of all keyspaces that have a size limit."""

    __slots__ = ("is_changed", "keyspaces", "saved")

    def __init__(self) -> None:
        self.keyspaces: dict[bytes, KeyspaceBytes] = {}
        """The counts by stored keyspace name."""
        self.saved: dict[bytes, int] = {}
        """The totals that are in the store."""
        self.is_changed = False
        """Whether `save` must be called at the end of the turn."""

    def total(self, stored: str) -> int:
        """Return the live bytes of the keyspace with this stored name, or 0 if it has no limit."""
        count = self.keyspaces.get(stored.encode())
        return count.total if count else 0

    def of(self, key: StorageKey) -> KeyspaceBytes | None:
        """Return the count of a key's keyspace, or None if that has no limit."""
        return self.keyspaces.get(key[8 : key.index(0, 8)])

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
