"""Properties of hash trees and their rebuild, compared with a full scan of the records.

The code under test is kvnode.core.replica.hash_trees and kvnode.core.jobs.antientropy.tree_rebuild.
"""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.local_store import Page
from kvnode.core.jobs.antientropy.tree_rebuild import TreeRebuild
from kvnode.core.keys import Partition, StorageKey, encode_key, partition_of_key
from kvnode.core.replica.hash_trees import LEAVES, HashTrees
from kvnode.core.versions.record import encode
from tests.unit.core.builders import record, version

pytestmark = pytest.mark.slow

BITS = 1
N_OF = {"default": 3, "single": 1}
KEYS = [encode_key(name, b"%d" % each) for name in N_OF for each in range(8)]
STATES = {
    (key, at): encode(key, record(version(f"a{at}", key=key))) for key in KEYS for at in (1, 2, 3)
}
Records = dict[StorageKey, bytes]

changes = st.tuples(st.sampled_from(KEYS), st.integers(0, 3))  # 0 removes the record
turns = st.lists(st.lists(changes, max_size=5), max_size=60)


def walked(records: Records, least_n: int) -> list[list[int]]:
    """Return the leaves that a full scan of the records gives."""
    trees = HashTrees(BITS, N_OF)
    for key, data in sorted(records.items()):
        trees.note(key, None, data)
    return shown(trees, least_n)


def shown(trees: HashTrees, least_n: int) -> list[list[int]]:
    trees.check()
    return [trees.leaves(Partition(p), least_n, 0, LEAVES) for p in range(1 << BITS)]


def apply(trees: HashTrees, records: Records, change: tuple[StorageKey, int]) -> None:
    key, at = change
    new = STATES[key, at] if at else None
    trees.note(key, records.get(key), new)
    if new is None:
        records.pop(key, None)
    else:
        records[key] = new


def save(trees: HashTrees, disk: dict[bytes, bytes]) -> None:
    batch = WriteBatch()
    trees.save(batch)
    write(disk, batch)


def write(disk: dict[bytes, bytes], batch: WriteBatch) -> None:
    for family, key, value in batch.changes:
        if family is not Family.TREES:
            continue
        if value is None:
            disk.pop(key, None)
        else:
            disk[key] = value


@given(turns, st.sets(st.integers(0, 60)), st.sampled_from([4, 8, 64]))
def test_trees_match_a_full_scan_even_after_restarts(
    history: list[list[tuple[StorageKey, int]]], restarts: set[int], ring: int
) -> None:
    with patch("kvnode.core.replica.hash_trees.TREE_RING", ring):
        disk: dict[bytes, bytes] = {}
        records: Records = {}
        trees = HashTrees(BITS, N_OF)
        save(trees, disk)
        for turn, wanted in enumerate(history):
            for change in wanted:
                apply(trees, records, change)
            save(trees, disk)
            if turn in restarts:
                trees = HashTrees(BITS, N_OF)
                assert trees.load(sorted(disk.items())) or not records
        for least_n in (1, 3):
            assert shown(trees, least_n) == walked(records, least_n)
        assert sum(key[:1] == b"d" for key in disk) <= ring


@given(turns, st.integers(1, 5))
def test_tree_rebuilt_during_writes_matches_a_full_scan(
    history: list[list[tuple[StorageKey, int]]], limit: int
) -> None:
    records: Records = {}
    trees = HashTrees(BITS, N_OF)
    for change in history.pop() if history else []:
        apply(trees, records, change)
    trees.mark_unknown(Partition(0))
    rebuild = TreeRebuild(trees, Partition(0))
    while trees.is_incomplete:
        for change in history.pop() if history else []:
            apply(trees, records, change)
        pairs = [(k, v) for k, v in sorted(records.items()) if rebuild.cursor <= k < rebuild.end]
        rebuild.add_page(Page(pairs[:limit], is_last=len(pairs) < limit), WriteBatch())
    for wanted in history:
        for change in wanted:
            apply(trees, records, change)
    assert shown(trees, 1) == walked(records, 1)


def test_sample_keys_cover_both_partitions_and_both_keyspaces() -> None:
    places = {(partition_of_key(key, BITS), key[8:9]) for key in KEYS}
    assert len(places) == 4
