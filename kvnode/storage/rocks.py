"""A typed wrapper around rocksdict, and the only module that imports it.

It sets RocksDB's options, uses only the calls that are safe (docs/internals/storage-engine.md lists
the pitfalls), and translates rocksdict's bare exceptions into storage errors by their text.
kvnode.storage.engine decides what a failure means for later writes.

Invariants:
- The write-ahead log is never disabled, and RocksDB's repair is never run.
- Only `get_unverified` skips RocksDB's checksums, and no block that it reads enters the cache.
- Nothing keeps the directory locked after `close`, because no iterator outlives its call.
- A scan that ends early because of an error reports that error.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import rocksdict

from kvnode.core.base.batch import Change, Family, Range
from kvnode.core.constants import SCAN_BYTES
from kvnode.storage.compaction import Compactor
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
from kvnode.storage.wal_format import check_headers

_MIB = 1 << 20
BLOB_BYTES = 32 << 10
"""Records of at least this size are stored in blob files."""
_AHEAD_BYTES = 16 << 10
"""The read-ahead of a scan: four blocks, or about fifty typical records."""
_STALL_S = 0.01
"""The pause between attempts of a stalled write."""
_ENTRY_BYTES = 4
"""The bytes that an entry takes in addition to its key and value."""
_DELETED_FROM = 0.5
"""A new file in which at least this share of the entries are deletes is compacted immediately."""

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
"""The on-disk name of each column family. Existing stores use these, so they must never change."""
CHUNKS: Any = len(Family)
"""The index of the column family for the chunks of large values (kvnode.storage.chunks).

The family is created on demand, and kvnode.core does not know about it.
"""
_CHUNKS = "chunks"
"""The on-disk name of the column family for chunks.

An older kvnode fails to open a store that has this family, with the error in `_NEWER`.
"""
FAMILY_OF = {COLUMNS[family]: family for family in COLUMNS} | {_CHUNKS: CHUNKS}
_UNUSED_KEY = b"unused"
_NEWER = "Column families not opened"
"""RocksDB's error for a store with column families that this version does not know."""


def translate(error: Exception) -> StorageError:
    """Translate a rocksdict exception into a storage error, by the prefix of its text.

    An unknown error becomes `StorageFenced`, because assuming the worst is safe.
    """
    text = str(error)
    for prefix, meaning in _MEANINGS:
        if text.startswith(prefix):
            return meaning(text)
    return StorageFenced(text)


@contextmanager
def _translated() -> Iterator[None]:
    # Translates rocksdict's exceptions, which are plain `Exception`s, outside the hot path.
    try:
        yield
    except StorageError:
        raise
    except Exception as error:
        if _NEWER in str(error):
            text = f"this store was written by a newer kvnode ({error}): upgrade kvnode to open it"
            raise StorageFenced(text) from error
        raise translate(error) from error


