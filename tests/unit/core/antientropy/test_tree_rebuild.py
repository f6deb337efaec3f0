"""Tests for rebuilding hash trees from records during concurrent writes."""

from __future__ import annotations

from kvnode.core.antientropy.tree_rebuild import TreeRebuild
from kvnode.core.batch import WriteBatch
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.replica.hash_trees import LEAVES, HashTrees
from tests.support.core.tree_records import ALIKE, BITS, key_of, partition, state

PLACE = partition(key_of("0"))
NAMES = [str(n) for n in range(200) if partition(key_of(str(n))) == PLACE]
KEYS = sorted(key_of(name) for name in NAMES)


def grown(regrowth: TreeRebuild, trees: HashTrees) -> list[int]:
    regrowth.finish(WriteBatch())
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


def slice_of(
    records: dict[StorageKey, bytes], requested: tuple[bytes, bytes | None], limit: int
) -> list[tuple[bytes, bytes]]:
    start, end = requested
    found: list[tuple[bytes, bytes]] = [
        (key, data)
        for key, data in sorted(records.items())
        if start <= key and (end is None or key < end)
    ]
    return found[:limit]


def test_rebuild_of_an_idle_partition_matches_its_records() -> None:
    records = {key: state(key, "a1") for key in KEYS}
    trees, regrowth = begin()
    while True:
        pairs = slice_of(records, regrowth.next_range(), 3)
        regrowth.on_slice(pairs, WriteBatch(), is_last=len(pairs) < 3)
        if len(pairs) < 3:
            break
    assert grown(regrowth, trees) == fresh(records)


def test_tree_of_an_empty_partition_is_known_after_one_empty_slice() -> None:
    trees, regrowth = begin()
    regrowth.next_range()
    regrowth.on_slice([], WriteBatch(), is_last=True)
    assert grown(regrowth, trees) == [0] * LEAVES
    assert trees.is_known(PLACE)


def test_writes_before_within_and_after_the_current_slice_are_counted_once() -> None:
    records = {key: state(key, "a1") for key in KEYS}
    trees, regrowth = begin()

    def change(at: int, name: str) -> None:
        key = KEYS[at]
        trees.note(key, records[key], state(key, name))
        records[key] = state(key, name)

    pairs = slice_of(records, regrowth.next_range(), 3)
    change(1, "b1")  # The slice was read earlier, so it has the old version.
    regrowth.on_slice(pairs, WriteBatch(), is_last=False)
    change(0, "b2")  # already scanned
    requested = regrowth.next_range()
    change(4, "b3")  # The slice is read later, so it has this version.
    change(1, "b4")
    regrowth.on_slice(slice_of(records, requested, 3), WriteBatch(), is_last=False)
    change(len(KEYS) - 1, "b5")  # not yet scanned or requested
    regrowth.on_slice(
        slice_of(records, regrowth.next_range(), len(KEYS)), WriteBatch(), is_last=True
    )
    assert grown(regrowth, trees) == fresh(records)


def test_records_removed_and_added_while_a_slice_is_in_flight_are_counted() -> None:
    records = {key: state(key, "a1") for key in KEYS}
    trees, regrowth = begin()
    pairs = slice_of(records, regrowth.next_range(), len(KEYS) + 1)
    trees.note(KEYS[0], records.pop(KEYS[0]), None)
    name = next(str(n) for n in range(200, 900) if partition(key_of(str(n))) == PLACE)
    records[key_of(name)] = state(key_of(name), "c1")
    trees.note(key_of(name), None, records[key_of(name)])
    regrowth.on_slice(pairs, WriteBatch(), is_last=True)
    assert grown(regrowth, trees) == fresh(records)


def test_writes_to_other_unknown_partitions_do_not_affect_the_rebuild() -> None:
    trees, regrowth = begin()
    other = next(key_of(str(n)) for n in range(99) if partition(key_of(str(n))) != PLACE)
    trees.mark_unknown(partition(other))
    regrowth.next_range()
    trees.note(other, None, state(other, "a1"))
    regrowth.on_slice([], WriteBatch(), is_last=True)
    assert grown(regrowth, trees) == [0] * LEAVES
    assert trees.unknown == (Partition(partition(other)),)


def test_damaged_record_yields_a_tree_that_differs_from_valid_ones() -> None:
    trees, regrowth = begin()
    regrowth.next_range()
    regrowth.on_slice([(KEYS[0], b"\x01")], WriteBatch(), is_last=True)
    damaged = grown(regrowth, trees)
    assert damaged not in (fresh({KEYS[0]: state(KEYS[0], "a1")}), fresh({}))
