"""The compactor reclaims the space of deleted data, which RocksDB would otherwise keep."""

from __future__ import annotations

import os
import time
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from random import Random

import pytest

from kvnode.core.base.batch import Family
from kvnode.storage import compaction_run
from kvnode.storage.compaction_policy import disk_bytes, free_bytes
from kvnode.storage.garbage import IDLE_POLLS
from kvnode.storage.layout import Layout
from kvnode.storage.port import StorageError
from kvnode.storage.rocks import RocksStore, Tuning
from tests.support.stores import small_disk, wait_until
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

_MIB = 1 << 20
_SMALL_BUFFERS = Tuning(write_buffer=_MIB, compaction=2 * _MIB)


@pytest.fixture
def store(tmp_path):
    with closing(RocksStore(tmp_path / "store", tuning=_SMALL_BUFFERS)) as opened:
        yield opened


def put(store, names, length, *, old_length=0):
    for name in names:
        store.write_blocking([(Family.RECORDS, name, os.urandom(length))], freed=old_length)


def delete(store, names, length):
    store.write_blocking(
        [(Family.RECORDS, name, None) for name in names], freed=length * len(names)
    )


def scattered(count, seed=0):
    chance = Random(seed)
    return [chance.randbytes(8) for _ in range(count)]


def compact(store):
    store.compactor.request()
    wait_until(lambda: store.compactor.progress().state != "running")
    return store.compactor.progress()


def wait_for_size(store, size):
    def has_shrunk():
        store.tidy()
        return store.size_bytes() < size

    wait_until(has_shrunk)


