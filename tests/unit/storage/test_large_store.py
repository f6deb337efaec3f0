"""Reads of a store whose indexes and Bloom filters exceed the cache.

The example of docs/operate/capacity.md has 50 million records on each node, and a cache of 64 MiB.
These tests divide both by 128, and count the bytes that RocksDB reads from its files.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import rocksdict

from kvnode.core.base.batch import Family
from kvnode.core.keys import encode_key
from kvnode.storage import rocks
from kvnode.storage.engine import open_engine
from kvnode.storage.tuning import Tuning

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="The bytes are counted in /proc."),
]

_SCALE = 128
_SMALL_CACHE = Tuning(block_cache=Tuning().block_cache // _SCALE)
_RECORD = bytes(296)
_BLOCK_BYTES = 4 << 10


@pytest.fixture(scope="module")
def keys():
    return sorted(encode_key("default", b"%020d" % at) for at in range(50_000_000 // _SCALE))


def fill(path, keys):
    store = rocks.RocksStore(path, tuning=Tuning())
    for at in range(0, len(keys), 5_000):
        store.write_blocking([(Family.RECORDS, key, _RECORD) for key in keys[at : at + 5_000]])
    store._families[Family.RECORDS].compact_range(None, None)
    store.close()


def earlier_table_options(cache):
    """Return the options of the releases up to 0.4.0, with one index and filter for each file."""
    table = rocksdict.BlockBasedOptions()
    table.set_block_cache(cache)
    table.set_bloom_filter(10, False)
    table.set_cache_index_and_filter_blocks(True)
    table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    table.set_index_block_restart_interval(16)
    return table


def bytes_per_get(path, keys, expected=_RECORD):
    def bytes_read():
        return int(Path("/proc/thread-self/io").read_text().split()[1])

    sample = Random(1).sample(keys, 1_000)
    store = rocks.RocksStore(path, tuning=_SMALL_CACHE)
    try:
        before = bytes_read()
        assert all(store.get(Family.RECORDS, [key]) == [expected] for key in sample)
        return (bytes_read() - before) / len(sample)
    finally:
        store.close()


@pytest.mark.long
def test_a_get_reads_a_few_blocks_although_indexes_and_filters_exceed_the_cache(tmp_path, keys):
    fill(tmp_path, keys)
    assert bytes_per_get(tmp_path, keys) < 3 * _BLOCK_BYTES
    absent = [encode_key("default", b"absent %d" % at) for at in range(1_000)]
    assert bytes_per_get(tmp_path, absent, None) < _BLOCK_BYTES


def test_a_store_of_an_earlier_release_is_readable_and_is_converted_by_compactions(
    tmp_path, keys, monkeypatch
):
    with monkeypatch.context() as earlier:
        earlier.setattr(rocks, "_table_options", earlier_table_options)
        fill(tmp_path, keys)
    assert bytes_per_get(tmp_path, keys) > 6 * _BLOCK_BYTES
    fill(tmp_path, keys[::1_000])
    assert bytes_per_get(tmp_path, keys) < 3 * _BLOCK_BYTES
    monkeypatch.setattr(rocks, "_table_options", earlier_table_options)
    assert bytes_per_get(tmp_path, keys) < 3 * _BLOCK_BYTES  # A downgrade reads the new files too.


def test_a_scan_of_a_keyspace_does_not_displace_cached_records(tmp_path, keys):
    some = keys[::20]
    fill(tmp_path, some)
    engine = open_engine(tmp_path, tuning=_SMALL_CACHE)
    try:
        engine.warm(Family.RECORDS, some[:10])
        for start in some[::500]:
            assert engine.scan(Family.RECORDS, start, None, 500, keyspace=b"default")
        assert engine.cold(Family.RECORDS, [*some[:10], some[-1]]) == [some[-1]]
    finally:
        engine.close()


@pytest.mark.parametrize(
    ("limit", "files"), [(256, 256), (1_024, 256), (8_192, 2_048), (1 << 20, 16_384), (-1, 16_384)]
)
def test_a_store_keeps_a_share_of_the_allowed_files_open(limit, files):
    assert Tuning().for_file_limit(limit) == replace(Tuning(), open_files=files)
