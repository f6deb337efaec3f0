"""The store of a node that runs in memory: a size limit, and a file for the little that must last.

The file holds selected keys of Family.META. It is a line with a SHA-256 digest, followed by a JSON
object of hexadecimal keys and values, and a flush replaces it atomically if they have changed.

Invariants:
- The durability rules of kvnode.storage.port hold for the selected keys. Nothing else is saved.
- The store is never exhausted. Only its own writes can free memory, so it must accept them.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable
from pathlib import Path
from threading import Lock

from kvnode.core.base.batch import Change, Family, WriteBatch
from kvnode.core.constants import MEMORY_ENTRY_BYTES
from kvnode.core.replica.tombstones import key_in
from kvnode.storage.durable import write_file
from kvnode.storage.keyspace_index import KeyspaceIndex
from kvnode.storage.memory import MemoryEngine, SortedSpaces
from kvnode.storage.port import Position, StorageError, StorageFenced, check_scan

# Access to enum members is slow.
_RECORDS, _META, _TOMBSTONES = Family.RECORDS, Family.META, Family.TOMBSTONES


class MemoryStore(MemoryEngine):
    """A node's writable store in memory."""

    is_exhausted = False

    def __init__(
        self, file: Path, is_kept: Callable[[bytes], bool], *, limit_bytes: int, reserve_bytes: int
    ) -> None:
        """Open a store that holds only the contents of `file`.

        Args:
            file: Where the kept keys are saved. If it is corrupt, `damage` reports that.
            is_kept: Returns whether a key of Family.META must survive a restart.
            limit_bytes: The memory that the store may occupy.
            reserve_bytes: The store is full when less than this is left.

        Raises:
            StorageError: The file exists but cannot be read.
        """
        super().__init__(SortedSpaces())
        self._file = file
        self._is_kept = is_kept
        self._limit_bytes = limit_bytes
        self.reserve_bytes = reserve_bytes
        self.reclaimable_bytes: Callable[[], int] = lambda: 0
        """Returns how much of the contents does not count towards the limit."""
        self._by_keyspace: dict[bytes, int] = {}
        """The memory of the records and their tombstone index entries, by stored keyspace name."""
        self._index = KeyspaceIndex(is_empty=True)
        self._saving = Lock()  # The event loop flushes too, when it installs a topology.
        self._kept = self._saved = self._load()
        """The kept pairs. A change replaces the dictionary, so any thread may read it."""
        self.spaces.apply([(_META, key, value) for key, value in self._kept.items()])

    @property
    def free_bytes(self) -> int:
        """The memory that is left within the limit."""
        return max(0, self._limit_bytes - self._counted_bytes())

    @property
    def is_full(self) -> bool:
        """Whether less than the reserve is left."""
        beyond = self.spaces.size_bytes() - (self._limit_bytes - self.reserve_bytes)
        return beyond > 0 and beyond > self.reclaimable_bytes()

    @property
    def is_saved(self) -> bool:
        """Whether the file is up to date, so that no write has to wait for a flush."""
        return self._kept is self._saved

    @property
    def reserve_used(self) -> float:
        """As in `Engine`. Memory has no hard end, so the limit itself counts as only a quarter.

        The result stops at a half, so that a command which has been admitted always finishes.
        """
        beyond = self._counted_bytes() - (self._limit_bytes - self.reserve_bytes)
        return min(0.5, max(0, beyond) / max(1, 4 * self.reserve_bytes))

    def keyspace_bytes(self, is_wanted: Callable[[bytes], bool]) -> int:
        """Return the memory of the keyspaces whose stored names `is_wanted` selects."""
        return sum([size for name, size in [*self._by_keyspace.items()] if is_wanted(name)])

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
        if is_reverse or family is not _RECORDS:
            return super().scan(family, start, end, limit, is_reverse=is_reverse)
        check_scan(start, end, limit)
        if not keyspace:
            return self._scan_records(start, end, limit)
        total = self.approximate_count()
        return self._index.scan(self._scan_records, keyspace, start, end, limit, total=total)

    def flush(self) -> Position:
        """Save the kept keys if they have changed; see `Engine.flush`."""
        with self._saving:
            self._require_writable()
            reached = self.written  # read first, so that `kept` includes this write
            if (kept := self._kept) is not self._saved:
                self._save(kept)
            self.durable = reached
        return reached

    def _apply(self, batch: WriteBatch) -> None:
        changes = batch.changes
        freed = self.spaces.apply(changes, batch.ranges)
        self._count(changes, 1)
        self._count(freed, -1)
        self._index.mark([key for family, key, _ in changes if family == _RECORDS])
        names = [key for family, key, _ in changes if family == _META and self._is_kept(key)]
        if names or batch.ranges:
            names += self._kept
            found = zip(names, self.spaces.multi_get(_META, names), strict=True)
            kept = {key: value for key, value in found if isinstance(value, bytes)}
            if kept != self._kept:
                self._kept = kept

    def _count(self, entries: Iterable[Change], sign: int) -> None:
        sizes = self._by_keyspace
        for family, key, value in entries:
            if value is not None and family in (_RECORDS, _TOMBSTONES):
                record_key = key if family == _RECORDS else key_in(key)
                name = record_key[8 : record_key.find(0, 8)]
                size = sign * (len(key) + len(value) + MEMORY_ENTRY_BYTES)
                if total := sizes.get(name, 0) + size:
                    sizes[name] = total
                else:
                    del sizes[name]

    def _counted_bytes(self) -> int:
        return max(0, self.spaces.size_bytes() - self.reclaimable_bytes())

    def _scan_records(
        self, start: bytes, end: bytes | None, limit: int
    ) -> list[tuple[bytes, bytes]]:
        pairs = super().scan(_RECORDS, start, end, limit)
        self._index.learn(start, end, pairs, limit)
        return pairs

    def _load(self) -> dict[bytes, bytes]:
        try:
            digest, _, text = self._file.read_bytes().partition(b"\n")
        except FileNotFoundError:
            return {}
        except OSError as error:
            raise StorageError(f"cannot read {self._file}: {error.strerror}") from error
        if digest != _digest(text):
            self.damage = (f"{self._file} does not match its checksum",)
            return {}
        return {bytes.fromhex(key): bytes.fromhex(value) for key, value in json.loads(text).items()}

    def _save(self, kept: dict[bytes, bytes]) -> None:
        text = json.dumps({key.hex(): value.hex() for key, value in kept.items()}).encode()
        try:
            write_file(self._file, _digest(text) + b"\n" + text, mode=0o600)
        except OSError as error:
            self.fenced = f"cannot write {self._file}: {error.strerror}"
            raise StorageFenced(self.fenced) from error
        self._saved = kept


def _digest(text: bytes) -> bytes:
    return hashlib.sha256(text).hexdigest().encode()
