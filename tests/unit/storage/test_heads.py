"""Large records are read with one checksum, and their heads without the value."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.versions.record import (
    DamagedRecord,
    encode,
    metadata_of,
    verified_metadata,
    verify,
)
from kvnode.storage import heads
from kvnode.storage.engine import RocksEngine, open_engine
from kvnode.storage.port import StorageDamaged
from kvnode.storage.rocks import CHUNKS, RocksStore
from tests.support.stores import harm, newest, opened, put, put_staged
from tests.unit.core.builders import KEY, record, version

pytestmark = pytest.mark.slow

_SIZE = 100_000
OLD, NEW = (encode(KEY, record(version(dot, Random(dot).randbytes(_SIZE)))) for dot in ("b1", "b2"))
both_layouts = pytest.mark.parametrize("is_chunked", [False, True])


def store(engine: RocksEngine, data: bytes, is_chunked: bool) -> None:
    if is_chunked:
        put_staged(engine, KEY, data, head=len(data) - _SIZE)
    else:
        put(engine, (KEY, data))


def read(engine: RocksEngine) -> bytes:
    engine.warm(Family.RECORDS, [KEY])
    (found,) = engine.multi_get(Family.RECORDS, [KEY])
    assert isinstance(found, bytes)
    return found


@both_layouts
@pytest.mark.parametrize("by_range", [False, True])
def test_head_follows_every_change_of_a_record(
    path: Path, is_chunked: bool, by_range: bool
) -> None:
    with opened(path) as engine:
        store(engine, OLD, is_chunked)
        read(engine)
        assert verified_metadata(KEY, engine.heads([KEY])[KEY]) == metadata_of(OLD)
        store(engine, NEW, is_chunked)
        assert verified_metadata(KEY, engine.heads([KEY])[KEY]) == metadata_of(NEW)
        batch = WriteBatch()
        if by_range:
            batch.delete_range(Family.RECORDS, b"", None)
        else:
            batch.delete(Family.RECORDS, KEY)
        engine.write(batch)
        assert engine.heads([KEY]) == {}


@both_layouts
def test_flipped_value_fails_its_checksum_a_scan_and_a_compaction(
    path: Path, is_chunked: bool
) -> None:
    with opened(path) as engine:
        store(engine, OLD, is_chunked)
    engine = open_engine(path)
    try:
        assert read(engine) == OLD
        harm(newest(path, "*.blob"), "flipped")
        with pytest.raises(DamagedRecord):
            verify(KEY, read(engine))
        with pytest.raises(StorageDamaged):
            engine.scan(Family.RECORDS, b"", None, 1)
        rocks, family = engine._open_store(), CHUNKS if is_chunked else Family.RECORDS
        rocks.write([(family, b"\x00", b"first"), (family, b"\xff" * 8, b"last")])
        collecting = {
            "enable_blob_garbage_collection": "true",
            "blob_garbage_collection_age_cutoff": "1",
        }
        rocks.set_options(family, collecting)
        rocks._families[family].compact_range(None, None)
        with pytest.raises(StorageDamaged):
            put(engine, (b"no more", b"1"))
    finally:
        engine.close(clean=False)


@pytest.mark.parametrize("wrong", [None, OLD], ids=["absent", "outdated"])
def test_unverified_read_of_another_version_is_repeated_with_checksums(
    path: Path, monkeypatch: pytest.MonkeyPatch, wrong: bytes | None
) -> None:
    monkeypatch.setattr(RocksStore, "get_unverified", lambda *_: [wrong])
    with opened(path) as engine:
        put(engine, (KEY, NEW))
        assert [read(engine), read(engine)] == [NEW, NEW]


def test_least_recently_used_head_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heads, "HEADS_MAX", 2)
    known = heads.Heads()
    for name in (b"a", b"b", b"a", b"c"):
        known.note(name, OLD)
    assert [*known] == [b"a", b"c"]


def test_damaged_or_short_head_has_no_metadata() -> None:
    head = OLD[:-_SIZE]
    for at in range(len(head)):
        assert verified_metadata(KEY, head[:at]) is None
        assert verified_metadata(KEY, head[:at] + bytes([head[at] ^ 1]) + OLD[at + 1 : 256]) is None
