"""No call of the storage engine leaves memory allocated, whatever it finds."""

from __future__ import annotations

import random
from contextlib import closing, suppress

import pytest

from kvnode.core.base.batch import Family
from kvnode.storage.engine import open_engine
from kvnode.storage.port import ReadFailure, StorageError
from kvnode.storage.rocks import BLOB_BYTES
from tests.support import allocations
from tests.support.allocations import leaked_per_call
from tests.support.stores import COUNT, flip_bit, key, make_table, opened, put, put_staged

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not allocations.is_supported(), reason=allocations.UNSUPPORTED),
]

RECORDS = Family.RECORDS
KEYS = {
    "absent": key(1) + b"x",
    "deleted": key(2),
    "in the memtable": b"new",
    "cached": key(1),
    "on disk": key(COUNT // 2),
    "blob": b"blob",
    "chunked": b"chunked",
}
CALLS = {
    "scan": lambda store: store.scan(RECORDS, key(1), None, 2),
    "bounded scan": lambda store: store.scan(RECORDS, key(1), key(9), 2),
    "reverse scan": lambda store: store.scan(RECORDS, key(1), key(9), 2, is_reverse=True),
    "properties": lambda store: (store.size_bytes(), store.is_resident(), store.last_write()),
    "batch": lambda store: store.write([]),
    "sync": lambda store: store.sync(),
    "tidy": lambda store: store.tidy(),
}


@pytest.fixture(scope="module", params=["without chunks", "with chunks"])
def engine(request, tmp_path_factory):
    """Provide an engine that has the records of `KEYS`, and has cached only part of its files."""
    path = tmp_path_factory.mktemp("leaks") / "store"
    make_table(path, COUNT)
    with closing(open_engine(path)) as engine:
        put(engine, (KEYS["blob"], random.Random(1).randbytes(2 * BLOB_BYTES)))
    with opened(path) as engine:
        if request.param == "with chunks":
            put_staged(engine, KEYS["chunked"], b"v" * 70_000)
        engine._open_store().write([(RECORDS, KEYS["deleted"], None), (RECORDS, b"new", b"v")])
        engine.warm(RECORDS, [KEYS["cached"]])
        assert engine.cold(RECORDS, [KEYS["cached"], KEYS["on disk"]]) == [KEYS["on disk"]]
        yield engine


@pytest.mark.parametrize("kind", KEYS)
def test_the_check_for_cold_keys_leaks_nothing(engine, kind):
    assert leaked_per_call(lambda: engine.cold(RECORDS, [KEYS[kind]])) < 4
    assert not engine._is_resident


@pytest.mark.parametrize("kind", [kind for kind in KEYS if kind != "on disk"])
def test_a_read_leaks_nothing(engine, kind):
    assert leaked_per_call(lambda: engine._open_store().get(RECORDS, [KEYS[kind]]), 200) < 4


@pytest.mark.parametrize("name", CALLS)
def test_a_call_of_the_store_leaks_nothing(engine, name):
    assert leaked_per_call(lambda: CALLS[name](engine._open_store()), 200) < 4


def test_reads_of_a_damaged_block_leak_nothing(tmp_path):
    table = make_table(tmp_path / "store", COUNT)
    flip_bit(table, table.stat().st_size // 2)
    with opened(tmp_path / "store") as engine:
        keys = [key(number) for number in range(0, COUNT, 5)]
        found = zip(keys, engine.multi_get(RECORDS, keys), strict=True)
        damaged = next(name for name, value in found if isinstance(value, ReadFailure))

        def read():
            engine.cold(RECORDS, [damaged])
            engine.multi_get(RECORDS, [damaged])
            with suppress(StorageError):
                engine._open_store().scan(RECORDS, damaged, None, 1)

        assert leaked_per_call(read) < 4


def test_rocksdict_leaks_when_asked_for_the_value_of_an_absent_key(engine):
    """If this fails after an upgrade of rocksdict, `RocksStore.peek` needs only one lookup."""
    may_exist = engine._open_store()._families[RECORDS].key_may_exist
    assert leaked_per_call(lambda: may_exist(KEYS["absent"], True)) >= 16