def _table_options(cache: rocksdict.Cache) -> rocksdict.BlockBasedOptions:
    table = rocksdict.BlockBasedOptions()
    table.set_block_cache(cache)
    table.set_bloom_filter(10, False)
    # Keep index and filter blocks in the block cache, so that its capacity bounds them too.
    table.set_cache_index_and_filter_blocks(True)
    table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    # Divide each file's index and filter into blocks of 4 KiB. They exceed the default cache from
    # about 35 million records on, and a lookup would then read those of a whole file again.
    table.set_index_type(rocksdict.BlockBasedIndexType.two_level_index_search())
    table.set_partition_filters(True)
    table.set_pin_top_level_index_and_filter(True)
    # Delta-encode index keys. Otherwise the index of ten million records fills the cache.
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
    options.set_target_file_size_base(tuning.file)
    # Keys begin with a hash, so all of level 0 is compacted with all of the base level at once.
    options.set_level_zero_file_num_compaction_trigger(tuning.compact_at_files)
    options.set_max_bytes_for_level_base(tuning.base_level)
    options.set_max_compaction_bytes(tuning.compaction)
    # A delete frees no space until it is compacted with the data that it deletes.
    options.add_compact_on_deletion_collector_factory(0, 0, _DELETED_FROM)
    options.set_db_write_buffer_size(tuning.write_buffers_total)
    options.set_max_total_wal_size(tuning.log_total)
    options.set_level_zero_stop_writes_trigger(tuning.stop_at_files)
    # Writes either pass or stall, and are never throttled. RocksDB counts each throttled attempt as
    # written, so a caller that keeps retrying would be rejected forever. A fourth write buffer or a
    # soft limit on pending compaction bytes would also enable throttling.
    options.set_level_zero_slowdown_writes_trigger(tuning.stop_at_files)
    options.set_max_write_buffer_number(3)
    options.set_soft_pending_compaction_bytes_limit(0)
    # Flush all column families together, so that they stay consistent if the log is damaged. The
    # node clock (the summary of the writes seen) then never covers records that were lost.
    options.set_atomic_flush(True)
    # Keep large values out of the tables. A block holds whole records, so reading a neighbor would
    # read a large value too, and every compaction would rewrite it.
    options.set_enable_blob_files(True)
    options.set_min_blob_size(BLOB_BYTES)
    options.set_blob_file_size(tuning.file)
    options.set_blob_compression_type(rocksdict.DBCompressionType.lz4())
    # Blob garbage collection would make every compaction, however small, rewrite the oldest blob
    # files. Only a forced compaction turns it on, and RocksDB then starts none by itself.
    options.set_enable_blob_gc(False)
    options.set_blob_gc_force_threshold(1.0)
    options.set_max_open_files(tuning.open_files)
    # Each of the default 64 shards would close files on its own, long before the limit is reached.
    options.set_table_cache_num_shard_bits(0)
    # One flush and one compaction run at a time, which `Compactor.working_space` relies on.
    options.set_max_background_jobs(2)
    options.set_bytes_per_sync(_MIB)
    options.set_max_log_file_size(tuning.info_log_file)
    options.set_keep_log_file_num(5)
    return options


