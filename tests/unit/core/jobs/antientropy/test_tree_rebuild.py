"""Tests for rebuilding hash trees from records during concurrent writes."""

from __future__ import annotations

from kvnode.core.base.batch import WriteBatch
from kvnode.core.base.local_store import Page
from kvnode.core.jobs.antientropy.tree_rebuild import TreeRebuild
from kvnode.core.keys import StorageKey
from kvnode.core.replica.hash_trees import LEAVES, HashTrees
from tests.support.core.tree_records import ALIKE, BITS, key_of, partition, state

PLACE = partition(key_of("0"))
NAMES = [str(n) for n in range(200) if partition(key_of(str(n))) == PLACE]
KEYS = sorted(key_of(name) for name in NAMES)


def grown(trees: HashTrees) -> list[int]:
    trees.check()
    assert trees.observer is None
    return trees.leaves(PLACE, 1, 0, LEAVES)


def fresh(records: dict[StorageKey, bytes]) -> list[int]:
    trees = HashTrees(BITS, ALIKE)
    for key, data in records.items():
        trees.note(key, None, data)
    return trees.leaves(PLACE, 1, 0, LEAVES)


def begin() -> tuple[HashTrees, TreeRebuild]:
    trees = HashTrees(BITS, ALIKE)
    trees.mark_unknown(PLACE)
    return trees, TreeRebuild(trees, PLACE)


def add_slice(rebuild: TreeRebuild, records: dict[StorageKey, bytes], limit: int = 1_000) -> None:
    pairs = [pair for pair in sorted(records.items()) if pair[0] >= rebuild.cursor][:limit]
    rebuild.add_page(Page(pairs, is_last=len(pairs) < limit), WriteBatch())


def test_rebuild_of_an_idle_partition_matches_its_records() -> None:
    records = {key: state(key, "a1") for key in KEYS}
    trees, rebuild = begin()
    for _ in range(len(KEYS) // 3 + 1):
        assert not trees.is_known(PLACE)
        add_slice(rebuild, records, 3)
    assert grown(trees) == fresh(records)


def test_tree_of_an_empty_partition_is_known_after_one_empty_slice() -> None:
    trees, rebuild = begin()
    add_slice(rebuild, {})
    assert grown(trees) == [0] * LEAVES
    assert trees.is_known(PLACE)


def test_writes_on_both_sides_of_the_cursor_are_counted_once() -> None:
    records = {key: state(key, "a1") for key in KEYS}
    trees, rebuild = begin()
    add_slice(rebuild, records, 3)
    for key in (KEYS[0], KEYS[2], KEYS[3], KEYS[-1]):
        trees.note(key, records[key], state(key, "b1"))
        records[key] = state(key, "b1")
    add_slice(rebuild, records)
    assert grown(trees) == fresh(records)


def test_records_removed_and_added_on_both_sides_of_the_cursor_are_counted() -> None:
    added = (KEYS[1], KEYS[-2])
    records = {key: state(key, "a1") for key in KEYS if key not in added}
    trees, rebuild = begin()
    add_slice(rebuild, records, 3)
    for key in (KEYS[0], KEYS[-1]):
        trees.note(key, records.pop(key), None)
    for key in added:
        records[key] = state(key, "c1")
        trees.note(key, None, records[key])
    add_slice(rebuild, records)
    assert grown(trees) == fresh(records)


def test_rebuild_begins_again_if_its_trees_are_invalidated() -> None:
    records = {key: state(key, "a1") for key in KEYS}
    trees, rebuild = begin()
    add_slice(rebuild, records, 3)
    del records[KEYS[0]]  # A damaged record is removed without a known hash.
    trees.mark_unknown(PLACE)
    add_slice(rebuild, records)
    assert grown(trees) == fresh(records)


def test_writes_to_other_unknown_partitions_do_not_affect_the_rebuild() -> None:
    trees, rebuild = begin()
    others = [key for n in range(99) if partition(key := key_of(str(n))) != PLACE]
    assert min(others) < KEYS[0] < max(others)
    for other in others:
        trees.mark_unknown(partition(other))
        trees.note(other, None, state(other, "a1"))
    add_slice(rebuild, {})
    assert grown(trees) == [0] * LEAVES
    assert {*trees.unknown} == {*map(partition, others)}


def test_damaged_record_yields_a_tree_that_differs_from_valid_ones() -> None:
    trees, rebuild = begin()
    add_slice(rebuild, {KEYS[0]: b"\x01"})
    assert grown(trees) not in (fresh({KEYS[0]: state(KEYS[0], "a1")}), fresh({}))
