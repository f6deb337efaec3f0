"""A typed shim over rocksdict: how RocksDB is opened and called, and what its errors mean.

The only importer of rocksdict. It decides three things: the options (below, with their reasons),
the calls that are safe (docs/internals/storage-engine.md lists the traps, each with its test), and
which of the port's errors a text stands for, since rocksdict raises bare exceptions. What a failure
means for later writes is decided in `kvnode.storage.engine`.

Laws (tests/unit/storage/test_rocks.py):
  1. The write-ahead log is never disabled, block checksums are never switched off, the store is
     never "repaired".
  2. Nothing that survives `close` keeps the folder locked: no iterator outlives its call.
  3. A scan that ends early says so.

Left out: checkpoints. Rebuilding a damaged store is kvnode.storage.rebuild.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import rocksdict

from kvnode.core.batch import Change, Family, Range
from kvnode.core.constants import SCAN_BYTES
from kvnode.storage.compaction import MERGED_FROM, Compactor
from kvnode.storage.compaction_policy import COLLECT_LEAST, COLLECT_OLDEST
from kvnode.storage.port import (
    BEHIND_ALL,
    Found,
    StorageDamaged,
    StorageError,
    StorageFenced,
    StorageFull,
    StorageLocked,
    StorageStalled,
    check_scan,
)
from kvnode.storage.tuning import Tuning as Tuning
from kvnode.storage.wal_format import disarm

_MIB = 1 << 20
BLOB_BYTES = 32 << 10
"""Records from this size on are kept in files of their own."""
_AHEAD_BYTES = 16 << 10
"""What a scan reads at once where it needs the disk: fifty usual records, which are four blocks."""
_STALL_S = 0.01
"""Between two tries of a write that waits."""
_DELETED_FROM = 0.5
"""Share of a new file's entries that are deletes: it is merged at once, not once there are more."""

_MEANINGS: tuple[tuple[str, type[StorageError]], ...] = (
    ("Result incomplete", StorageStalled),
    ("IO error: No space left on device", StorageFull),
    ("IO error: lock hold", StorageLocked),
    ("IO error: While lock file", StorageLocked),
    ("IO error: No such file", StorageDamaged),
    ("IO error: While pread", StorageDamaged),
    ("IO error: While reading file", StorageDamaged),
    ("Corruption", StorageDamaged),
)

UNKNOWN = (True, None)
"""What rocksdict says of a key that may be on the disk, and is not in memory."""

COLUMNS = {
    Family.RECORDS: "records",
    Family.FLOORS: "floors",
    Family.META: "meta",
    Family.CONFLICTS: "conflicts",
    Family.HINTS: "hints",
    Family.TOMBSTONES: "graves",
    Family.TREES: "trees",
    Family.CONFLICT_LOG: "conflict_log",
}
"""What each family is called in every store that there is: never to be changed."""
CHUNKS: Any = len(Family)
"""A family that the core does not know, and that few stores have: see kvnode.storage.chunks."""
_CHUNKS = "chunks"
"""Its name. What an older kvnode says to a store with it is `_NEWER`."""
_NEWER = "Column families not opened"
"""RocksDB's words for families of keys that we do not name."""


def translate(error: Exception) -> StorageError:
    """Return the port's error for one of rocksdict's, by the prefix of its text.

    What is not known is `StorageFenced`: the worst conclusion is the safe one.
    """
    text = str(error)
    for prefix, meaning in _MEANINGS:
        if text.startswith(prefix):
            return meaning(text)
    return StorageFenced(text)


@contextmanager
def _translated() -> Iterator[None]:
    # For calls off the hot path. rocksdict raises nothing narrower than Exception.
    try:
        yield
    except StorageError:
        raise
    except Exception as error:
        if _NEWER in str(error):
            text = f"this store was written by a newer kvnode ({error}): use that one"
            raise StorageFenced(text) from error
        raise translate(error) from error