class RocksStore:
    """An open RocksDB with one column family per `Family`. It raises only `StorageError`s."""

    __slots__ = (
        "_ahead", "_cache", "_db", "_families", "_handles", "_options", "_unverified",
        "_write_options", "compactor", "has_chunks",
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
        """Open the store at `path`, creating it if it is missing.

        With `keep_readable_prefix`, a corrupt log is replayed up to the corruption and truncated
        there. Without it, only a torn end is tolerated. With `is_salvage`, table files may be
        missing or truncated, and the remaining ones stay readable.

        Raises:
            StorageDamaged: The log, the manifest or a table file is corrupt.
            StorageLocked: The store is already open elsewhere.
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
            check_headers(path)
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
        self._unverified = [self._open_unverified(name) for name in columns]
        self._handles = [self._db.get_column_family_handle(name) for name in columns]
        self.has_chunks = _CHUNKS in columns
        """Whether the store has the `CHUNKS` column family."""
        self.compactor = Compactor(self, path, tuning)
        self._ahead = 0 if is_salvage else _AHEAD_BYTES  # the next blocks may be unreadable
        self._write_options = rocksdict.WriteOptions()
        # A stalled write raises instead of waiting, because it would wait with the GIL held.
        self._write_options.no_slowdown = True

    @property
    def families(self) -> Sequence[Family]:
        """The store's column families, including the one for chunks of large values if it
        exists.
        """
        return [*Family, CHUNKS] if self.has_chunks else [*Family]

    def add_chunks(self) -> None:
        """Create the `CHUNKS` column family. This takes about 80 ms, once per store."""
        with _translated():
            self._db.create_column_family(_CHUNKS, self._options)
            self._families.append(self._db.get_column_family(_CHUNKS))
            self._unverified.append(self._open_unverified(_CHUNKS))
            self._handles.append(self._db.get_column_family_handle(_CHUNKS))
        self.has_chunks = True

    def get(self, family: Family, keys: list[bytes]) -> list[Found]:
        """Return the values of `keys`. One unreadable key makes the whole call raise."""
        wanted: list[Any] = keys  # only for mypy: rocksdict expects a list of a union type
        try:
            # Always use the list form, which releases the GIL during disk reads.
            found: Any = self._families[family].get(wanted)
        except Exception as error:
            raise translate(error) from error
        values: list[Found] = found
        return values

    def get_unverified(self, family: Family, keys: list[bytes]) -> list[Found]:
        """Like `get`, but skip RocksDB's checksums, which take most of the time for a blob.

        After damage, a result may be corrupt, outdated or wrongly absent. The caller must be able
        to detect all three.
        """
        wanted: list[Any] = keys
        try:
            found: Any = self._unverified[family].get(wanted)
        except Exception as error:
            raise translate(error) from error
        values: list[Found] = found
        return values

    def peek(self, family: Family, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """Look up `keys` without reading the disk.

        Returns:
            The value of each key that is in memory, and None for each key that may be on disk. The
            other keys are absent or unreadable, which only `get` can distinguish.
        """
        # `key_may_exist` is the only RocksDB call that never reads the disk. It leaks 32 bytes if
        # it is asked for the value of a key that it rules out, so ask without the value first. An
        # empty value can also mean that the lookup was incomplete.
        may_exist: Any = self._families[family].key_may_exist
        return {key: may_exist(key, True)[1] or None for key in keys if may_exist(key)}

    def is_resident(self) -> bool:
        """Return whether the cache is as large as all files, so that reads rarely need the disk.

        Files count with their compressed size. Large records are never cached.
        """
        names = ("live-sst-files-size", "live-blob-file-size")
        return self._total(names) <= self._cache.get_usage()

    def write(self, changes: list[Change], ranges: Sequence[Range] = (), freed: int = 0) -> None:
        """Delete `ranges` and apply `changes` in one unsynced batch. Costs 1 us per change.

        `freed` is as in `WriteBatch`.
        """
        batch = rocksdict.WriteBatch(raw_mode=True)
        put, delete, handles = batch.put, batch.delete, self._handles
        for family, start, end in ranges:
            batch.delete_range(start, BEHIND_ALL if end is None else end, handles[family])
        for family, key, value in changes:
            if value is None:
                delete(key, handles[family])
                freed += 2 * (len(key) + _ENTRY_BYTES)  # the old entry's key, and the delete itself
            else:
                put(key, value, handles[family])
        added = batch.size_in_bytes()
        try:
            self._db.write(batch, self._write_options)
        except Exception as error:
            raise translate(error) from error
        self.compactor.garbage.count(freed=freed, added=added)
        for family, start, end in ranges:
            self.compactor.deleted.append((family, start, BEHIND_ALL if end is None else end))

    def write_blocking(
        self, changes: list[Change], ranges: Sequence[Range] = (), freed: int = 0
    ) -> None:
        """Like `write`, but wait out a write stall. This blocks the process, so use it only at
        startup.
        """
        while True:
            try:
                return self.write(changes, ranges, freed)
            except StorageStalled:
                time.sleep(_STALL_S)

    def sync(self) -> None:
        """Make every completed write durable. The GIL is released while waiting."""
        try:
            # A write with sync=True would hold the GIL for the whole fsync.
            self._db.flush_wal(True)
        except Exception as error:
            raise translate(error) from error

    def tidy(self) -> None:
        """Poll the compactor. Call this periodically, even while nothing is written."""
        self.compactor.poll()

    def int_property(self, family: Family, name: str) -> int:
        """Return an integer RocksDB property of a column family."""
        return self._families[family].property_int_value(f"rocksdb.{name}") or 0

    def text_property(self, family: Family, name: str) -> str:
        """Return a RocksDB property of a column family as text."""
        return self._families[family].property_value(f"rocksdb.{name}") or ""

    def last_write(self) -> int:
        """Return the sequence number of the latest change."""
        return self._db.latest_sequence_number()

    def set_options(self, family: Family, options: dict[str, str]) -> None:
        """Change the options of a column family. This takes about 50 ms."""
        with _translated():
            self._families[family].set_options(options)

    def compact(self, family: Family, first: bytes | None, last: bytes | None) -> None:
        """Compact the keys from `first` to `last` inclusive, and wait with the GIL released.

        All column families are flushed first if a bound is None or the memtable has such a key.
        """
        options = rocksdict.CompactOptions()
        options.set_exclusive_manual_compaction(False)
        options.set_bottommost_level_compaction(
            rocksdict.BottommostLevelCompaction.force_optimized()
        )
        errors = self._background_errors()
        with _translated():
            self._families[family].compact_range(first, last, options)
        # rocksdict discards the result of a compaction. After corruption, every write fails.
        with suppress(StorageStalled), _translated():
            self._families[Family.META].delete(_UNUSED_KEY, self._write_options)
        if self._background_errors() > errors:
            raise StorageError("RocksDB failed to compact; the file LOG in the store says why")

    def scan(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
        fills_cache: bool = True,
    ) -> list[tuple[bytes, bytes]]:
        """Return up to `limit` pairs with start <= key < end; see `Reader.scan`.

        Without `fills_cache`, the blocks that are read do not displace those in the cache.
        """
        pairs, error = self.scan_readable(
            family, start, end, limit, is_reverse=is_reverse, fills_cache=fills_cache
        )
        if error is not None:
            raise error
        return pairs

    def scan_readable(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
        fills_cache: bool = True,
    ) -> tuple[list[tuple[bytes, bytes]], StorageError | None]:
        """Like `scan`, but return the pairs before an unreadable block together with the error."""
        check_scan(start, end, limit)
        # Use a raw iterator, because items() silently stops at a corrupt block.
        bounds = rocksdict.ReadOptions()
        bounds.set_readahead_size(0 if is_reverse else self._ahead)
        bounds.fill_cache(fills_cache)  # type: ignore[call-arg]
        if end is not None:
            # Without an upper bound, RocksDB would step over all deleted keys after `end`.
            bounds.set_iterate_upper_bound(end)
        cursor = self._families[family].iter(bounds)
        pairs: list[tuple[bytes, bytes]] = []
        size = 0
        try:
            if is_reverse:
                cursor.seek_to_last()
            else:
                cursor.seek(start)
            go_on = cursor.prev if is_reverse else cursor.next
            for left in range(limit - 1, -1, -1):
                # Check the lower bound here, because rocksdict's lower-bound option wrongly sets
                # the upper bound. The key is None at the end of the range, and after an error.
                if (key := cursor.key()) is None or (is_reverse and key < start):
                    break
                value = cursor.value()
                pairs.append((key, value))
                size += len(key) + len(value)
                if not left or size >= SCAN_BYTES:
                    break  # advancing would read the next value, which may be large
                go_on()
            cursor.status()
        except Exception as error:  # noqa: BLE001 (translated: rocksdict raises nothing narrower)
            return pairs, translate(error)
        finally:
            # Otherwise a traceback would keep the iterator alive, and the directory locked.
            del cursor
        return pairs, None

    def count(self) -> int:
        """Return the approximate number of records."""
        return self.int_property(Family.RECORDS, "estimate-num-keys")

    def size_bytes(self) -> int:
        """Return the approximate size of the tables, blob files and memtables in bytes."""
        return self._total(("total-sst-files-size", "total-blob-file-size", "size-all-mem-tables"))

    def close(self) -> None:
        """Close the store and release its lock, even if RocksDB reports an error."""
        database = self._db
        self.compactor.close(lambda: self._db.cancel_all_background(False))
        # A remaining column family object would keep the directory locked.
        self._families, self._unverified, self._handles, self.has_chunks = [], [], [], False
        del self._db
        try:
            with _translated():
                database.close()
        except StorageError as error:
            # After an interrupted compaction RocksDB refuses its last flush. The log has the data.
            if not str(error).startswith("Shutdown in progress"):
                raise
        finally:
            del database  # else a traceback would keep the database object alive

    def _background_errors(self) -> int:
        # RocksDB counts the errors of all column families in the default one.
        return self._db.property_int_value("rocksdb.background-errors") or 0

    def _open_unverified(self, name: str) -> rocksdict.Rdict:
        """Return a second view of a column family, because a multi-get ignores per-call options."""
        options = rocksdict.ReadOptions()
        options.set_verify_checksums(False)
        options.fill_cache(False)  # type: ignore[call-arg]
        view = self._db.get_column_family(name)
        view.set_read_options(options)
        return view

    def _total(self, names: Iterable[str]) -> int:
        return sum(self.int_property(family, name) for family in self.families for name in names)
