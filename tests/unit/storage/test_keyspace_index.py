"""A scan of one keyspace returns all its records, and reads few records of other keyspaces."""

from __future__ import annotations

import random

import pytest

from kvnode.core.base.batch import Family, is_end
from kvnode.core.constants import SCAN_BYTES
from kvnode.core.keys import encode_key, keyspace_of, partition_bounds
from kvnode.storage import keyspace_index
from kvnode.storage.engine import open_engine
from kvnode.storage.keyspace_index import KeyspaceIndex
from tests.support.fakes.spaces import Spaces
from tests.support.stores import put


def listing(engine, keyspace):
    """Return the keys of a keyspace, and how many records were read for them."""
    read = []
    for partition in range(16):
        start, end = partition_bounds(partition, 4)
        while True:
            pairs = engine.scan(Family.RECORDS, start, end, 100, keyspace=keyspace.encode())
            read += [key for key, _ in pairs]
            if is_end(pairs, 100):
                break
            start = pairs[-1][0] + b"\x00"
    return [key for key in read if keyspace_of(key) == keyspace], len(read)


def fill(engine, keyspace, count, value=b"v"):
    keys = sorted(encode_key(keyspace, b"%d" % number) for number in range(count))
    put(engine, *((key, value) for key in keys))
    return keys


@pytest.fixture
def engine(tmp_path):
    opened = open_engine(tmp_path / "store", min_free_bytes=0)
    yield opened
    opened.close()


def test_a_small_keyspace_is_listed_without_reading_a_large_one(engine):
    large, one = fill(engine, "large", 5_000), fill(engine, "one", 1)
    assert listing(engine, "one") == (one, 1)
    assert listing(engine, "empty") == ([], 0)
    assert listing(engine, "large")[0] == large


def test_after_a_restart_the_store_is_read_once_for_all_keyspaces(engine, tmp_path):
    fill(engine, "large", 5_000)
    one, two = fill(engine, "one", 1), fill(engine, "two", 2)
    engine.close()
    reopened = open_engine(tmp_path / "store", min_free_bytes=0)
    try:
        assert listing(reopened, "one") == (one, 5_003)
        assert listing(reopened, "two") == (two, 2)
        later = fill(reopened, "later", 1)
        assert listing(reopened, "later") == (later, 1)
    finally:
        reopened.close()


def test_a_scan_across_several_gaps_ends_at_the_byte_limit(engine):
    fill(engine, "large", 5_000)
    keys = fill(engine, "files", 5, bytes(SCAN_BYTES // 2))
    pairs = engine.scan(Family.RECORDS, b"", None, 100, keyspace=b"files")
    assert [key for key, _ in pairs if key in keys] == keys[:2]
    assert pairs[-1][0] == keys[1]


@pytest.mark.parametrize("seed", range(12))
def test_no_sequence_of_writes_and_partial_scans_hides_a_record(seed, monkeypatch):
    monkeypatch.setattr(keyspace_index, "_MAPS_MAX", 3)
    chance, spaces = random.Random(seed), Spaces()
    stored, names = spaces.families[Family.RECORDS], [b"a", b"ab", b"b", b"c", b"d"]

    def any_key():
        # Few tokens in few buckets, including the first token of a bucket and the last bucket.
        bucket = chance.choice([*range(12), keyspace_index.BUCKETS - 1])
        token = (bucket << 46 | chance.randrange(3)).to_bytes(8, "big")
        return token + chance.choice(names) + b"\x00\x01%d\x00\x01" % chance.randrange(3)

    def any_bound():
        return any_key()[: chance.choice((3, 8, 99))]

    def read(start, end, limit):
        pairs, _ = spaces.scan(Family.RECORDS, start, end, limit)
        index.learn(start, end, pairs, limit)
        return pairs

    stored.update({any_key(): b"v" for _ in range(30)})
    index = KeyspaceIndex(is_empty=False)
    for _ in range(150):
        if chance.random() < 0.2:
            index.mark([key := any_key()])
            stored[key] = b"v"
        name, limit = chance.choice(names), chance.choice((1, 2, 5))
        start, end = any_bound(), chance.choice((None, any_bound()))
        pairs = index.scan(read, name, start, end, limit, total=chance.choice((1, 10**7, 10**9)))
        found = [key for key, _ in pairs]
        covered = list(stored.irange(start, end, inclusive=(True, False)))
        if not is_end(pairs, limit):
            covered = covered[: covered.index(found[-1]) + 1]
        assert len(found) <= limit
        assert found == [key for key in covered if key in found or key[8:].startswith(name + b"\0")]


def test_a_scan_of_a_dense_range_indexes_all_its_keyspaces():
    keys = sorted(encode_key("large", b"%d" % number) for number in range(300))
    rare = encode_key("rare", b"key")
    # Move all keys into a few buckets, which then have many records each.
    pairs = sorted((b"\0\0" + key[2:], b"v") for key in (*keys, rare))
    index = KeyspaceIndex(is_empty=False)
    index.learn(b"", None, pairs, 1_000)

    def found(keyspace):
        def read(start, end, _limit):
            return [pair for pair in pairs if start <= pair[0] < (end or b"\xff")]

        every = index.scan(read, keyspace.encode(), b"", None, 1_000, total=1 << 30)
        return [key for key, _ in every if keyspace_of(key) == keyspace], len(every)

    assert len(found("large")[0]) == 300
    assert found("rare")[0] == [b"\0\0" + rare[2:]]
    assert found("rare")[1] < 150
    assert found("empty") == ([], 0)
