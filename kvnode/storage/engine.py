"""The storage engine on RocksDB: write positions, fencing, free-space limits and log recovery.

This module decides what a fault means for later writes. kvnode.storage.rocks makes the calls.

Invariants, in addition to those of kvnode.storage.port:
- After a failed sync, or a write that failed other than by a stall, the engine is *fenced*: it
  accepts no more writes or syncs. The kernel does not retry the pages that it dropped, so a later
  sync could falsely succeed (Rebello et al., "Can Applications Recover from fsync Failures?", ATC
  2020).
- A write is rejected before RocksDB sees it if the free space is below half of `min_free_bytes`, or
  below what flushes and compactions can need, because a really full disk blocks RocksDB's writes
  until it is reopened. The store is full earlier by half of `min_free_bytes`, left for deletes. A
  store that is opened with less than that reserve may use the compactions' space for deletes.
- A torn end of the log is dropped silently, because nothing in it was acknowledged. Corruption
  before the end is corrected (kvnode.storage.log_repair), or else reported in `damage`, at every
  opening until it is cleared.
- A store that has tables but no CURRENT file is damaged, and is never treated as new.

kvnode.storage.rebuild handles damaged tables, and kvnode.storage.wal_tail gaps in the logs.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import MIN_FREE_BYTES
from kvnode.storage.chunks import ChunkedStore
from kvnode.storage.compaction import Compactor
from kvnode.storage.compaction_policy import disk_bytes
from kvnode.storage.damage import forget_damage, known_damage
from kvnode.storage.durable import empty_drive
from kvnode.storage.heads import Heads
from kvnode.storage.keyspace_index import KeyspaceIndex
from kvnode.storage.log_repair import repair_logs
from kvnode.storage.port import (
    Found,
    Position,
    ReadFailure,
    StorageDamaged,
    StorageError,
    StorageFenced,
    StorageFull,
    StorageStalled,
    check_changes,
    check_keys,
    check_scan,
    check_stage,
    check_warm,
)
from kvnode.storage.read_ahead import ReadAhead
from kvnode.storage.rocks import Tuning

_LOGS = "*.log"
_CHECK_CACHE_EVERY = 64
"""The number of calls to `cold` between checks of whether the store fits in the block cache."""
_WARM_KEYS = 8
"""The number of keys that a reader thread reads in one call. After each call it must wait for the
GIL, but all values of a call are in memory at once.
"""
_TIDY_EVERY_S = 5.0
_DONE = object()
_CLOSED = "the store is closed"
_UNREADABLE = "Input/output error"
"""The error text that shows that the disk itself failed a read (EIO)."""


class RocksReader:
    """Read-only access to a store on disk, whose node may be stopped or running."""

    def __init__(self, store: ChunkedStore, damage: tuple[str, ...] = ()) -> None:
        """Take ownership of an open store."""
        self._store: ChunkedStore | None = store
        self.damage = damage
        self._ahead = ReadAhead()
        """The records that `RocksEngine.warm` has read in advance."""
        self._heads = Heads()
        self._peeked: dict[bytes, bytes | None] = {}
        """The records that the last `RocksEngine.cold` found in memory, until the next write."""

    def multi_get(self, family: Family, keys: Sequence[bytes]) -> list[Found]:
        """Return the value of each key; see `Reader.multi_get`."""
        if (store := self._store) is None:
            raise StorageFenced(_CLOSED)
        ready = self._peeked if family is Family.RECORDS else {}
        if self._ahead.places and family is Family.RECORDS:
            ready = {key: self._take_ahead(key) or ready.get(key) for key in keys}
        wanted = [key for key in keys if not ready.get(key)] if ready else [*keys]
        try:
            found = store.get(family, wanted) if wanted else []
        except StorageError:
            check_keys(keys)  # RocksDB has rejected any key that is not bytes
            # One unreadable key fails the whole call, so read each key separately.
            found = [_get_one(store, family, key) for key in wanted]
        if not ready:
            return found
        rest = iter(found)
        return [ready.get(key) or next(rest) for key in keys]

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
        return self._open_store().scan(family, start, end, limit, is_reverse=is_reverse)

    def approximate_count(self) -> int:
        """Return the approximate number of records."""
        return self._open_store().count()

    def size_bytes(self) -> int:
        """Return the approximate size of the store in bytes."""
        return self._open_store().size_bytes()

    def close(self, clean: bool = True) -> None:
        """Close the store."""
        store, self._store = self._store, None
        if store is not None:
            store.close()

    def _take_ahead(self, key: bytes) -> bytes | None:
        if record := self._ahead.take(key):
            self._heads.note(key, record)
        return record

    def _open_store(self) -> ChunkedStore:
        if self._store is None:
            raise StorageFenced(_CLOSED)
        return self._store


class RocksEngine(RocksReader):
    """A node's writable store on disk."""

    def __init__(
        self,
        store: ChunkedStore,
        path: Path,
        *,
        damage: tuple[str, ...] = (),
        min_free_bytes: int = 0,
        is_start: bool = False,
        sync_journal: Path | None = None,
    ) -> None:
        """Wrap an open store. Use `open_engine` to create an instance."""
        super().__init__(store, damage)
        self.written = Position(0)
        self.durable = Position(0)
        self.fenced: str | None = None
        self.delay_read: Callable[[], None] | None = None
        """An injected fault. While it is set, every record is cold, and `warm` calls it first."""
        self._path = path
        self._min_free = _capped_min_free(path, min_free_bytes)
        self._free = self._most_free = self._watermark = self._exhausted_at = 0
        self._measure_free()
        self._journal = sync_journal
        self._tidied_at = time.monotonic()
        self._cold_calls = 0
        self._is_resident = False
        self._is_start = is_start
        self._index = KeyspaceIndex(is_empty=_has_no_records(store))

    @property
    def free_bytes(self) -> int:
        """The free disk space in bytes at the last check."""
        return self._free

    @property
    def compactor(self) -> Compactor:
        """The compactor, which knows and reclaims the space of deleted and overwritten data."""
        return self._open_store().compactor

    @property
    def reserve_bytes(self) -> int:
        """The free disk space in bytes below which the store is full."""
        return self._watermark

    @property
    def is_full(self) -> bool:
        """Whether free disk space was below `reserve_bytes` (the watermark) at the last check."""
        return self._free < self._watermark and self._measure_free() < self._watermark

    @property
    def is_exhausted(self) -> bool:
        """Whether free disk space was so low at the last check that all writes fail."""
        return self._free < self._exhausted_at and self._measure_free() < self._exhausted_at

    @property
    def reserve_used(self) -> float:
        """The fraction of the space between full and exhausted that was used at the last check."""
        return max(0, self._watermark - self._free) / max(1, self._min_free // 2)

    def cold(self, family: Family, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of `keys` that may need a disk read; see `Engine.cold`."""
        if (store := self._store) is None:
            raise StorageFenced(_CLOSED)
        check_keys(keys)
        if self.delay_read is not None:
            return [*keys]
        if self._cold_calls % _CHECK_CACHE_EVERY == 0:
            self._is_resident = store.is_resident()
        self._cold_calls += 1
        if self._is_resident:
            return store.known_large(keys) if store.has_chunks else []
        found = store.peek(family, keys)
        if family is Family.RECORDS:
            self._peeked = found
        return [key for key, value in found.items() if value is None]

    def heads(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the first bytes of large records; see `Engine.heads`."""
        if self.delay_read is not None:
            return {}
        known = {key: self._heads[key] for key in keys if key in self._heads}
        return known | self._open_store().chunked_heads([key for key in keys if key not in known])

    def warm(self, family: Family, keys: Sequence[bytes]) -> None:
        """Load `keys` into the block cache or the read-ahead buffer; see `Engine.warm`."""
        check_warm(family, keys)
        if (delay := self.delay_read) is not None:
            delay()
        for at in range(0, len(keys), _WARM_KEYS):
            try:
                self._ahead.read([*keys[at : at + _WARM_KEYS]], self._get_records)
            except StorageError:
                return  # The store is closed.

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
        store = self._open_store()
        if is_reverse or family is not Family.RECORDS:
            return store.scan(family, start, end, limit, is_reverse=is_reverse)
        check_scan(start, end, limit)
        if not keyspace:
            return self._scan_records(start, end, limit)
        total = store.count()
        # A scan of a keyspace would replace the whole cache with blocks that it needs only once.
        read = partial(self._scan_records, fills_cache=False)
        return self._index.scan(read, keyspace, start, end, limit, total=total)

    def stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
        """Write the tail of a large record or hint in advance, in steps; see `Engine.stage`."""
        check_stage(family, key, end)
        store = self._store
        if store is None or self.fenced is not None or self.is_full:
            return
        steps = store.stage(family, key, end)
        while self._store is not None and self.fenced is None:
            try:
                if next(steps, _DONE) is _DONE:
                    return
            except StorageStalled:
                return
            except StorageError as error:
                self.fenced = str(error)
                raise
            yield

    def write(self, batch: WriteBatch) -> Position:
        """Apply a batch atomically, without syncing it; see `Engine.write`."""
        check_changes(batch.changes, batch.ranges)
        if self.fenced is not None or self._store is None:
            raise StorageFenced(self.fenced or _CLOSED)
        if self.is_exhausted:
            raise StorageFull(
                f"the disk is full: {self._free} bytes are free, and kvnode keeps "
                f"{self._exhausted_at} bytes in reserve"
            )
        # Update these first, because a write that fails may still have been applied.
        self._peeked = {}
        records = Family.RECORDS
        self._index.mark([key for family, key, _ in batch.changes if family == records])
        try:
            if self._is_start:
                self._store.write_blocking(batch.changes, batch.ranges, batch.freed)
            else:
                self._store.write(batch.changes, batch.ranges, batch.freed)
        except StorageStalled:
            raise
        except StorageError as error:
            self.fenced = str(error)
            self._heads.clear()
            raise
        if self._heads:
            self._heads.on_write(batch)
        if self._ahead.places:
            self._ahead.forget(batch)
        position = self.written = Position(self.written + 1)
        return position

    def flush(self) -> Position:
        """Make all earlier writes durable; see `Engine.flush`."""
        store = self._store
        if self.fenced is not None or store is None:
            raise StorageFenced(self.fenced or _CLOSED)
        reached = self.written
        logs = _log_lengths(self._path) if self._journal is not None else ()
        try:
            store.sync()
            empty_drive(self._path)  # rocksdict builds RocksDB without F_FULLFSYNC
        except (StorageError, OSError) as error:
            self.fenced = str(error)
            raise StorageFenced(self.fenced) from error
        if self._journal is not None:
            _note_synced(self._journal, logs)
        self.durable = reached
        return reached

    def tidy(self) -> None:
        """Update the free space and, every few seconds, reclaim unused space."""
        with suppress(OSError):
            self._measure_free()
        if self._store is None or time.monotonic() - self._tidied_at <= _TIDY_EVERY_S:
            return
        self._tidied_at = time.monotonic()
        self._ahead.places.clear()  # drop the prefetched records that were never used
        self._store.drop_unclaimed()
        # Ignore housekeeping errors. If the disk is failing, the next write or flush reports it.
        with suppress(StorageError):
            self._store.sweep()
            self._store.tidy()

    def end_start(self, min_free_bytes: int) -> None:
        """Leave startup mode: enforce the free-space watermark, and raise on write stalls."""
        self._min_free = _capped_min_free(self._path, min_free_bytes)
        self._measure_free()
        self._is_start = False

    def forget_damage(self) -> None:
        """Clear the recorded damage; see `Engine.forget_damage`."""
        forget_damage(self._path)
        self.damage = ()

    def close(self, clean: bool = True) -> None:
        """Close the store, after a final flush if `clean` is set."""
        if self._store is None:
            return
        self._ahead.places.clear()
        try:
            if clean:
                self.flush()
        finally:
            try:
                super().close(clean)
            except StorageError:
                # After a failed write or sync, closing repeats that error, which the flush above
                # has already raised.
                if clean and self.fenced is None:
                    raise

    def _scan_records(
        self, start: bytes, end: bytes | None, limit: int, *, fills_cache: bool = True
    ) -> list[tuple[bytes, bytes]]:
        pairs = self._open_store().scan(Family.RECORDS, start, end, limit, fills_cache=fills_cache)
        self._index.learn(start, end, pairs, limit)
        return pairs

    def _get_records(self, keys: list[bytes]) -> list[Found]:
        store = self._open_store()
        heads = [*filter(None, map(self._heads.get, keys))]
        try:
            if len(heads) == len(keys):
                # A record with the expected head is current, and its own checksums cover the rest.
                found = store.get_unverified(Family.RECORDS, keys)
                pairs = zip(found, heads, strict=True)
                if all(isinstance(one, bytes) and one.startswith(head) for one, head in pairs):
                    return found
            return store.get(Family.RECORDS, keys)
        except StorageError:
            return [_get_one(store, Family.RECORDS, key) for key in keys]

    def _measure_free(self) -> int:
        """Update the free space and its limits, and return the free space.

        Nothing else notices freed space while writes fail.
        """
        free, half = _free_bytes(self._path), self._min_free // 2
        working = half
        if self._min_free and (store := self._store) is not None:
            working = max(half, store.compactor.working_space(free - self._min_free))
        self._free, self._most_free = free, max(free, self._most_free)
        self._watermark = working + half
        # Deletes are the way out for a store that was opened with less than its reserve.
        self._exhausted_at = max(half, min(working, self._most_free - half))
        return free


def _has_no_records(store: ChunkedStore) -> bool:
    """Return whether the store is certain to have no records."""
    if store.count():
        return False
    pairs, error = store.scan_readable(Family.RECORDS, b"", None, 1)
    return not pairs and error is None


def open_engine(
    path: Path,
    *,
    tuning: Tuning | None = None,
    min_free_bytes: int = MIN_FREE_BYTES,
    is_start: bool = False,
    sync_journal: Path | None = None,
) -> RocksEngine:
    """Open the store at `path` for writing, creating it if it is missing.

    Args:
        path: The store's directory.
        tuning: RocksDB's memory and disk limits. The default fits the size of the disk.
        min_free_bytes: The lowest free-space watermark, capped at a quarter of the disk. With 0, no
            space is reserved.
        is_start: Startup mode, which lasts until `end_start`. Writes may use the reserved space,
            and they wait out a write stall, such as follows a kill under load.
        sync_journal: For power-failure tests, a file that gets a line "file length" for each log
            after every completed flush.

    Raises:
        StorageDamaged: A file other than the log is damaged.
        StorageLocked: Another process has the store open.
    """
    if tuning is None:
        tuning = Tuning().fit(disk_bytes(next(filter(Path.exists, (path, *path.parents)))))
    store, damage = _open_tolerantly(path, tuning=tuning, read_only=False)
    return RocksEngine(
        store,
        path,
        damage=damage,
        min_free_bytes=0 if is_start else min_free_bytes,
        is_start=is_start,
        sync_journal=sync_journal,
    )


def open_read_only(path: Path) -> RocksReader:
    """Open the store at `path` for reading, even while its node is running.

    Raises:
        FileNotFoundError: There is no store.
        StorageDamaged: The store cannot be read.
    """
    if not (path / "CURRENT").exists():
        raise FileNotFoundError(path)
    return RocksReader(*_open_tolerantly(path, tuning=Tuning(), read_only=True))


def _open_tolerantly(
    path: Path, *, tuning: Tuning, read_only: bool
) -> tuple[ChunkedStore, tuple[str, ...]]:
    if not (path / "CURRENT").exists() and any(path.glob("*.sst")):
        # RocksDB would create a new store here and delete the tables.
        raise StorageDamaged(f"{path} has table files but no CURRENT file")
    try:
        return ChunkedStore(path, tuning=tuning, read_only=read_only), known_damage(path)
    except StorageDamaged as error:
        if read_only:
            store = ChunkedStore(path, tuning=tuning, read_only=True, keep_readable_prefix=True)
            return store, (*known_damage(path), f"{error}; the log was read only up to there")
        if not repair_logs(path):
            raise
    return ChunkedStore(path, tuning=tuning), known_damage(path)


def _get_one(store: ChunkedStore, family: Family, key: bytes) -> Found:
    try:
        return store.get(family, [key])[0]
    except StorageError as error:
        is_damage = isinstance(error, StorageDamaged) or _UNREADABLE in str(error)
        return ReadFailure(str(error), is_damage=is_damage)


def _log_lengths(path: Path) -> tuple[tuple[str, int], ...]:
    lengths = []
    for log in sorted(path.glob(_LOGS)):
        try:
            lengths.append((log.name, log.stat().st_size))
        except FileNotFoundError:
            continue  # RocksDB drops a log once its tables are durable.
    return tuple(lengths)


def _note_synced(journal: Path, logs: tuple[tuple[str, int], ...]) -> None:
    with journal.open("a", encoding="ascii") as lines:
        lines.writelines(f"{name} {length}\n" for name, length in logs)


def _free_bytes(path: Path) -> int:
    space = os.statvfs(path)
    return space.f_bavail * space.f_frsize


def _capped_min_free(path: Path, min_free_bytes: int) -> int:
    space = os.statvfs(path)
    return min(min_free_bytes, space.f_blocks * space.f_frsize // 4)
