"""How RocksDB behaves on damaged, failing and full disks, and how the engine handles that."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
import rocksdict

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.storage.damage import has_loss
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.engine import open_engine
from kvnode.storage.old_stores import old_stores
from kvnode.storage.port import ReadFailure, StorageDamaged, StorageFenced, StorageFull
from kvnode.storage.rocks import BLOB_BYTES, COLUMNS, RocksStore, Tuning
from kvnode.storage.wal_tail import tail_of
from tests.support.processes import syncfault
from tests.support.stores import (
    COUNT,
    copy_live,
    copy_of_live_log,
    flip_bit,
    garble,
    harm,
    key,
    make_large,
    make_table,
    newest,
    opened,
    put,
    records,
    run_child,
    small_disk,
    split_log,
    wait_until,
)

pytestmark = pytest.mark.slow

_CHILDREN = "tests.unit.storage.children"


# --- damaged logs ---------------------------------------------------------------------------------


def _open_in_mode(path: Path, mode: rocksdict.DBRecoveryMode | None) -> int:
    options = rocksdict.Options(raw_mode=True)
    if mode is not None:
        options.set_wal_recovery_mode(mode)
    families = {name: rocksdict.Options(raw_mode=True) for name in COLUMNS.values()}
    store = rocksdict.Rdict(str(path), options, column_families=families)
    try:
        return len(list(store.get_column_family("records").keys()))
    finally:
        store.close()


def test_a_damaged_log_loses_only_the_damaged_write_and_a_copy_is_kept(path: Path) -> None:
    log = copy_of_live_log(path, writes=100)
    garble(log, log.read_bytes().index(key(50)))
    content = log.read_bytes()
    for _ in range(2):  # The repaired log looks healthy, so the loss is recorded first.
        with opened(log.parent) as engine:
            assert [*records(engine)] == [key(number) for number in range(100) if number != 50]
            assert has_loss(engine.damage)
    assert (old_stores(log.parent)[0] / log.name).read_bytes() == content
    with opened(log.parent) as engine:
        engine.forget_damage()
    with opened(log.parent) as engine:
        assert engine.damage == ()


@pytest.mark.parametrize("pattern", ["*.log", "MANIFEST-*", "CURRENT"])
def test_one_flipped_bit_in_a_log_or_the_manifest_costs_nothing(path: Path, pattern: str) -> None:
    store = copy_of_live_log(path, writes=10).parent
    file = newest(store, pattern)
    content = file.read_bytes()
    flip_bit(file, len(content) // 2)
    with opened(store) as engine:
        assert (len(records(engine)), engine.damage) == (10, ())


def test_rocksdb_default_recovery_mode_silently_accepts_a_damaged_log(path: Path) -> None:
    """It drops everything after a flipped bit. The mode that kvnode uses tolerates only a torn
    end.
    """
    log = copy_of_live_log(path, writes=100)
    flip_bit(log, log.stat().st_size // 2)
    with pytest.raises(Exception, match=r"^Corruption"):
        _open_in_mode(log.parent, rocksdict.DBRecoveryMode.tolerate_corrupted_tail_records())
    assert 0 < _open_in_mode(log.parent, None) < 100


def test_log_truncated_in_its_last_record_opens_without_damage(path: Path) -> None:
    """Nothing in a torn end was acknowledged."""
    log = copy_of_live_log(path, writes=4, value=b"v")
    content = log.read_bytes()
    record = len(content) // 4
    for cut in range(len(content) - record, len(content)):
        target = path.parent / f"cut-{cut}"
        shutil.copytree(log.parent, target)
        (target / log.name).write_bytes(content[:cut])
        with opened(target) as engine:
            assert engine.damage == (), f"cut at {cut}"
            assert sorted(records(engine)) == [key(number) for number in range(3)], f"at {cut}"


def test_large_record_truncated_at_a_block_boundary_is_dropped_without_damage(path: Path) -> None:
    log = copy_of_live_log(path, writes=2, value=b"v" * 100_000)
    content = log.read_bytes()
    block = 32_768
    edges = [block * number for number in range(4, len(content) // block + 1)]
    for cut in [edge + offset for edge in edges for offset in (-7, -1, 0, 1, 7)]:
        target = path.parent / f"cut-{cut}"
        shutil.copytree(log.parent, target)
        (target / log.name).write_bytes(content[:cut])
        with opened(target) as engine:
            assert engine.damage == (), f"cut at {cut}"
            assert list(records(engine)) == [key(0)], f"cut at {cut}"


def test_corrupt_last_record_is_reported_and_is_the_only_loss(path: Path) -> None:
    """A full-length record with a wrong byte may be torn or may have been synced, so it is
    damage.
    """
    log = copy_of_live_log(path, writes=10)
    garble(log, log.stat().st_size - 10)
    with opened(log.parent) as engine:
        assert len(engine.damage) == 1
        assert len(records(engine)) == 9


def test_truncated_older_log_is_missed_by_rocksdb_but_found_by_tail_check(
    path: Path,
) -> None:
    """RocksDB treats it as a torn end, so kvnode checks the logs' sequence numbers before
    opening.
    """
    log = copy_of_live_log(path, writes=9)
    split_log(log, 4, of=9)
    os.truncate(log, log.stat().st_size * 3 // 4)
    assert log.name in tail_of(log.parent).missing
    with opened(log.parent) as engine:
        assert engine.damage == ()
        assert list(records(engine)) == [key(number) for number in range(9) if number != 3]


def test_no_family_is_ahead_of_another_after_a_damaged_log(path: Path) -> None:
    """Without atomic flush, the store would fail to open with "SST file is ahead of WALs"."""
    engine = open_engine(path, tuning=Tuning(write_buffer=256 << 10))
    for number in range(60):
        batch = WriteBatch()
        batch.put(Family.RECORDS, key(number), bytes(5_000))
        batch.put(Family.FLOORS, key(number), b"seen")
        engine.write(batch)
    engine.flush()
    assert engine._store is not None
    store = engine._store
    # One memtable is full, and RocksDB flushes it in a background thread.
    wait_until(lambda: store.int_property(Family.RECORDS, "num-files-at-level0") == 1)
    copy = copy_live(path)
    engine.close(clean=False)
    for log in copy.glob("*.log"):
        garble(log, log.stat().st_size // 2)
    with opened(copy) as engine:
        assert engine.damage
        node_clock = engine.scan(Family.FLOORS, b"", None, 1_000)
        assert 40 < len(node_clock) < 60
        assert [name for name, _ in node_clock] == sorted(records(engine))


# --- damaged tables -------------------------------------------------------------------------------


def test_a_bad_block_fails_compaction_and_then_every_write(bad_block: Path) -> None:
    """A node therefore stops at the first bad block, and rebuilds its store."""
    engine = open_engine(bad_block)
    put(engine, (key(0), b"new"), (key(COUNT), b"new"))
    assert engine._store is not None
    engine._store._families[Family.RECORDS].compact_range(None, None)
    with pytest.raises(StorageDamaged):
        put(engine, (b"no more", b"1"))
    with pytest.raises(StorageFenced):
        put(engine, (b"no more", b"1"))
    assert engine.multi_get(Family.RECORDS, [key(0), b"no more"]) == [b"new", None]
    engine.close(clean=False)


@pytest.mark.parametrize("damage", ["cut", "missing"])
def test_truncated_or_missing_table_fails_the_opening_with_its_name(
    path: Path, damage: str
) -> None:
    """Opening does not notice this for blob files. The seal or a failed read detects that case."""
    table = make_table(path, COUNT)
    if damage == "cut":
        table.write_bytes(table.read_bytes()[: table.stat().st_size // 2])
    else:
        table.unlink()
    with pytest.raises(StorageDamaged, match=table.name):
        open_engine(path)


def test_store_without_current_file_is_rejected_because_rocksdb_would_wipe_it(
    path: Path,
) -> None:
    table = make_table(path, COUNT)
    (path / "CURRENT").unlink()
    for log in path.glob("*.log"):  # RocksDB notices by itself if a log remains
        log.unlink()
    with pytest.raises(StorageDamaged, match="CURRENT"):
        open_engine(path)
    assert table.exists()
    store = RocksStore(path, tuning=Tuning())
    assert store.scan(Family.RECORDS, b"", None, 1) == []
    store.close()
    assert not table.exists()


def test_truncated_manifest_is_missed_by_rocksdb_but_breaks_the_seal(
    tmp_path: Path,
) -> None:
    """The manifest then describes an older store, and RocksDB deletes the newer tables."""
    folder = DataDirectory.open(tmp_path / "n1", cluster_id="c", node_id="n1")
    engine = open_engine(folder.store_path)
    put(engine, *((key(number), bytes(100)) for number in range(COUNT)))
    engine.close()
    folder.mark_clean_stop()
    (manifest,) = folder.store_path.glob("MANIFEST-*")
    quiet = 0
    for size in range(manifest.stat().st_size - 1, 0, -20):
        copy = tmp_path / f"cut{size}"
        shutil.copytree(folder.store_path, copy)
        os.truncate(copy / manifest.name, size)
        with suppress(StorageDamaged), opened(copy) as engine:
            quiet += len(records(engine)) < COUNT and not engine.damage
    assert quiet > 0, "it was told, or nothing was missing"
    os.truncate(manifest, manifest.stat().st_size - 1)
    assert manifest.name in folder.changed_files()
    folder.close()


def test_salvage_opening_reads_the_data_outside_a_missing_table(path: Path) -> None:
    """With `paranoid_checks` off, the store opens without the table. Only a rebuild uses that."""
    with opened(path) as engine:
        batch = WriteBatch()
        batch.put(Family.META, b"fact", b"kept")
        engine.write(batch)
        put(engine, (key(1), b"lost"))
    for table in path.glob("*.sst"):
        if b"lost" in table.read_bytes():
            table.unlink()
    with pytest.raises(StorageDamaged, match=r"\.sst"):
        open_engine(path)
    store = RocksStore(path, tuning=Tuning(), read_only=True, is_salvage=True)
    assert store.get(Family.META, [b"fact"]) == [b"kept"]
    with pytest.raises(StorageDamaged):
        store.get(Family.RECORDS, [key(1)])
    assert store.scan_readable(Family.RECORDS, b"", None, 9)[1] is not None
    store.close()


def test_rocksdb_repair_discards_most_of_the_data(bad_block: Path) -> None:
    options = rocksdict.Options(raw_mode=True)
    rocksdict.Rdict.repair(str(bad_block), options)
    left = rocksdict.Rdict.list_cf(str(bad_block), options)
    families = {name: rocksdict.Options(raw_mode=True) for name in left}
    store = rocksdict.Rdict(str(bad_block), options, column_families=families)
    counts = [len(list(store.get_column_family(name).keys())) for name in left]
    store.close()
    assert sum(counts) < COUNT // 2


@pytest.mark.parametrize("damage", ["flipped", "cut", "missing"])
def test_unreadable_large_record_is_reported_as_damage_not_as_absent(
    path: Path, damage: str
) -> None:
    large, pairs = make_large(path, 10)
    harm(large, damage)
    # RocksDB opens such a store without an error, so the reads must report it.
    with opened(path) as engine:
        found = dict(zip(pairs, engine.multi_get(Family.RECORDS, list(pairs)), strict=True))
    bad = {name for name, value in found.items() if isinstance(value, ReadFailure)}
    assert len(bad) == (1 if damage == "flipped" else 10)
    assert all(len(pairs[name]) == BLOB_BYTES for name in bad)
    assert all(value.is_damage for value in found.values() if isinstance(value, ReadFailure))
    assert {name: value for name, value in found.items() if name not in bad} == {
        name: value for name, value in pairs.items() if name not in bad
    }


# --- failing and full disks -----------------------------------------------------------------------


@pytest.mark.skipif(not syncfault.is_supported(), reason=syncfault.NEEDED)
def test_no_write_becomes_durable_after_a_failed_sync(path: Path) -> None:
    child = run_child(f"{_CHILDREN}:meet_failing_sync", path)
    assert child.returncode == 0, child.stderr
    seen, is_found, durable, fenced = json.loads(child.stdout)
    assert [line.split(":")[0] for line in seen] == ["StorageFenced"] * 3
    assert "Input/output error" in fenced
    assert is_found == [True, True]
    assert durable == 1
    with opened(path) as engine:
        # The write that the failed sync covered may or may not have survived.
        assert records(engine).keys() - {b"during"} == {b"before"}


@pytest.mark.root
def test_writes_are_rejected_below_the_reserve_and_resume_when_space_is_freed(
    tmp_path: Path,
) -> None:
    """RocksDB would keep failing after space is freed, so it must never see a full disk."""
    with small_disk(tmp_path / "disk", 16) as disk:
        ballast = disk / "ballast"
        engine = open_engine(disk / "store")
        put(engine, (b"a", b"1"))
        ballast.write_bytes(bytes(13 << 20))
        engine.flush()
        engine.tidy()
        is_full = engine.is_full
        assert is_full
        is_exhausted = engine.is_exhausted
        assert not is_exhausted
        put(engine, (b"delete", b"goes on"))
        with ballast.open("ab") as more:
            more.write(bytes(1 << 20))
        engine.flush()
        engine.tidy()
        assert engine.is_exhausted
        with pytest.raises(StorageFull, match="reserve"):
            put(engine, (b"b", b"1"))
        assert engine.multi_get(Family.RECORDS, [b"a", b"b"]) == [b"1", None]
        ballast.unlink()
        is_full = engine.is_full
        assert not is_full
        put(engine, (b"b", b"1"))
        assert engine.flush() == engine.written
        engine.close()


@pytest.mark.root
def test_startup_may_use_the_reserved_space(tmp_path: Path) -> None:
    """Otherwise a node that kept accepting deletes on a full disk could not be restarted."""
    with small_disk(tmp_path / "disk", 16) as disk:
        open_engine(disk / "store").close()
        (disk / "ballast").write_bytes(bytes(14 << 20))
        engine = open_engine(disk / "store", is_start=True)
        put(engine, (b"start", b"2"))
        engine.end_start(1 << 30)
        with pytest.raises(StorageFull, match="reserve"):
            put(engine, (b"a", b"1"))
        engine.close()


@pytest.mark.root
def test_really_full_disk_fences_the_engine_until_it_is_reopened(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", 16) as disk:
        # The buffers are larger than the disk, so the log fills it before any flush.
        engine = open_engine(disk / "store", tuning=Tuning(), min_free_bytes=0)
        written = 0
        with pytest.raises(StorageFull, match="No space left"):
            while written < 100:
                put(engine, (key(written), bytes(1 << 20)))
                written += 1
        for attempt in (engine.flush, lambda: put(engine, (b"small", b""))):
            with pytest.raises(StorageFenced):
                attempt()
        assert engine.multi_get(Family.RECORDS, [key(0)]) == [bytes(1 << 20)]
        engine.close(clean=False)
        with opened(disk / "store") as engine:
            assert set(records(engine)) == {key(number) for number in range(written)}
