"""The storage engine in memory: one sorted map for each column family.

kvnode.storage.memory_store adds what a node needs to run on it, and the tests add faults.

A deleted range disappears and stops counting at once, but its memory is freed in steps. Each later
write frees some of it, and at least as much as it adds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from kvnode.core.base.batch import Change, Family, Range, WriteBatch
from kvnode.core.constants import MEMORY_ENTRY_BYTES, SCAN_BYTES
from kvnode.storage.block_map import Block, BlockMap
from kvnode.storage.port import (
    Found,
    Position,
    StorageFenced,
    check_changes,
    check_keys,
    check_scan,
    check_stage,
    check_warm,
)

_CLOSED = "the store is closed"


class SortedSpaces:
    """The contents of all column families."""

    __slots__ = ("_detached", "_maps")

    def __init__(self) -> None:
        self._maps = [BlockMap() for _ in Family]
        self._detached: list[tuple[Family, Block]] = []
        """The contents of deleted ranges, whose memory has yet to be freed."""

    def multi_get(self, family: Family, keys: Sequence[bytes]) -> list[Found]:
        """Return the value of each key; see `Reader.multi_get`."""
        check_keys(keys)
        return [*self._maps[family].get_many(keys)]

    def page(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
        keyspace: bytes = b"",
    ) -> list[tuple[bytes, bytes]]:
        """Return a range of a column family; see `Reader.scan`."""
        check_scan(start, end, limit)
        pairs: list[tuple[bytes, bytes]] = []
        size = 0
        for key, value in self._pairs(family, start, end, is_reverse=is_reverse, keyspace=keyspace):
            pairs.append((key, value))
            size += len(key) + len(value)
            if len(pairs) == limit or size >= SCAN_BYTES:
                break
        return pairs

    def apply(self, changes: Sequence[Change], ranges: Sequence[Range] = ()) -> list[Change]:
        """Delete `ranges`, then apply `changes`.

        Returns:
            The contents that were freed: those that `changes` replaced, and some of those in the
            ranges that this or an earlier call has deleted.
        """
        check_changes(changes, ranges)
        maps, detached = self._maps, self._detached
        for family, start, end in ranges:
            detached += [(family, block) for block in maps[family].detach(start, end)]
        freed = [(family, key, maps[family].swap(key, value)) for family, key, value in changes]
        if detached:
            added = sum([MEMORY_ENTRY_BYTES + len(k) + len(v) for _, k, v in changes if v])
            while detached and added >= 0:
                family, block = detached.pop()
                added -= block.size + MEMORY_ENTRY_BYTES * len(block.keys)
                freed += [(family, key, value) for key, value in block.values.items()]
        return freed

    def count(self) -> int:
        """Return the number of records."""
        return self._maps[Family.RECORDS].count

    def size_bytes(self) -> int:
        """Return the approximate memory that the contents occupy."""
        return sum([each.size + MEMORY_ENTRY_BYTES * each.count for each in self._maps])

    def _pairs(
        self, family: Family, start: bytes, end: bytes | None, *, is_reverse: bool, keyspace: bytes
    ) -> Iterable[tuple[bytes, bytes]]:
        """Return the pairs that a scan for `keyspace` reports. Skipping none bounds its time."""
        return self._maps[family].pairs(start, end, is_reverse=is_reverse)


class MemoryEngine:
    """An `Engine` without a disk. A flush saves nothing, and only advances `durable`."""

    written: Position
    durable: Position
    _is_writable: bool

    def __init__(self, spaces: SortedSpaces) -> None:
        self.spaces = spaces
        self.damage: tuple[str, ...] = ()
        self._open()

    def multi_get(self, family: Family, keys: Sequence[bytes]) -> list[Found]:
        """Return the value of each key; see `Reader.multi_get`."""
        self._require_readable()
        return self.spaces.multi_get(family, keys)

    def scan(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
        keyspace: bytes = b"",
    ) -> list[tuple[bytes, bytes]]:
        """Return a range of a column family; see `Reader.scan`."""
        self._require_readable()
        return self.spaces.page(family, start, end, limit, is_reverse=is_reverse, keyspace=keyspace)

    def cold(self, family: Family, keys: Sequence[bytes]) -> list[bytes]:
        """Return no keys, because no read waits for a disk."""
        self._require_readable()
        check_keys(keys)
        return []

    def heads(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return no heads, because whole records cost no more to read; see `Engine.heads`."""
        return {}

    def warm(self, family: Family, keys: Sequence[bytes]) -> None:
        """Load nothing, because all values are in memory; see `Engine.warm`."""
        check_warm(family, keys)

    def stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
        """Take no steps, because a write does not copy its values."""
        check_stage(family, key, end)
        yield from ()

    def write(self, batch: WriteBatch) -> Position:
        """Apply a batch atomically; see `Engine.write`."""
        self._require_writable()
        self._apply(batch)
        position = self.written = Position(self.written + 1)
        return position

    def flush(self) -> Position:
        """Return the position of the newest write; see `Engine.flush`."""
        self._require_writable()
        position = self.durable = self.written
        return position

    def tidy(self) -> None:
        """Do nothing, because the writes themselves free all memory."""

    def forget_damage(self) -> None:
        """Clear the list of data losses; see `Engine.forget_damage`."""
        self.damage = ()

    def approximate_count(self) -> int:
        """Return the number of records."""
        self._require_readable()
        return self.spaces.count()

    def size_bytes(self) -> int:
        """Return the approximate memory that the store occupies."""
        self._require_readable()
        return self.spaces.size_bytes()

    def close(self, clean: bool = True) -> None:
        """Flush if `clean`, and then refuse reads and writes; see `Reader.close`."""
        try:
            if clean and self._is_writable:
                self.flush()
        finally:
            self._is_readable = self._is_writable = False

    def _apply(self, batch: WriteBatch) -> None:
        self.spaces.apply(batch.changes, batch.ranges)

    def _open(self) -> None:
        self.written = self.durable = Position(0)
        self.fenced: str | None = None
        self._is_readable = self._is_writable = True

    def _require_readable(self) -> None:
        if not self._is_readable:
            raise StorageFenced(_CLOSED)

    def _require_writable(self) -> None:
        if self.fenced is not None or not self._is_writable:
            raise StorageFenced(self.fenced or _CLOSED)
