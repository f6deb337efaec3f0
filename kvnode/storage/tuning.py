"""The memory and disk limits of a store, which kvnode.storage.rocks applies."""

from __future__ import annotations

from dataclasses import dataclass, replace

_MIB = 1 << 20
_OPEN_FILES_MAX = 16_384
"""The most files that RocksDB ever keeps open. They hold about a terabyte."""
_BUFFERS_A_DISK, _BUFFER_LEAST = 64, 4 * _MIB
"""A write buffer (memtable) is limited to 1/64 of the disk, but is at least 4 MiB.

A buffer below the minimum would be full after a few large values, and stall writes.
"""
_COMPACTIONS_A_DISK = 16
_INFO_LOGS_A_DISK = 128


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """The memory and disk that RocksDB may use. Sizes are per node, in bytes."""

    write_buffer: int = 32 * _MIB
    """The size of one memtable. Larger ones mean fewer files, but a longer log replay at
    startup.
    """
    write_buffers_total: int = 96 * _MIB
    """The total size of the memtables of all column families."""
    block_cache: int = 64 * _MIB
    """The cache for blocks, indexes and filters, which bounds the memory used by reads."""
    log_total: int = 128 * _MIB
    """The total size of the write-ahead logs. Above it, the oldest memtable is flushed."""
    compaction: int = 256 * _MIB
    """The size at which RocksDB stops adding tables to a compaction below level 0.

    RocksDB ends each table before it overlaps more than this of the next level. A small table of
    deletes could otherwise span all keys, and be compacted with the whole store at once.
    """
    info_log_file: int = 4 * _MIB
    """The size of one of RocksDB's own LOG files. Five are kept."""
    open_files: int = 256
    """The most files that RocksDB keeps open. Others are opened on demand."""
    stop_at_files: int = 36
    """The number of level-0 files at which writes stall. Tests lower it to provoke stalls."""

    @property
    def memory(self) -> int:
        """The memory that a store uses with full buffers and cache, whatever its size."""
        return self.write_buffers_total + self.block_cache

    @property
    def file(self) -> int:
        """The size of a table below level 0, and of a blob file."""
        return min(2 * self.write_buffer, self.compaction // 4)

    @property
    def base_level(self) -> int:
        """The largest target size of the level into which level 0 is compacted."""
        return min(8 * self.write_buffer, self.compaction)

    @property
    def compact_at_files(self) -> int:
        """The number of level-0 files at which RocksDB compacts them."""
        return max(1, min(4, self.compaction // self.write_buffer))

    @property
    def merge(self) -> int:
        """The most that a compaction rewrites at once, unless compactions have fallen behind.

        Level 0 and the base level each hold up to `compaction` bytes. In other levels, the table
        with which a compaction reaches that limit can overlap as much again.
        """
        return 2 * self.compaction

    def for_file_limit(self, limit: int) -> Tuning:
        """Return these settings with a quarter of a process's limit on open files, if that is more.

        A file that RocksDB opens again reads all of its index and filter. A negative `limit` means
        that there is none.
        """
        share = _OPEN_FILES_MAX if limit < 0 else min(limit // 4, _OPEN_FILES_MAX)
        return replace(self, open_files=max(self.open_files, share))

    def fit(self, disk_bytes: int) -> Tuning:
        """Return these settings scaled down for a small disk. From 4 GiB on they are unchanged."""
        share = min(1.0, max(_BUFFER_LEAST, disk_bytes // _BUFFERS_A_DISK) / self.write_buffer)
        return replace(
            self,
            write_buffer=int(self.write_buffer * share),
            write_buffers_total=int(self.write_buffers_total * share),
            log_total=int(self.log_total * share),
            compaction=min(self.compaction, disk_bytes // _COMPACTIONS_A_DISK),
            info_log_file=min(self.info_log_file, disk_bytes // _INFO_LOGS_A_DISK),
        )