@pytest.mark.parametrize("length", long_except([2_000, 20_000, 200_000], 2_000, 200_000))
def test_deleted_values_are_reported_and_reclaimed_beside_many_small_ones(store, length):
    large = scattered(10 * _MIB // length)
    put(store, scattered(6_000, seed=1), 20)
    put(store, large, length)
    compact(store)
    delete(store, large[::2], length)
    store.compactor.garbage.measure(store)
    assert store.compactor.garbage.reclaimable == pytest.approx(5 * _MIB, rel=0.1)
    wait_for_size(store, 6 * _MIB)
    assert {len(value) for value in store.get(Family.RECORDS, large[1::2])} == {length}
    wait_until(lambda: store.compactor.garbage.reclaimable < _MIB // 10)


def test_the_reclaimable_bytes_of_compressed_records_are_those_on_disk(store):
    names = scattered(4_000)
    store.write_blocking([(Family.RECORDS, name, os.urandom(500) * 8) for name in names])
    compact(store)
    size = store.size_bytes()
    delete(store, names[::4], 4_000)
    store.compactor.garbage.measure(store)
    assert store.compactor.garbage.reclaimable == pytest.approx(size / 4, rel=0.15)


def test_overwritten_values_are_reclaimed_only_once_the_overwrites_end(store, caplog):
    caplog.set_level("INFO")
    names = scattered(50)
    put(store, names, 200_000)
    for at in range(3 * IDLE_POLLS):
        put(store, Random(at).sample(names, 5), 200_000, old_length=200_000)
        store.tidy()
    assert "compacted" not in caplog.text
    wait_for_size(store, 12 * _MIB)


def test_values_deleted_during_a_compaction_are_not_reported_once_it_has_freed_them(
    store, monkeypatch
):
    names = scattered(50)
    put(store, names, 200_000)
    compact(store)
    run = compaction_run.CompactionRun.run
    monkeypatch.setattr(
        compaction_run.CompactionRun,
        "run",
        lambda self: (delete(store, names[::2], 200_000), run(self)),
    )
    compact(store)
    assert store.compactor.garbage.reclaimable < _MIB // 10


def test_a_restart_does_not_forget_what_was_deleted(tmp_path):
    names = scattered(500)
    with closing(RocksStore(tmp_path, tuning=Tuning())) as store:
        put(store, names, 20_000)
        compact(store)
        store.write_blocking([(Family.RECORDS, name, b"") for name in names[:200]], freed=4_000_000)
        store.compactor.garbage.measure(store)
    with closing(RocksStore(tmp_path, tuning=Tuning())) as store:
        wait_for_size(store, 7 * _MIB)


@pytest.mark.parametrize("text", [b"", b"1", b"\xff 2", b"1 2 3"])
def test_unreadable_counts_start_from_zero(tmp_path, text):
    (tmp_path / "kvnode-garbage").write_bytes(text)
    with closing(RocksStore(tmp_path, tuning=Tuning())) as store:
        store.tidy()
        assert store.compactor.garbage.reclaimable == 0


def test_write_ahead_log_of_deleted_records_is_removed_when_idle(tmp_path):
    """A log stays on disk for as long as any column family has changes in it that are unflushed."""
    with closing(RocksStore(tmp_path, tuning=Tuning())) as store:
        names = scattered(4_000)
        store.write_blocking([(Family.TOMBSTONES, b"index", b"entry")])
        put(store, names, 1_000)
        delete(store, names, 1_000)
        (log,) = tmp_path.glob("*.log")

        def is_removed():
            store.tidy()
            return not log.exists()

        wait_until(is_removed)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("length", [2_000, 200_000])
def test_the_space_of_a_deleted_range_is_reclaimed(tmp_path, length, restarts):
    store = RocksStore(tmp_path, tuning=_SMALL_BUFFERS)
    put(store, scattered(12 * _MIB // length), length)
    compact(store)
    store.write_blocking([], [(Family.RECORDS, b"\x40", b"\xa0")])
    if restarts:
        store.close()
        store = RocksStore(tmp_path, tuning=_SMALL_BUFFERS)
    with closing(store):
        wait_for_size(store, 9 * _MIB)


def test_a_deleted_range_rewrites_only_the_tables_that_overlap_it(store):
    put(store, scattered(6_000), 2_000)
    compact(store)
    before, size = Layout(store, Family.RECORDS).last_tables(), store.size_bytes()
    files = {*Path(store._db.path()).glob("*.sst")}
    store.write_blocking([], [(Family.RECORDS, b"", b"\x08")])
    wait_for_size(store, size - 200_000)
    assert len(before) > 4
    assert sum(not file.exists() for file in files) <= 2


def test_blob_files_are_rewritten_only_after_the_last_of_many_deleted_ranges(store):
    put(store, scattered(120), 100_000)
    compact(store)
    files = {file.number for file in Layout(store, Family.RECORDS).blob_files()}
    for first in range(0, 96, 4):
        store.write_blocking([], [(Family.RECORDS, bytes([first]), bytes([first + 4]))])
        store.tidy()
        time.sleep(0.05)
    assert {file.number for file in Layout(store, Family.RECORDS).blob_files()} <= files
    wait_for_size(store, 9 * _MIB)


def test_a_requested_compaction_works_in_steps_and_keeps_every_value(store, monkeypatch):
    monkeypatch.setattr(compaction_run, "_BLOBS_PER_TABLE_BYTE", 0)
    small, large = scattered(3_000), scattered(60, seed=1)
    put(store, small, 2_000)
    put(store, large, 100_000)
    delete(store, small[::2] + large[::2], 0)  # Nothing reports these sizes.
    progress = compact(store)
    assert (progress.state, progress.done_bytes) == ("done", progress.total_bytes)
    assert store.size_bytes() < 6_400_000
    assert None not in store.get(Family.RECORDS, small[1::2] + large[1::2])


def test_a_compaction_without_enough_free_space_fails_and_says_so(store, monkeypatch):
    put(store, scattered(1_000), 2_000)
    compact(store)
    monkeypatch.setattr(compaction_run, "free_bytes", lambda _: 1_000)
    progress = compact(store)
    assert progress.state == "failed"
    assert "1,000 are free" in progress.why


def test_a_store_closes_during_a_compaction_and_keeps_its_data(tmp_path):
    names = scattered(200)
    for length in (100_000, 20_000, 50_000):
        with closing(RocksStore(tmp_path, tuning=_SMALL_BUFFERS)) as store:
            put(store, names, length)
            store.compactor.request()
            put(store, [b"last"], length)
        with closing(RocksStore(tmp_path, tuning=_SMALL_BUFFERS)) as store:
            assert {*map(len, store.get(Family.RECORDS, [*names, b"last"]))} == {length}


@pytest.mark.root
@pytest.mark.parametrize("length", [2_000, 200_000])
def test_disk_regains_its_space_each_time_it_is_filled_and_emptied(
    tmp_path: Path, length: int
) -> None:
    """Nothing is written after the deletes."""
    with small_disk(tmp_path / "disk", 64) as disk, closing(_store_on(disk)) as store:
        counts = []
        for _ in range(3):
            names = _fill(store, disk, length)
            counts.append(len(names))
            delete(store, names, length)
            wait_until(partial(_is_empty_after_tidying, store, disk))
    assert min(counts) > 0.9 * max(counts)


@pytest.mark.root
def test_space_of_values_replaced_by_smaller_ones_is_reclaimed_when_idle(tmp_path: Path) -> None:
    """This happens when tombstones replace values, and stay because a replica is down."""
    with small_disk(tmp_path / "disk", 64) as disk, closing(_store_on(disk)) as store:
        names = _fill(store, disk, 200_000)
        store.write_blocking(
            [(Family.RECORDS, name, b"gone") for name in names], freed=200_000 * len(names)
        )
        wait_until(partial(_is_empty_after_tidying, store, disk))


@pytest.mark.root
def test_deleting_half_of_the_records_leaves_half_of_the_disk_free(tmp_path: Path) -> None:
    """Every blob file still has live records, and there is no space to rewrite all of them at
    once.
    """
    with small_disk(tmp_path / "disk", 64) as disk, closing(_store_on(disk)) as store:
        names = _fill(store, disk, 200_000, leave=18 * _MIB)
        delete(store, names[::2], 200_000)

        def is_half_free() -> bool:
            store.tidy()
            return free_bytes(disk) > 32 << 20

        wait_until(is_half_free)
        kept = store.get(Family.RECORDS, names[1::2])
        assert {len(value) for value in kept if isinstance(value, bytes)} == {200_000}
        assert None not in kept


@pytest.mark.root
def test_a_store_that_is_larger_than_the_free_space_is_compacted_after_scattered_deletes(tmp_path):
    """The deletes form one small table that spans all keys."""
    with small_disk(tmp_path / "disk", 256) as disk, closing(_store_on(disk)) as store:
        names = _fill(store, disk, 10_000, leave=64 * _MIB)
        assert compact(store).state == "done"
        size = store.size_bytes()
        delete(store, names[::5], 10_000)
        assert compact(store).state == "done"
        assert store.size_bytes() < 0.85 * size
        put(store, [b"k"], 1)


@pytest.mark.root
def test_a_compaction_that_must_rewrite_more_at_once_than_is_free_does_not_begin(tmp_path):
    """The last level is small, and level 0 holds nearly all data."""
    tuning = Tuning(write_buffer=8 * _MIB, compaction=_MIB)
    with (
        small_disk(tmp_path / "disk", 64) as disk,
        closing(RocksStore(disk, tuning=tuning)) as store,
    ):
        store.set_options(Family.RECORDS, {"disable_auto_compactions": "true"})
        put(store, scattered(3_600), 10_000)
        wait_until(partial(_is_idle, store))
        assert "are free" in compact(store).why
        put(store, [b"k"], 1)


@pytest.mark.root
def test_a_compaction_that_runs_out_of_space_raises_an_error(tmp_path):
    with small_disk(tmp_path / "disk", 64) as disk:
        store = RocksStore(disk, tuning=Tuning(write_buffer=8 * _MIB))
        store.set_options(Family.RECORDS, {"disable_auto_compactions": "true"})
        put(store, scattered(3_600), 10_000)
        errors = store._background_errors()
        with pytest.raises(StorageError):
            store.compact(Family.RECORDS, None, None)
        assert store._background_errors() > errors
        with suppress(StorageError):
            store.close()


def _store_on(disk: Path) -> RocksStore:
    return RocksStore(disk / "store", tuning=Tuning().fit(disk_bytes(disk)))


def _fill(store: RocksStore, disk: Path, length: int, *, leave: int = 16 * _MIB) -> list[bytes]:
    """Write records until only `leave` bytes of the disk are free, and return their keys."""
    names: list[bytes] = []
    while free_bytes(disk) > leave:
        some = [b"%08d" % number for number in range(len(names), len(names) + 200_000 // length)]
        store.write_blocking([(Family.RECORDS, name, os.urandom(length)) for name in some])
        names += some
        # Records take their space twice while they are being flushed or compacted.
        wait_until(partial(_is_idle, store))
    return names


def _is_idle(store: RocksStore) -> bool:
    work = ("num-immutable-mem-table", "num-running-flushes", "num-running-compactions")
    return not any(store.int_property(Family.RECORDS, name) for name in work)


def _is_empty_after_tidying(store: RocksStore, disk: Path) -> bool:
    store.tidy()
    return free_bytes(disk) > 60 << 20
