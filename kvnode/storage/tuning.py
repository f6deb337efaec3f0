"""How much memory and disk a store may use.

Tests: tests/unit/storage/test_tuning.py. What is done with it: kvnode.storage.rocks.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from kvnode.storage.compaction_policy import write_buffer

_MIB = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """How much memory and disk RocksDB may use. All figures are per node, in bytes."""

    write_buffer: int = 32 * _MIB
    """One memtable; larger means fewer, larger files and a longer log to replay at start."""
    write_buffers_total: int = 96 * _MIB
    """All memtables of all families together."""
    block_cache: int = 64 * _MIB
    """Blocks, indexes and filters that are kept in memory; the bound on what reads may take."""
    log_total: int = 128 * _MIB
    """Write-ahead logs; past it the oldest memtable is written out."""
    info_log_file: int = 4 * _MIB
    """One file of RocksDB's own notes; five are kept."""
    open_files: int = 256
    """File handles; more than this are opened and closed in turn."""
    stop_at_files: int = 36
    """Unmerged files at which writes stall; low values are for tests of that."""

    @property
    def memory(self) -> int:
        """What a store takes of memory once it is full, however much it holds."""
        return self.write_buffers_total + self.block_cache

    def fit(self, disk_bytes: int) -> Tuning:
        """Return what a disk of this size has room for: from 2 GiB on, all that is said here."""
        share = min(1.0, write_buffer(disk_bytes) / self.write_buffer)
        return replace(
            self,
            write_buffer=int(self.write_buffer * share),
            write_buffers_total=int(self.write_buffers_total * share),
            log_total=int(self.log_total * share),
        )
