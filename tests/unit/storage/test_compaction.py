"""The compactor reclaims the space of deleted data, which RocksDB would otherwise keep."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from kvnode.core.base.batch import Change, Family
from kvnode.storage import compaction_policy
from kvnode.storage.compaction import CALM_POLLS, MERGED_FROM, Compactor
from kvnode.storage.compaction_policy import disk_bytes, free_bytes
from kvnode.storage.rocks import RocksStore, Tuning
from tests.support.stores import small_disk, wait_until

pytestmark = pytest.mark.slow

_MIB = 1 << 20


class FakeStore:
    """A fake store with large records and ten memtable entries, which records option changes."""

    def __init__(self) -> None:
        self.written = 0
        self.properties = {"num-entries-active-mem-table": 10}
        self.triggers: list[str] = []

    @property
    def families(self) -> Sequence[Family]:
        return [*Family]

    def int_property(self, family: Family, name: str) -> int:
        return self.properties.get(name, 0)

    def last_write(self) -> int:
        return self.written

    def count(self) -> int:
        return 20

    def size_bytes(self) -> int:
        return 100 << 20

    def set_options(self, family: Family, options: dict[str, str]) -> None:
        self.triggers.append(options["level0_file_num_compaction_trigger"])

    def write_out(self, family: Family) -> None:
        self.properties = {"num-running-flushes": 1}

    def write(self, changes: list[Change]) -> None:
        raise AssertionError(changes)


def test_idle_store_forces_compaction_until_it_has_finished(
    tmp_path: Path,
) -> None:
    store, compactor = FakeStore(), Compactor(tmp_path)
    for store.written in (1, 2):
        compactor.poll(store)
    assert store.triggers == []
    for _ in range(3):
        compactor.poll(store)
    assert store.triggers == ["1"]
    store.properties = {}
    compactor.poll(store)
    assert store.triggers == ["1", str(MERGED_FROM)]


def test_consecutive_range_deletions_share_one_compaction_unless_space_is_low(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Starting and stopping a forced compaction each stall the node."""
    store, compactor = FakeStore(), Compactor(tmp_path)
    store.properties = {}
    for _ in range(20):
        compactor.has_emptied = True
        compactor.poll(store)
    assert store.triggers == []
    for _ in range(CALM_POLLS):
        compactor.poll(store)
    assert store.triggers == ["1"]
    monkeypatch.setattr(compaction_policy, "free_bytes", lambda _: store.size_bytes() - 1)
    short, compactor = FakeStore(), Compactor(tmp_path)
    compactor.has_emptied = True
    compactor.poll(short)
    assert short.triggers == ["1"]


def test_write_ahead_log_of_deleted_records_is_removed_when_idle(tmp_path: Path) -> None:
    """A log stays on disk for as long as any column family has changes in it that are unflushed."""
    with closing(RocksStore(tmp_path / "store", tuning=Tuning())) as store:
        names = [b"%08d" % number for number in range(4_000)]
        store.write_blocking([(Family.TOMBSTONES, b"index", b"entry")])
        store.write_blocking([(Family.RECORDS, name, os.urandom(1_000)) for name in names])
        store.write_blocking([(Family.RECORDS, name, None) for name in names])
        (log,) = (tmp_path / "store").glob("*.log")

        def is_removed() -> bool:
            store.tidy()
            return not log.exists()

        wait_until(is_removed)


def test_range_deletion_is_compacted_even_on_a_large_disk(tmp_path: Path) -> None:
    """RocksDB counts a range deletion as one change, which would never trigger a compaction."""
    with closing(RocksStore(tmp_path / "store", tuning=Tuning(write_buffer=4 * _MIB))) as store:
        for first in range(0, 20_000, 1_000):
            names = [b"%08d" % number for number in range(first, first + 1_000)]
            store.write_blocking([(Family.RECORDS, name, os.urandom(1_000)) for name in names])
        store.write_blocking([], [(Family.RECORDS, b"", b"%08d" % 15_000)])

        def is_given_back() -> bool:
            store.tidy()
            return store.size_bytes() < 12 * _MIB

        wait_until(is_given_back)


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
            store.write_blocking([(Family.RECORDS, name, None) for name in names])
            wait_until(partial(_is_empty_after_tidying, store, disk))
    assert min(counts) > 0.9 * max(counts)


@pytest.mark.root
def test_space_of_values_replaced_by_smaller_ones_is_reclaimed_when_idle(tmp_path: Path) -> None:
    """This happens when tombstones replace values, and stay because a replica is down."""
    with small_disk(tmp_path / "disk", 64) as disk, closing(_store_on(disk)) as store:
        names = _fill(store, disk, 200_000)
        store.write_blocking([(Family.RECORDS, name, b"gone") for name in names])
        wait_until(partial(_is_empty_after_tidying, store, disk))


@pytest.mark.root
def test_deleting_half_of_the_records_leaves_half_of_the_disk_free(tmp_path: Path) -> None:
    """Every blob file still has live records, and there is no space to rewrite all of them at
    once.

    Collection may stop when a quarter of the files is garbage. The remaining 23 MiB of records
    then take less than 31 MiB.
    """
    with small_disk(tmp_path / "disk", 64) as disk, closing(_store_on(disk)) as store:
        names = _fill(store, disk, 200_000, leave=18 * _MIB)
        store.write_blocking([(Family.RECORDS, name, None) for name in names[::2]])

        def is_half_free() -> bool:
            store.tidy()
            return free_bytes(disk) > 32 << 20

        wait_until(is_half_free)
        kept = store.get(Family.RECORDS, names[1::2])
        assert {len(value) for value in kept if isinstance(value, bytes)} == {200_000}
        assert None not in kept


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