def _table_options(cache: rocksdict.Cache) -> rocksdict.BlockBasedOptions:
    table = rocksdict.BlockBasedOptions()
    table.set_block_cache(cache)
    table.set_bloom_filter(10, False)
    # In the cache, so that the cache's capacity bounds them too.
    table.set_cache_index_and_filter_blocks(True)
    table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    # What differs from the key before: else the index of ten million records fills the cache.
    table.set_index_block_restart_interval(16)
    return table


def _options(tuning: Tuning, cache: rocksdict.Cache) -> rocksdict.Options:
    options = rocksdict.Options(raw_mode=True)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    options.set_block_based_table_factory(_table_options(cache))
    options.set_compression_type(rocksdict.DBCompressionType.lz4())
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_write_buffer_size(tuning.write_buffer)
    # As many buffers as by RocksDB's own figures: so that a merge takes room in proportion to them.
    options.set_level_zero_file_num_compaction_trigger(MERGED_FROM)
    options.set_target_file_size_base(2 * tuning.write_buffer)
    options.set_max_bytes_for_level_base(8 * tuning.write_buffer)
    # Nothing is given back before a delete has met what it deletes.
    options.add_compact_on_deletion_collector_factory(0, 0, _DELETED_FROM)
    options.set_db_write_buffer_size(tuning.write_buffers_total)
    options.set_max_total_wal_size(tuning.log_total)
    options.set_level_zero_stop_writes_trigger(tuning.stop_at_files)
    # Writes pass or are stopped, never slowed down: each attempt that is refused for being too fast
    # counts as written, so that who tries again and again is refused for ever. Four buffers, or
    # bytes that wait to be merged, would have RocksDB slow down too.
    options.set_level_zero_slowdown_writes_trigger(tuning.stop_at_files)
    options.set_max_write_buffer_number(3)
    options.set_soft_pending_compaction_bytes_limit(0)
    # Families reach the disk together: after a damaged log, no family is ahead of another, so
    # floors never cover records that were lost.
    options.set_atomic_flush(True)
    # Beside the tables: a block is at least a whole record, so that a megabyte among small records
    # has each read of a neighbour read it too, and every compaction would write it again.
    options.set_enable_blob_files(True)
    options.set_min_blob_size(BLOB_BYTES)
    options.set_blob_file_size(2 * tuning.write_buffer)
    options.set_blob_compression_type(rocksdict.DBCompressionType.lz4())
    # Which compactions collect them, and how much, is for `tidy` to say.
    options.set_enable_blob_gc(False)
    options.set_blob_gc_age_cutoff(COLLECT_OLDEST)
    options.set_blob_gc_force_threshold(COLLECT_LEAST)
    options.set_max_open_files(tuning.open_files)
    options.set_max_background_jobs(2)
    options.set_bytes_per_sync(_MIB)
    options.set_max_log_file_size(tuning.info_log_file)
    options.set_keep_log_file_num(5)
    return options


