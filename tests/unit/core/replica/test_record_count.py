"""Tests that the record count is exact, and is trusted only together with its hash trees."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import Partition, encode_key
from kvnode.core.replica.hash_trees import LEAVES, HashTrees
from kvnode.core.replica.record_count import RECORDS
from kvnode.core.versions.record import encode
from tests.unit.core.builders import record, version

KEYS = [encode_key("default", b"%d" % each) for each in range(5)]


def state(at: int, key: bytes) -> bytes:
    return encode(key, record(version(f"a{at}", key=key)))  # type: ignore[arg-type]


def saved(trees: HashTrees) -> tuple[dict[bytes, bytes], bytes | None]:
    """Return the tree entries and the record count that a turn writes."""
    batch = WriteBatch()
    trees.save(batch)
    put = {(family, key): value for family, key, value in batch.changes if value is not None}
    count = put.pop((Family.META, RECORDS), None)
    return {key: value for (_, key), value in put.items()}, count


def test_a_key_counts_once_however_often_it_is_written() -> None:
    trees, old = HashTrees(1, {"default": 3}), None
    for at in range(1, 501):
        new = state(at, KEYS[0])
        trees.note(KEYS[0], old, new)
        old = new
    assert trees.census.records == 1
    trees.note(KEYS[0], old, None)
    assert trees.census.records == 0


def test_records_are_counted_while_their_trees_are_not_known() -> None:
    trees = HashTrees(1, {"default": 3})
    for partition in range(2):
        trees.mark_unknown(partition)  # type: ignore[arg-type]
    for key in KEYS:
        trees.note(key, None, state(1, key))
    assert trees.census.records == 5


def loaded(entries: dict[bytes, bytes], count: bytes | None, *, estimate: int) -> HashTrees:
    trees = HashTrees(1, {"default": 3})
    trees.load(entries.items())
    trees.recount(count, estimate=estimate)
    return trees


def test_record_count_survives_a_restart() -> None:
    trees = HashTrees(1, {"default": 3})
    for key in KEYS:
        trees.note(key, None, state(1, key))
    entries, count = saved(trees)
    again = loaded(entries, count, estimate=500)
    assert again.census.records == 5
    assert saved(again) == ({}, None)


def test_stored_count_is_discarded_if_records_changed_without_updating_it() -> None:
    """An older version of kvnode changes records without updating the count."""
    trees = HashTrees(1, {"default": 3})
    trees.note(KEYS[0], None, state(1, KEYS[0]))
    entries, count = saved(trees)
    trees.note(KEYS[1], None, state(1, KEYS[1]))
    more, _ = saved(trees)
    later = loaded(entries | more, count, estimate=500)
    assert later.census.records == 500
    assert saved(later)[1] is not None


def test_a_new_store_has_no_records() -> None:
    trees = loaded({}, None, estimate=0)
    assert trees.census.records == 0
    assert saved(trees) == ({}, None)


def test_clearing_a_partition_turns_the_count_into_a_flagged_estimate() -> None:
    trees = HashTrees(1, {"default": 3})
    keys = [encode_key("default", b"%d" % each) for each in range(600)]
    for key in keys:
        trees.note(key, None, state(1, key))
    left = sum(trees.partition_of(key) == 1 for key in keys)
    trees.clear(Partition(0))
    entries, count = saved(trees)
    for each in (trees, loaded(entries, count, estimate=10_000)):
        assert each.census.is_estimate
        assert each.census.records == pytest.approx(left, rel=0.1)


def test_clearing_an_empty_partition_keeps_the_count_exact() -> None:
    trees = HashTrees(1, {"default": 3})
    trees.note(KEYS[0], None, state(1, KEYS[0]))
    empty = Partition(1 - trees.partition_of(KEYS[0]))
    trees.clear(empty)
    assert (trees.census.records, trees.census.is_estimate) == (1, False)
    assert trees.is_known(empty)


def test_clearing_a_partition_with_all_leaves_used_subtracts_its_share() -> None:
    trees = HashTrees(1, {"default": 3})
    trees.census.records = 1_000_000
    for partition in map(Partition, range(2)):
        trees.know(partition, {3: [1] * LEAVES}, WriteBatch())
    trees.clear(Partition(0))
    assert trees.census.records == 500_000
