"""The RocksDB wrapper's error translation and options. test_traps.py covers its calls."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest
import rocksdict

from kvnode.core.base.batch import Change, Family
from kvnode.storage.port import (
    StorageDamaged,
    StorageError,
    StorageFenced,
    StorageFull,
    StorageLocked,
    StorageStalled,
)
from kvnode.storage.rocks import BLOB_BYTES, RocksStore, Tuning, translate
from tests.support.stores import COUNT, key, make_large, make_table, opened, records, wait_until

_MIB = 1 << 20
_IO = Path("/proc/self/io")
_LONG = b"what all keys of a collection begin with"


@pytest.mark.parametrize(
    ("text", "meaning"),
    [
        ("Result incomplete: Write stall", StorageStalled),
        ("IO error: No space left on device: While appending to file: 1.log", StorageFull),
        ("IO error: lock hold by current process", StorageLocked),
        ("IO error: While lock file: LOCK: Resource temporarily unavailable", StorageLocked),
        ("Corruption: block checksum mismatch: stored = 1, computed = 2", StorageDamaged),
        ("IO error: While pread offset 0 len 9: 1.sst: Input/output error", StorageDamaged),
        ("IO error: While reading file sequentially: 1.log: Input/output error", StorageDamaged),
        ("IO error: While fdatasync: 1.log: Input/output error", StorageFenced),
        ("IO error: Writer has previous error.", StorageFenced),
        ("something never seen before", StorageFenced),
    ],
)
def test_errors_are_translated_by_the_prefix_of_their_text(
    text: str, meaning: type[StorageError]
) -> None:
    """The library raises bare exceptions. An unknown one is treated as the worst case."""
    translated = translate(Exception(text))
    assert type(translated) is meaning
    assert str(translated) == text


def test_column_family_names_never_change(tmp_path: Path) -> None:
    """Existing stores are opened by these names."""
    RocksStore(tmp_path / "store", tuning=Tuning()).close()
    names = rocksdict.Rdict.list_cf(str(tmp_path / "store"), rocksdict.Options(raw_mode=True))
    kept = "records floors meta conflicts hints graves trees conflict_log"
    assert set(names) == {"default", *kept.split()}


def test_writes_are_stopped_and_never_slowed_down(tmp_path: Path) -> None:
    """RocksDB adjusts conflicting options, so this checks the OPTIONS file that it writes."""
    RocksStore(tmp_path / "store", tuning=Tuning(stop_at_files=20)).close()
    reported = max((tmp_path / "store").glob("OPTIONS-*")).read_text()
    for option in (
        "level0_slowdown_writes_trigger=20",
        "level0_stop_writes_trigger=20",
        "max_write_buffer_number=3",
    ):
        assert reported.count(option) == len(Family) + 1, option
    soft, hard = (
        set(re.findall(rf"{kind}_pending_compaction_bytes_limit=(\d+)", reported))
        for kind in ("soft", "hard")
    )
    assert soft == hard


def test_number_of_rocksdb_info_logs_is_bounded(tmp_path: Path) -> None:
    for _ in range(8):
        RocksStore(tmp_path / "store", tuning=Tuning()).close()
    assert len(list((tmp_path / "store").glob("LOG*"))) <= 6


def test_large_records_are_stored_in_blob_files(path: Path) -> None:
    """Otherwise reading a small record would also read the large ones in its block."""
    large, pairs = make_large(path, 20)
    assert large.stat().st_size > 20 * BLOB_BYTES
    assert sum(table.stat().st_size for table in path.glob("*.sst")) < BLOB_BYTES
    with opened(path) as engine:
        assert records(engine) == pairs


@pytest.fixture
def many(path: Path) -> Iterator[RocksStore]:
    """A store with many blocks, none of which is cached."""
    make_table(path, COUNT, prefix=_LONG)
    with closing(RocksStore(path, tuning=Tuning(), read_only=True)) as store:
        yield store


def test_table_index_is_delta_encoded(many: RocksStore) -> None:
    """With full keys, the index of ten million records would fill the cache."""
    reported = many._families[Family.RECORDS].property_value("rocksdb.aggregated-table-properties")
    blocks, size = (
        int(re.findall(rf"{name}[^=;]*(?:\([^)]*\))?=(\d+)", str(reported))[0])
        for name in ("# data blocks", "index block size ")
    )
    assert blocks > 100
    assert size < blocks * len(_LONG) / 2


@pytest.mark.skipif(not _IO.exists(), reason="told from /proc only")
def test_short_scan_reads_ahead_except_in_salvage_mode(many: RocksStore, path: Path) -> None:
    """One larger read is faster than one per block, but must not reach a bad block in a salvage."""
    scans = range(100, COUNT - 50, 100)
    with closing(RocksStore(path, tuning=Tuning(), read_only=True, is_salvage=True)) as salvage:
        requested = []
        for store in (many, salvage):
            store.scan(Family.RECORDS, _LONG, None, 1)
            before = _reads()
            for first in scans:
                assert len(store.scan(Family.RECORDS, _LONG + key(first), None, 50)) == 50
            requested.append((_reads() - before) / len(scans))
    assert requested[0] < 1.5
    assert requested[1] > 2


def _reads() -> int:
    """Return the number of read system calls that this process has made."""
    return int(re.findall(r"syscr: (\d+)", _IO.read_text())[0])


@pytest.fixture
def store(path: Path) -> Iterator[RocksStore]:
    """A store with small buffers, which flushes often."""
    with closing(RocksStore(path, tuning=Tuning(write_buffer=_MIB, log_total=_MIB))) as store:
        yield store


@pytest.mark.slow
def test_space_of_overwritten_large_records_is_reclaimed(store: RocksStore, path: Path) -> None:
    """This must work even if every blob file still has a live record."""
    for kept in range(60):
        _write_large(store, key(kept))
        for number in range(30):
            _write_large(store, b"replaced %d" % (number % 5))
        store.tidy()

    def is_reclaimed():
        store.tidy()  # A node polls even while nothing is written.
        return _large_bytes(path) < 3 * 65 * BLOB_BYTES

    wait_until(is_reclaimed)


@pytest.mark.slow
def test_blob_files_are_not_rewritten_while_they_have_no_garbage(
    store: RocksStore, path: Path
) -> None:
    """Collection rewrites the oldest files whether or not they have garbage, so it must stay
    off.
    """
    for number in range(100):
        _write_large(store, key(number))
    wait_until(lambda: any(path.glob("*.blob")))
    first = min(path.glob("*.blob"))
    for number in range(100, 600):
        _write_large(store, key(number))
        store.tidy()
    wait_until(lambda: _large_bytes(path) > 500 * BLOB_BYTES)
    assert first.exists()


def _write_large(store: RocksStore, name: bytes) -> None:
    wait_until(partial(_is_written, store, (Family.RECORDS, name, os.urandom(BLOB_BYTES))))


def _is_written(store: RocksStore, change: Change) -> bool:
    try:
        store.write([change])
    except StorageStalled:
        return False
    return True


def _large_bytes(path: Path) -> int:
    size = 0
    for file in path.glob("*.blob"):
        with suppress(FileNotFoundError):  # removed meanwhile
            size += file.stat().st_size
    return size