class RocksStore:
    """An open RocksDB with one column family per `Family`; raises only the port's errors."""

    __slots__ = (
        "_ahead", "_cache", "_db", "_families", "_handles", "_options", "_tidying",
        "_write_options",
    )  # fmt: skip

    def __init__(
        self,
        path: Path,
        *,
        tuning: Tuning,
        read_only: bool = False,
        keep_readable_prefix: bool = False,
        is_salvage: bool = False,
    ) -> None:
        """Open the store at `path`, which is created when missing.

        With `keep_readable_prefix` a damaged log is read up to the damage and cut there; without,
        only a torn end is forgiven and damage before it is an error. With `is_salvage` table files
        may be missing or cut: what was in them cannot be read, what is in others can.

        Raises:
            StorageDamaged: the log, the manifest or a table file is not what was written.
            StorageLocked: it is open elsewhere.
        """
        mode, access = rocksdict.DBRecoveryMode, rocksdict.AccessType
        self._cache = rocksdict.Cache(tuning.block_cache)
        options = _options(tuning, self._cache)
        options.set_wal_recovery_mode(
            mode.point_in_time() if keep_readable_prefix else mode.tolerate_corrupted_tail_records()
        )
        options.set_paranoid_checks(not is_salvage)
        self._options = options
        with _translated():
            disarm(path, may_write=is_salvage or not read_only)
            columns = [COLUMNS[family] for family in Family]
            if (path / "CURRENT").exists() and _CHUNKS in rocksdict.Rdict.list_cf(str(path)):
                columns.append(_CHUNKS)
            self._db = rocksdict.Rdict(
                str(path),
                options,
                column_families=dict.fromkeys(columns, options),
                access_type=access.read_only(False) if read_only else access.read_write(),
            )
        self._families = [self._db.get_column_family(name) for name in columns]
        self._handles = [self._db.get_column_family_handle(name) for name in columns]
        self._tidying = Compactor(path)
        self._ahead = 0 if is_salvage else _AHEAD_BYTES  # what follows may not read
        self._write_options = rocksdict.WriteOptions()
        # A stall raises instead of waiting: a waiting write would hold the interpreter lock.
        self._write_options.no_slowdown = True

    @property
    def families(self) -> Sequence[Family]:
        """All that there are here: those of the core, and perhaps `CHUNKS`."""
        return [*Family, CHUNKS] if self.has_chunks else [*Family]

    @property
    def has_chunks(self) -> bool:
        """Whether `CHUNKS` is there."""
        return len(self._families) > len(Family)

    def add_chunks(self) -> None:
        """Have it from here on. Costs some 80 ms, once in a store's life."""
        with _translated():
            self._db.create_column_family(_CHUNKS, self._options)
            self._families.append(self._db.get_column_family(_CHUNKS))
            self._handles.append(self._db.get_column_family_handle(_CHUNKS))

    def get(self, family: Family, keys: list[bytes]) -> list[Found]:
        """Return the values of `keys`; one that cannot be read raises for all of them."""
        wanted: list[Any] = keys  # rocksdict's own type for them is a union in an invariant list
        try:
            # Always the list form: it frees the interpreter lock during disk reads.
            found: Any = self._families[family].get(wanted)
        except Exception as error:
            raise translate(error) from error
        values: list[Found] = found
        return values

    def cold(self, family: Family, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of `keys` of which neither buffers nor the cache hold a value, and of which
        no filter in the cache says that they are absent. Cost: that of a read from the cache, each.
        """
        # The one call that never reads the disk. It has no word for errors, so what it finds is
        # never taken for what is stored: `get` decides that.
        look = self._families[family].key_may_exist
        return [key for key in keys if look(key, True) == UNKNOWN]

    def is_resident(self) -> bool:
        """Say whether the cache holds as much as all files have: reads will hardly need the disk.
        What is compressed is taken for what it takes on the disk. Large records are not cached."""
        names = ("live-sst-files-size", "live-blob-file-size")
        return self._total(names) <= self._cache.get_usage()

    def write(self, changes: list[Change], ranges: Sequence[Range] = ()) -> None:
        """Empty `ranges`, then apply `changes`: one batch, not synced. Cost: a microsecond each."""
        batch = rocksdict.WriteBatch(raw_mode=True)
        put, delete, handles = batch.put, batch.delete, self._handles
        for family, start, end in ranges:
            batch.delete_range(start, BEHIND_ALL if end is None else end, handles[family])
            self._tidying.has_emptied |= family in (Family.RECORDS, CHUNKS)
        for family, key, value in changes:
            if value is None:
                delete(key, handles[family])
            else:
                put(key, value, handles[family])
        try:
            self._db.write(batch, self._write_options)
        except Exception as error:
            raise translate(error) from error

    def write_patiently(self, changes: list[Change], ranges: Sequence[Range] = ()) -> None:
        """As `write`, but wait while files are to be merged first. It holds up the whole process:
        for before a node serves."""
        while True:
            try:
                return self.write(changes, ranges)
            except StorageStalled:
                time.sleep(_STALL_S)

    def sync(self) -> None:
        """Make every completed write durable; frees the interpreter lock while it waits."""
        try:
            # Not a write with sync=True: that keeps the interpreter lock for the whole fsync.
            self._db.flush_wal(True)
        except Exception as error:
            raise translate(error) from error

    def tidy(self) -> None:
        """Have what was deleted or superseded give back its room: now and then, also where nothing
        is written any more. Cost: some us; some 50 ms when it begins or ends."""
        self._tidying.look(self)

    def figure(self, family: Family, name: str) -> int:
        """Return one of RocksDB's figures of a family."""
        return self._families[family].property_int_value(f"rocksdb.{name}") or 0

    def last_write(self) -> int:
        """Return the number of the latest change."""
        return self._db.latest_sequence_number()

    def set_options(self, family: Family, options: dict[str, str]) -> None:
        """Change how a family is kept. Costs some 50 ms."""
        with _translated():
            self._families[family].set_options(options)

    def write_out(self, family: Family) -> None:
        """Have what is in memory written into files, soon."""
        # Of a family, and with it all: the database's own call writes out the one without a name.
        with _translated():
            self._families[family].flush(wait=False)

    def scan(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
    ) -> list[tuple[bytes, bytes]]:
        """Return up to `limit` pairs from `start` on, before `end`; see the port."""
        pairs, error = self.scan_what_reads(family, start, end, limit, is_reverse=is_reverse)
        if error is not None:
            raise error
        return pairs

    def scan_what_reads(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
    ) -> tuple[list[tuple[bytes, bytes]], StorageError | None]:
        """Return the pairs that `scan` would, up to what cannot be read, and why it ended there."""
        check_scan(start, end, limit)
        # An iterator of this kind and not items(): that one ends early, silently, at a bad block.
        bounds = rocksdict.ReadOptions()
        bounds.set_readahead_size(0 if is_reverse else self._ahead)
        if end is not None:
            bounds.set_iterate_upper_bound(end)  # else it runs over all that was deleted behind it
        cursor = self._families[family].iter(bounds)
        pairs: list[tuple[bytes, bytes]] = []
        size = 0
        try:
            if is_reverse:
                cursor.seek_to_last()
            else:
                cursor.seek(start)
            go_on = cursor.prev if is_reverse else cursor.next
            # Compared here, as rocksdict takes a lower bound for the upper one.
            while cursor.valid() and (key := cursor.key()) >= start:
                value = cursor.value()
                pairs.append((key, value))
                size += len(key) + len(value)
                if len(pairs) >= limit or size >= SCAN_BYTES:
                    break  # to go on would read what follows, be it a large value
                go_on()
            cursor.status()
        except Exception as error:  # noqa: BLE001 (translated: rocksdict raises nothing narrower)
            return pairs, translate(error)
        finally:
            # It would keep the folder locked for as long as somebody holds the exception.
            del cursor
        return pairs, None

    def count(self) -> int:
        """Return about how many records there are."""
        return self.figure(Family.RECORDS, "estimate-num-keys")

    def size_bytes(self) -> int:
        """Return about how many bytes tables, large values and memtables take."""
        return self._total(("total-sst-files-size", "total-blob-file-size", "size-all-mem-tables"))

    def close(self) -> None:
        """Let go of the folder, also when RocksDB reports an error in doing so."""
        database = self._db
        # A column family that lives on keeps the folder locked.
        self._families, self._handles = [], []
        del self._db
        try:
            with _translated():
                database.close()
        finally:
            del database  # or the exception's frames would keep it

    def _total(self, names: Iterable[str]) -> int:
        return sum(self.figure(family, name) for family in self.families for name in names)
