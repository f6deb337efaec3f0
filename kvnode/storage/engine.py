"""The engine on RocksDB: positions, the fence, the watermark of free space, damage at opening.

It decides what a fault means for later writes. `kvnode.storage.rocks` makes the calls.

Laws (tests/unit/storage/test_engine.py, besides those of the port):
  1. After a failed sync, or a write that failed other than by a stall, the engine is fenced for
     good: it never calls a later sync a success, because what the kernel dropped it does not retry.
  2. Below half the watermark of free space a write is refused before RocksDB sees it, since a disk
     that is really full keeps the store from writing until it is opened anew.
  3. A torn end of the log is dropped silently (nothing there was acknowledged); damage before the
     end is dropped loudly, in `damage`, which later openings repeat until it is forgotten: the
     dropped part leaves no other trace, so a crash right after would hide it.
  4. A store whose files are there without the one that names them is damaged, never new.

Sources: Rebello et al., "Can Applications Recover from fsync Failures?" (ATC 2020).
Left out: rebuilding a store whose table files are damaged: kvnode.storage.rebuild; writes that are
missing in the logs before others, which RocksDB opens around: kvnode.storage.wal_tail.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.constants import MIN_FREE_BYTES
from kvnode.storage.chunks import ChunkedStore
from kvnode.storage.damage import forget_damage, known_damage, note_damage
from kvnode.storage.durable import empty_drive
from kvnode.storage.keyspace_index import KeyspaceIndex
from kvnode.storage.port import (
    Found,
    OnRead,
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
_LOOK_AT_CACHE_EVERY = 64
"""Turns. Whether all fits into memory changes slowly, and to ask costs as much as some reads."""
_TIDY_EVERY_S = 5.0
_DONE = object()
_UNREADABLE = "Input/output error"
"""How the disk's own refusal to read ends an error's text."""


class RocksReader:
    """A store on disk, to be read: the offline view of a stopped node, or of one that runs."""

    def __init__(self, store: ChunkedStore, damage: tuple[str, ...] = ()) -> None:
        """Read through `store`, which this object now owns."""
        self._store: ChunkedStore | None = store
        self.damage = damage

    def multi_get(self, family: Family, keys: Sequence[bytes]) -> list[Found]:
        """Return what is stored under each key; see the port."""
        store = self._open_store()
        check_keys(keys)
        wanted = keys if type(keys) is list else list(keys)
        try:
            return store.get(family, wanted)
        except StorageError:
            # One bad key raises for all: ask for each alone.
            return [_get_one(store, family, key) for key in wanted]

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
        """Return a slice of `family`; see the port."""
        return self._open_store().scan(family, start, end, limit, is_reverse=is_reverse)

    def approximate_count(self) -> int:
        """Return about how many records there are."""
        return self._open_store().count()

    def size_bytes(self) -> int:
        """Return about how many bytes the store takes."""
        return self._open_store().size_bytes()

    def close(self, clean: bool = True) -> None:
        """Let go of the store."""
        store, self._store = self._store, None
        if store is not None:
            store.close()

    def _open_store(self) -> ChunkedStore:
        if self._store is None:
            raise StorageFenced("the store is closed")
        return self._store


class RocksEngine(RocksReader):
    """A node's store on disk."""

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
        """Drive an open store; `open_engine` makes one."""
        super().__init__(store, damage)
        self.written = Position(0)
        self.durable = Position(0)
        self.fenced: str | None = None
        self._path = path
        self._watermark = _sensible_watermark(path, min_free_bytes)
        self._free = _free_bytes(path)
        self._journal = sync_journal
        self._tidied_at = time.monotonic()
        self._looks = 0
        self._is_resident = False
        self._is_start = is_start
        self._ahead = ReadAhead()
        self._index = KeyspaceIndex(is_empty=_has_no_records(store))

    @property
    def free_bytes(self) -> int:
        """What was free on the disk when last looked at."""
        return self._free

    @property
    def is_full(self) -> bool:
        """Whether free space was below the watermark when last looked at."""
        return self._is_below(self._watermark)

    @property
    def is_exhausted(self) -> bool:
        """Whether it was below half of that: no write is taken."""
        return self._is_below(self._watermark // 2)

    def cold(self, family: Family, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of `keys` that may have to come from the disk; see the port."""
        store = self._open_store()
        check_keys(keys)
        if self._looks % _LOOK_AT_CACHE_EVERY == 0:
            self._is_resident = store.is_resident()
        self._looks += 1
        return store.known_large(keys) if self._is_resident else store.cold(family, keys)

    def warm(self, family: Family, keys: Sequence[bytes], on_read: OnRead | None = None) -> None:
        """Read `keys` into the cache, or keep them beside it; see the port."""
        check_warm(family, keys)
        # Alone, each: together they would take the memory of all at once.
        for key in keys:
            try:
                found = self._ahead.read(key, partial(self._get_record, key))
            except StorageError:
                continue
            if on_read is not None and not isinstance(found, ReadFailure):
                on_read(key, found)

    def multi_get(self, family: Family, keys: Sequence[bytes]) -> list[Found]:
        """Return what is stored under each key; see the port."""
        if not self._ahead.places or family is not Family.RECORDS:
            return super().multi_get(family, keys)
        found: dict[bytes, Found] = {key: self._ahead.take(key) for key in keys}
        rest = [key for key, record in found.items() if record is None]
        found |= zip(rest, super().multi_get(family, rest), strict=True)
        return [found[key] for key in keys]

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
        """Return a slice of `family`; see the port."""
        store = self._open_store()
        if is_reverse or family is not Family.RECORDS:
            return store.scan(family, start, end, limit, is_reverse=is_reverse)
        check_scan(start, end, limit)
        if not keyspace:
            return self._scan_records(start, end, limit)
        total = store.count()
        return self._index.scan(self._scan_records, keyspace, start, end, limit, total=total)

    def stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
        """Write the end of what is to come, step by step; see the port."""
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
        """Apply the batch at once, not yet durably; see the port."""
        check_changes(batch.changes, batch.ranges)
        if self.fenced is not None or self._store is None:
            raise StorageFenced(self.fenced or "the store is closed")
        if self.is_exhausted:
            raise StorageFull(f"{self._free} bytes are free; the reserve is {self._watermark // 2}")
        # Before the write, because one that fails may still have been applied.
        records = Family.RECORDS
        self._index.mark([key for family, key, _ in batch.changes if family == records])
        try:
            if self._is_start:
                self._store.write_patiently(batch.changes, batch.ranges)
            else:
                self._store.write(batch.changes, batch.ranges)
        except StorageStalled:
            raise
        except StorageError as error:
            self.fenced = str(error)
            raise
        if self._ahead.places:
            self._ahead.forget(batch)
        position = self.written = Position(self.written + 1)
        return position

    def flush(self) -> Position:
        """Make everything written before the call durable; see the port."""
        store = self._store
        if self.fenced is not None or store is None:
            raise StorageFenced(self.fenced or "the store is closed")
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
        """See how much is free, and give back room that nothing needs, if it is time. Now and then
        that takes some 50 ms."""
        with suppress(OSError):
            self._free = _free_bytes(self._path)
        if self._store is None or time.monotonic() - self._tidied_at <= _TIDY_EVERY_S:
            return
        self._tidied_at = time.monotonic()
        self._ahead.places.clear()  # of whoever has not asked by now
        self._store.let_go()
        # It is for later: a disk that fails has the next write or flush say so.
        with suppress(StorageError):
            self._store.sweep()
            self._store.tidy()

    def end_start(self, min_free_bytes: int) -> None:
        """Refuse from here on what would leave less free, and what would have to wait."""
        self._watermark = _sensible_watermark(self._path, min_free_bytes)
        self._is_start = False

    def forget_damage(self) -> None:
        """Forget what was lost; see the port."""
        forget_damage(self._path)
        self.damage = ()

    def close(self, clean: bool = True) -> None:
        """Let go of the store, after a last flush when `clean`."""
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
                # A fenced store reports its old error again; the flush above has said it.
                if clean and self.fenced is None:
                    raise

    def _scan_records(
        self, start: bytes, end: bytes | None, limit: int
    ) -> list[tuple[bytes, bytes]]:
        pairs = self._open_store().scan(Family.RECORDS, start, end, limit)
        self._index.learn(start, end, pairs, limit)
        return pairs

    def _get_record(self, key: bytes) -> Found:
        return self._open_store().get(Family.RECORDS, [key])[0]

    def _is_below(self, bound: int) -> bool:
        if self._free >= bound:
            return False
        # Space may have been freed since; nothing else would look again while writes are refused.
        self._free = _free_bytes(self._path)
        return self._free < bound


def _has_no_records(store: ChunkedStore) -> bool:
    """Return whether the store is certain to have no records."""
    if store.count():
        return False
    pairs, error = store.scan_what_reads(Family.RECORDS, b"", None, 1)
    return not pairs and error is None


def open_engine(
    path: Path,
    *,
    tuning: Tuning | None = None,
    min_free_bytes: int = MIN_FREE_BYTES,
    is_start: bool = False,
    sync_journal: Path | None = None,
) -> RocksEngine:
    """Open the store at `path` for writing, creating it when missing.

    `min_free_bytes` is the watermark of free space, at most a quarter of the disk. `is_start`: a
    life begins on it, and nobody else waits: until `end_start` it may use what is kept free, and
    writes wait while RocksDB has files to merge first, as after a kill under load. After every
    completed flush `sync_journal` gets a line "file length" for each log: for power-cut tests.

    Raises:
        StorageDamaged: more than the log is damaged.
        StorageLocked: it is open elsewhere.
    """
    store, damage = _open_tolerantly(path, tuning=tuning or Tuning(), read_only=False)
    return RocksEngine(
        store,
        path,
        damage=damage,
        min_free_bytes=0 if is_start else min_free_bytes,
        is_start=is_start,
        sync_journal=sync_journal,
    )


def open_read_only(path: Path) -> RocksReader:
    """Open the store at `path` for reading, beside its owner if that runs.

    Raises:
        FileNotFoundError: there is no store.
        StorageDamaged: it cannot be read.
    """
    if not (path / "CURRENT").exists():
        raise FileNotFoundError(path)
    return RocksReader(*_open_tolerantly(path, tuning=Tuning(), read_only=True))


def _open_tolerantly(
    path: Path, *, tuning: Tuning, read_only: bool
) -> tuple[ChunkedStore, tuple[str, ...]]:
    if not (path / "CURRENT").exists() and any(path.glob("*.sst")):
        # RocksDB would make a new store here, and remove the tables.
        raise StorageDamaged(f"{path} holds tables but no CURRENT, which says what they are")
    known = known_damage(path)
    try:
        return ChunkedStore(path, tuning=tuning, read_only=read_only), known
    except StorageDamaged as error:
        refusal = " ".join(str(error).split())  # one line of the file
    logs = ", ".join(f"{name} ({length} bytes)" for name, length in _log_lengths(path))
    damage = (*known, f"{refusal}; of {logs} only what precedes the damage was kept")
    if not read_only:
        # Before the opening that drops it: a crash in between must not make it forgotten.
        note_damage(path, damage)
    store = ChunkedStore(path, tuning=tuning, read_only=read_only, keep_readable_prefix=True)
    return store, damage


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


def _sensible_watermark(path: Path, min_free_bytes: int) -> int:
    space = os.statvfs(path)
    return min(min_free_bytes, space.f_blocks * space.f_frsize // 4)
