"""The costs that `kvnode.storage.port` promises, counted in executed lines and freed values.

The counts cover an engine's Python code, and not the work inside RocksDB.
"""

import sys

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import encode_key
from kvnode.storage.block_map import BLOCK_KEYS
from kvnode.storage.engine import open_engine
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.port import scan_all

pytestmark = pytest.mark.slow

RECORDS = Family.RECORDS
KEYS = sorted(encode_key("default", b"%d" % number) for number in range(60 * BLOCK_KEYS))
LINES_MAX = len(KEYS) // 3
"""A call that visits every key needs several times as many lines."""


def in_memory(folder):
    return MemoryStore(folder / "state", lambda _: False, limit_bytes=1 << 30, reserve_bytes=1)


def write(engine, changes=(), ranges=()):
    batch = WriteBatch()
    batch.changes, batch.ranges = [*changes], [*ranges]
    engine.write(batch)


def lines_of(call):
    count, previous = 0, sys.gettrace()

    def trace(_frame, event, _argument):
        nonlocal count
        count += event == "line"
        return trace

    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(previous)
    return count


@pytest.mark.parametrize("family", [RECORDS, Family.META, Family.HINTS])
@pytest.mark.parametrize("opened", [in_memory, open_engine])
def test_no_call_visits_the_keys_of_a_large_store_or_of_a_deleted_range(opened, family, tmp_path):
    engine = opened(tmp_path)
    write(engine, [(family, key, b"v") for key in KEYS])
    calls = {
        "multi_get": lambda: engine.multi_get(family, KEYS[::5_000]),
        "cold": lambda: engine.cold(family, KEYS[::5_000]),
        "warm": lambda: engine.warm(RECORDS, KEYS[::5_000]),
        "scan": lambda: engine.scan(family, b"", None, 20),
        "reverse scan": lambda: engine.scan(family, b"", None, 20, is_reverse=True),
        "keyspace scan": lambda: engine.scan(RECORDS, b"", None, 20, keyspace=b"other"),
        "sizes": lambda: (engine.approximate_count(), engine.size_bytes(), engine.is_full),
        "write": lambda: write(engine, [(family, KEYS[0], b"w"), (family, KEYS[1], None)]),
        "flush": engine.flush,
        "range deletion": lambda: write(engine, ranges=[(family, KEYS[2], KEYS[-1])]),
    }
    for name, call in [*calls.items(), *calls.items()]:
        assert lines_of(call) < LINES_MAX, name
    assert dict(scan_all(engine, family)) == {KEYS[0]: b"w", KEYS[-1]: b"v"}
    engine.close()


def test_a_deleted_range_counts_as_free_at_once_and_later_writes_free_it_in_steps(tmp_path):
    store, value = in_memory(tmp_path), bytes(bytearray(10))
    unused = sys.getrefcount(value)
    write(store, [(RECORDS, key, value) for key in KEYS])
    write(store, ranges=[(RECORDS, b"", None)])
    assert (store.size_bytes(), store.approximate_count()) == (0, 0)
    held = len(KEYS)
    while held:
        before, held = held, sys.getrefcount(value) - unused
        assert 0 < before - held <= BLOCK_KEYS
        write(store)
    assert store.keyspace_bytes(lambda _: True) == 0


def test_a_write_frees_as_much_of_a_deleted_range_as_it_adds(tmp_path):
    store = in_memory(tmp_path)
    write(store, [(RECORDS, key, b"v") for key in KEYS])
    before = store.keyspace_bytes(lambda _: True)
    write(store, [(RECORDS, KEYS[0], bytes(before // 2))], [(RECORDS, b"", None)])
    assert before // 2 < store.keyspace_bytes(lambda _: True) <= before
