"""The RocksDB engine: the effect of a fault on later calls, the sync journal, and caching."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from kvnode.core.base.batch import Change, Family, Range
from kvnode.storage import durable
from kvnode.storage.chunks import ChunkedStore
from kvnode.storage.engine import RocksEngine, open_engine
from kvnode.storage.port import (
    Found,
    StorageDamaged,
    StorageError,
    StorageFenced,
    StorageFull,
    StorageStalled,
)
from kvnode.storage.rocks import RocksStore, Tuning, translate
from tests.support.processes.powercut import synced_lengths
from tests.support.stores import COUNT, key, make_table, opened, put, records


class FailingStore(ChunkedStore):
    """A store whose next call fails with an error text that RocksDB really produces."""

    next_write: str | None = None
    next_sync: str | None = None

    def write(self, changes: list[Change], ranges: Sequence[Range] = (), freed: int = 0) -> None:
        text, self.next_write = self.next_write, None
        if text is not None:
            raise translate(Exception(text))
        super().write(changes, ranges, freed)

    def sync(self) -> None:
        text, self.next_sync = self.next_sync, None
        if text is not None:
            raise translate(Exception(text))
        super().sync()


@pytest.fixture
def store(tmp_path: Path) -> FailingStore:
    return FailingStore(tmp_path / "store", tuning=Tuning())


@pytest.fixture
def engine(store: FailingStore, tmp_path: Path) -> Iterator[RocksEngine]:
    made = RocksEngine(store, tmp_path / "store")
    yield made
    made.close(clean=False)


def test_write_stall_does_not_fence_the_engine(engine: RocksEngine, store: FailingStore) -> None:
    store.next_write = "Result incomplete: Write stall"
    with pytest.raises(StorageStalled):
        put(engine, (b"a", b"1"))
    assert engine.fenced is None
    assert engine.written == 0
    assert put(engine, (b"a", b"1")) == 1


def test_write_waits_out_a_stall_only_during_startup(store: FailingStore, tmp_path: Path) -> None:
    """A node that was killed under load may start with enough level-0 files to stall writes."""
    engine = RocksEngine(store, tmp_path / "store", is_start=True)
    store.next_write = "Result incomplete: Write stall"
    assert put(engine, (b"a", b"1")) == 1
    engine.end_start(0)
    store.next_write = "Result incomplete: Write stall"
    with pytest.raises(StorageStalled):
        put(engine, (b"a", b"2"))
    engine.close(clean=False)


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("IO error: No space left on device: 1.log", StorageFull),
        ("Corruption: block checksum mismatch", StorageDamaged),
        ("IO error: While appending to file: Input/output error", StorageFenced),
    ],
)
def test_write_error_other_than_a_stall_fences_the_engine(
    engine: RocksEngine, store: FailingStore, text: str, kind: type[StorageError]
) -> None:
    put(engine, (b"a", b"1"))
    store.next_write = text
    with pytest.raises(kind):
        put(engine, (b"b", b"1"))
    assert engine.fenced == text
    with pytest.raises(StorageFenced):
        put(engine, (b"b", b"1"))
    with pytest.raises(StorageFenced):
        engine.flush()
    assert (engine.written, engine.durable) == (1, 0)


def test_failed_sync_is_never_retried(engine: RocksEngine, store: FailingStore) -> None:
    put(engine, (b"a", b"1"))
    engine.flush()
    put(engine, (b"b", b"1"))
    store.next_sync = "IO error: While fdatasync: 1.log: Input/output error"
    for _ in range(3):
        with pytest.raises(StorageFenced, match="fdatasync"):
            engine.flush()
    assert engine.durable == 1
    with pytest.raises(StorageFenced):
        engine.close(clean=True)


def test_drive_cache_is_flushed_before_a_write_counts_as_durable(
    engine: RocksEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is for macOS, where fsync only reaches the drive's cache."""
    reported: list[tuple[int, int]] = []
    control_any, folder = fcntl.fcntl, engine._path.stat().st_ino

    def control(descriptor: int, command: int, *more: int) -> int:
        if os.fstat(descriptor).st_ino != folder:  # a call for some other file of this process
            return 0 if command == 51 else control_any(descriptor, command, *more)
        reported.append((command, engine.durable))
        if len(reported) > 1:
            raise OSError(errno.EIO, "Input/output error")
        return 0

    monkeypatch.setattr(durable, "FULL_SYNC", 51)
    monkeypatch.setattr(fcntl, "fcntl", control)
    put(engine, (b"a", b"1"))
    assert engine.flush() == 1
    assert reported == [(51, 0)]
    put(engine, (b"b", b"1"))
    with pytest.raises(StorageFenced, match="Input/output error"):
        engine.flush()
    assert engine.durable == 1


