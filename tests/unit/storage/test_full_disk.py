"""Whatever the engine admits, the disk keeps the space to flush and to compact it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.storage.compaction_policy import free_bytes
from kvnode.storage.engine import RocksEngine, open_engine
from kvnode.storage.port import StorageFull
from tests.support.stores import small_disk, wait_until
from tests.support.tiers import long_except

pytestmark = [pytest.mark.slow, pytest.mark.root]

_BATCH_BYTES = 120_000
_WORK = ("num-immutable-mem-table", "num-running-compactions", "compaction-pending")


@pytest.mark.parametrize("length", long_except([100, 1_200, 60_000], 1_200))
@pytest.mark.parametrize("mebibytes", long_except([64, 100, 256], 100))
def test_deleting_scattered_keys_frees_a_full_disk(tmp_path, mebibytes, length):
    """The keys are random, so each table of level 0 overlaps the whole next level."""
    with _engine_on_disk(tmp_path, mebibytes) as engine:
        names = _fill(engine, length)
        assert engine.size_bytes() > 0.6 * (mebibytes << 20)
        kept, doomed = names[::3], [name for at, name in enumerate(names) if at % 3]
        while doomed:
            left = _delete(engine, doomed, length)
            assert len(left) < len(doomed)
            doomed = left
            _compact(engine)
        assert not engine.is_full
        assert {*map(len, engine.multi_get(Family.RECORDS, kept))} == {length}


@pytest.mark.parametrize("length", long_except([1_200, 60_000], 1_200))
def test_a_store_that_has_used_all_of_its_reserve_can_be_compacted(tmp_path, length):
    with _engine_on_disk(tmp_path, 64) as engine:
        _delete(engine, _fill(engine, length)[::3], length)
        with pytest.raises(StorageFull, match="in reserve"):
            _fill(engine, length, uses_reserve=True)
        _compact(engine)
        assert not engine.is_exhausted


@pytest.mark.parametrize("min_free_bytes", [1 << 20, 16 << 20])
def test_writes_are_refused_before_level_0_outgrows_the_free_space(tmp_path, min_free_bytes):
    """RocksDB's compactions have fallen behind, as they do under a heavy load."""
    with _engine_on_disk(tmp_path, 64) as engine:
        engine.end_start(min_free_bytes)
        store = engine._open_store()
        store.set_options(Family.RECORDS, {"disable_auto_compactions": "true"})
        with pytest.raises(StorageFull, match="in reserve"):
            _fill(engine, 1_200, uses_reserve=True, waits_for=_WORK[:1])
        store.set_options(Family.RECORDS, {"disable_auto_compactions": "false"})
        _compact(engine)
        assert not engine.is_full


def test_a_store_that_is_opened_with_less_than_its_reserve_accepts_deletes(tmp_path):
    """An earlier release reserved only `min_free_bytes`."""
    with small_disk(tmp_path / "disk", 100) as disk:
        with closing(open_engine(disk / "store")) as engine:
            names = _fill(engine, 1_200)
            _compact(engine)
        (disk / "filler").write_bytes(bytes(free_bytes(disk) - (10 << 20)))
        with closing(open_engine(disk / "store", min_free_bytes=10 << 20)) as engine:
            assert engine.is_full
            assert not _delete(engine, names[:1_000], 1_200)


@contextmanager
def _engine_on_disk(path: Path, mebibytes: int) -> Iterator[RocksEngine]:
    with (
        small_disk(path / "disk", mebibytes) as disk,
        closing(open_engine(disk / "store")) as engine,
    ):
        yield engine
        assert engine._open_store()._background_errors() == 0


def _fill(
    engine: RocksEngine, length: int, *, uses_reserve: bool = False, waits_for: tuple = _WORK
) -> list[bytes]:
    """Put values under random keys until the disk is full, and return the keys."""
    chance, names = Random(uses_reserve), []
    while uses_reserve or not engine.is_full:
        batch = WriteBatch()
        for _ in range(_BATCH_BYTES // length):
            names.append(chance.randbytes(16))
            batch.put(Family.RECORDS, names[-1], b"v" + chance.randbytes(length - 1))
        _write(engine, batch, waits_for)
    return names


def _delete(engine: RocksEngine, names: list[bytes], length: int) -> list[bytes]:
    """Replace values with tombstones, as a node does, and return the keys that were refused."""
    chance = Random(2)
    for at in range(0, len(names), 500):
        if engine.is_exhausted:
            return names[at:]
        batch = WriteBatch()
        for name in names[at : at + 500]:
            batch.put(Family.RECORDS, name, b"t" + chance.randbytes(length // 20))
            batch.put(Family.TOMBSTONES, name, b"")
            batch.freed += length
        _write(engine, batch)
    return []


def _write(engine: RocksEngine, batch: WriteBatch, waits_for: tuple = _WORK) -> None:
    """Write a batch, and wait for the background work, so that no result depends on timing."""
    store = engine._open_store()
    engine.write(batch)
    wait_until(
        lambda: (
            store._background_errors() > 0
            or not any(store.int_property(one, name) for one in Family for name in waits_for)
        )
    )
    engine._measure_free()  # `tidy` would also start compactions, depending on the time.


def _compact(engine: RocksEngine) -> None:
    engine.compactor.request()
    wait_until(lambda: engine.compactor.progress().state != "running")
    assert engine.compactor.progress().why == ""
    engine._measure_free()
