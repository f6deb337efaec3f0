"""A buffered large record is returned once, and never after it has been overwritten."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import TURN_BYTES
from kvnode.storage.engine import RocksEngine
from kvnode.storage.port import Found, ReadFailure, StorageDamaged
from kvnode.storage.read_ahead import ReadAhead
from kvnode.storage.rocks import BLOB_BYTES, RocksStore
from tests.support.stores import opened, put

pytestmark = pytest.mark.slow

LARGE = bytes(BLOB_BYTES)
OTHER = b"\1" * BLOB_BYTES


def _changed(key: bytes, value: bytes | None) -> WriteBatch:
    batch = WriteBatch()
    batch.changes.append((Family.RECORDS, key, value))
    return batch


def _emptied() -> WriteBatch:
    batch = WriteBatch()
    batch.delete_range(Family.RECORDS, b"a", b"b")
    return batch


def _read(ahead: ReadAhead, key: bytes, get: Callable[[], Found]) -> None:
    ahead.read([key], lambda _: [get()])


def test_only_large_records_are_buffered_and_each_is_returned_once() -> None:
    ahead = ReadAhead()
    _read(ahead, b"a", lambda: LARGE)
    _read(ahead, b"small", lambda: LARGE[1:])
    _read(ahead, b"absent", lambda: None)
    _read(ahead, b"bad", lambda: ReadFailure("a bad block"))
    assert [*ahead.places] == [b"a"]
    assert [ahead.take(b"a"), ahead.take(b"a"), ahead.take(b"small")] == [LARGE, None, None]


def test_read_error_is_raised_and_leaves_no_slot() -> None:
    def get() -> Found:
        raise StorageDamaged("a bad block")

    ahead = ReadAhead()
    with pytest.raises(StorageDamaged):
        _read(ahead, b"a", get)
    assert not ahead.places


@pytest.mark.parametrize("batch", [_changed(b"a", OTHER), _changed(b"a", None), _emptied()])
def test_write_during_or_after_a_read_invalidates_the_buffered_record(
    batch: WriteBatch,
) -> None:
    ahead = ReadAhead()

    def get() -> Found:
        ahead.forget(batch)
        return LARGE

    _read(ahead, b"a", get)
    assert ahead.take(b"a") is None
    _read(ahead, b"a", lambda: LARGE)
    ahead.forget(_changed(b"another", None))
    ahead.forget(batch)
    assert ahead.take(b"a") is None


def test_take_during_a_read_returns_nothing_and_discards_the_result() -> None:
    ahead = ReadAhead()

    def get() -> Found:
        assert ahead.take(b"a") is None
        return LARGE

    _read(ahead, b"a", get)
    assert ahead.take(b"a") is None


def test_buffer_size_is_bounded() -> None:
    ahead = ReadAhead()
    record = bytes(TURN_BYTES)
    for number in range(9):
        _read(ahead, b"%d" % number, lambda: record)
    assert [*ahead.places] == [b"0", b"1", b"2", b"3"]
    ahead.take(b"2")
    _read(ahead, b"8", lambda: record)
    assert ahead.take(b"8") == record


def test_multi_get_uses_the_buffered_record_instead_of_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requested: list[list[bytes]] = []
    with opened(tmp_path / "store") as engine:
        put(engine, (b"a", LARGE), (b"b", b"1"))
        engine.warm(Family.RECORDS, [b"a", b"b"])
        monkeypatch.setattr(RocksStore, "get", _noting(requested))
        assert engine.multi_get(Family.RECORDS, [b"b", b"a", b"c"]) == [b"1", LARGE, None]
        assert requested == [[b"b", b"c"]]
        assert engine.multi_get(Family.RECORDS, [b"a"]) == [LARGE]


def _noting(
    requested: list[list[bytes]],
) -> Callable[[RocksStore, Family, list[bytes]], list[Found]]:
    real = RocksStore.get

    def get(store: RocksStore, family: Family, keys: list[bytes]) -> list[Found]:
        requested.append(keys)
        return real(store, family, keys)

    return get


def test_engine_returns_the_latest_write_despite_read_ahead(tmp_path: Path) -> None:
    with opened(tmp_path / "store") as engine:
        put(engine, (b"a", LARGE))
        for change in (_changed(b"a", OTHER), _changed(b"a", None), _emptied()):
            engine.warm(Family.RECORDS, [b"a"])
            engine.write(change)
            assert engine.multi_get(Family.RECORDS, [b"a"]) == [
                change.changes[0][2] if change.changes else None
            ]
            put(engine, (b"a", LARGE))


def test_tidy_drops_unclaimed_records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.storage.engine._TIDY_EVERY_S", 0.0)
    with opened(tmp_path / "store") as engine:
        put(engine, (b"a", LARGE))
        engine.warm(Family.RECORDS, [b"a"])
        assert _kept(engine) == [b"a"]
        engine.tidy()
        assert _kept(engine) == []


def _kept(engine: RocksEngine) -> list[bytes]:
    return [*engine._ahead.places]