def test_a_write_during_a_flush_is_not_covered_by_it(
    engine: RocksEngine, store: FailingStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(engine, (b"a", b"1"))

    def write_meanwhile(self: FailingStore) -> None:
        put(engine, (b"b", b"1"))

    monkeypatch.setattr(FailingStore, "sync", write_meanwhile)
    assert engine.flush() == 1
    assert (engine.written, engine.durable) == (2, 1)


def test_sync_journal_records_the_synced_length_of_each_log(
    tmp_path: Path,
) -> None:
    journal = tmp_path / "syncs"
    engine = open_engine(tmp_path / "store", sync_journal=journal)
    put(engine, (b"a", b"1"))
    assert synced_lengths(journal) == {}
    engine.flush()
    (name, length), *rest = synced_lengths(journal).items()
    put(engine, (b"b", b"1"))
    assert rest == []
    assert 0 < length < (tmp_path / "store" / name).stat().st_size
    engine.close()


def test_records_are_cold_until_they_were_read_and_absent_ones_are_not(tmp_path: Path) -> None:
    """`key_may_exist` with the value is the one call that never reads the disk."""
    make_table(tmp_path / "store", COUNT)
    with opened(tmp_path / "store") as engine:
        wanted = [key(1), key(COUNT - 1)]
        assert engine.cold(Family.RECORDS, wanted) == wanted
        engine.warm(Family.RECORDS, wanted)
        assert engine.cold(Family.RECORDS, [*wanted, b"absent"]) == []
        assert engine.cold(Family.RECORDS, [key(COUNT // 2)]) == [key(COUNT // 2)]


def test_a_read_after_the_cold_check_returns_the_current_records(tmp_path: Path) -> None:
    """The engine reuses the records that the check has found in memory."""
    make_table(tmp_path / "store", COUNT)
    with opened(tmp_path / "store") as engine:
        put(engine, (b"a", b"old"), (b"b", b"kept"))
        wanted = [b"a", b"absent", key(COUNT // 2), b"b", b"a"]
        assert engine.cold(Family.RECORDS, wanted) == [key(COUNT // 2)]
        on_disk = records(engine)[key(COUNT // 2)]
        assert engine.multi_get(Family.RECORDS, wanted) == [b"old", None, on_disk, b"kept", b"old"]
        assert engine.multi_get(Family.HINTS, [b"a"]) == [None]
        put(engine, (b"a", b"new"), (b"absent", b"x"))
        assert engine.multi_get(Family.RECORDS, wanted) == [b"new", b"x", on_disk, b"kept", b"new"]


def test_cold_check_is_skipped_when_the_store_fits_in_the_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The check costs as much as a cached read."""
    make_table(tmp_path / "store", COUNT)
    with opened(tmp_path / "store") as engine:
        everything = [key(number) for number in range(COUNT)]
        assert len(engine.cold(Family.RECORDS, everything)) == COUNT
        engine.warm(Family.RECORDS, everything)
        while engine._cold_calls % 64:
            assert engine.cold(Family.RECORDS, everything[:1]) == []
        monkeypatch.setattr(RocksStore, "peek", pytest.fail)
        assert engine.cold(Family.RECORDS, everything) == []


def test_tidy_is_rate_limited_and_its_errors_do_not_affect_flushes(
    engine: RocksEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    tidied: list[int] = []

    def fail(_: RocksStore) -> None:
        tidied.append(engine.written)
        raise StorageError("the disk is full")

    monkeypatch.setattr(RocksStore, "tidy", fail)
    engine.tidy()
    assert tidied == []
    monkeypatch.setattr("kvnode.storage.engine._TIDY_EVERY_S", 0.0)
    assert put(engine, (b"b", b"1")) == 1
    engine.tidy()
    assert tidied == [1]
    assert engine.flush() == 1
    engine.close()
    engine.tidy()
    assert tidied == [1]


def test_records_are_warmed_a_few_at_a_time(
    engine: RocksEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading all at once would hold every large value in memory at the same time."""
    put(engine, (b"a", b"1"), (b"b", b"22"))
    requested: list[int] = []
    real = RocksStore.get

    def get(store: RocksStore, family: Family, keys: list[bytes]) -> list[Found]:
        requested.append(len(keys))
        return real(store, family, keys)

    monkeypatch.setattr(RocksStore, "get", get)
    engine.warm(Family.RECORDS, [key(number) for number in range(20)])
    assert requested == [8, 8, 4]


def test_warm_ignores_errors_that_a_later_read_reports(engine: RocksEngine) -> None:
    engine.close(clean=False)
    engine.warm(Family.RECORDS, [b"a"])
    with pytest.raises(StorageFenced):
        engine.multi_get(Family.RECORDS, [b"a"])
