"""What a node's memory store saves, and how it counts towards its limit."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.port import StorageFenced, scan_all

META, RECORDS = Family.META, Family.RECORDS


def opened(folder):
    return MemoryStore(
        folder / "state",
        lambda key: key.startswith(b"kept"),
        limit_bytes=4_000,
        reserve_bytes=1_000,
    )


def write(store, *changes, ranges=()):
    batch = WriteBatch()
    batch.changes.extend(changes)
    for each in ranges:
        batch.delete_range(*each)
    store.write(batch)


def contents(store):
    return [(family, *pair) for family in Family for pair in scan_all(store, family)]


def test_a_crash_leaves_only_the_kept_keys_of_the_last_flush(tmp_path):
    store = opened(tmp_path)
    write(store, (RECORDS, b"kept", b"v"), (META, b"other", b"v"))
    assert store.is_saved
    write(store, (META, b"kept1", b"1"), (META, b"kept2", b"2"), (META, b"kept3", b"3"))
    write(store, (META, b"kept2", None), ranges=[(META, b"kept3", b"kept4")])
    assert not store.is_saved
    store.flush()
    write(store, (META, b"kept1", b"late"))
    assert contents(opened(tmp_path)) == [(META, b"kept1", b"1")]


def test_a_corrupt_file_is_reported_as_damage(tmp_path):
    store, file = opened(tmp_path), tmp_path / "state"
    write(store, (META, b"kept", b"1"))
    store.close()
    file.write_bytes(file.read_bytes().replace(b'"31"', b'"32"'))
    store = opened(tmp_path)
    assert (contents(store), store.damage) == ([], (f"{file} does not match its checksum",))


def test_a_failed_save_fences_the_store(tmp_path):
    store = opened(tmp_path / "missing")
    write(store, (META, b"kept", b"1"))
    with pytest.raises(StorageFenced, match="cannot write"):
        store.flush()
    (tmp_path / "missing").mkdir()
    with pytest.raises(StorageFenced):
        store.flush()
    assert not store.is_saved


def test_a_store_beyond_its_limit_accepts_the_writes_that_free_it(tmp_path):
    store = opened(tmp_path)
    write(store, (RECORDS, b"a", bytes(5_000)), (RECORDS, b"b", b""))
    assert (store.is_full, store.is_exhausted, store.free_bytes) == (True, False, 0)
    write(store, (RECORDS, b"a", b"small"))
    assert not store.is_full
    write(store, (RECORDS, b"a", None), ranges=[(RECORDS, b"b", None)])
    assert store.free_bytes == 4_000


def test_a_store_far_beyond_its_limit_leaves_room_for_admitted_commands(tmp_path):
    store = opened(tmp_path)
    write(store, (RECORDS, b"a", bytes(100_000)))
    assert store.reserve_used == 0.5
