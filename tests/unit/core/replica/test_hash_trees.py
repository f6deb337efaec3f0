"""Tests for what hash trees distinguish, what they store, and how they survive a restart."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.local_store import Page
from kvnode.core.constants import TREE_RING, TREE_STEP
from kvnode.core.jobs.antientropy.tree_rebuild import TreeRebuild
from kvnode.core.keys import Partition
from kvnode.core.replica.hash_trees import (
    GROUP_LEAVES,
    GROUPS,
    LEAVES,
    HashTrees,
    fingerprint,
    trees_of,
)
from kvnode.core.ring.topology import Keyspace
from kvnode.core.ring.types import DroppedKeyspace
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import encode
from tests.support.core.exchanges import three_owners
from tests.support.core.tree_records import ALIKE, BITS, key_of, partition, state
from tests.unit.core.builders import (
    cart,
    context,
    generations_of_carts,
    record,
    tombstone,
    topology,
    version,
)

MIXED = {"default": 3, "single": 1}


def holding(*names: str, n_of: dict[str, int] = ALIKE) -> HashTrees:
    trees = HashTrees(BITS, n_of)
    for name in names:
        trees.note(key_of(name), None, state(key_of(name), "a1"))
    trees.check()
    return trees


def saved(trees: HashTrees) -> dict[bytes, bytes | None]:
    batch = WriteBatch()
    trees.save(batch)
    trees.check()
    return {key: value for family, key, value in batch.changes if family is Family.TREES}


def keep(disk: dict[bytes, bytes], changes: dict[bytes, bytes | None]) -> None:
    for key, value in changes.items():
        if value is None:
            disk.pop(key, None)
        else:
            disk[key] = value


def reloaded(disk: dict[bytes, bytes], n_of: dict[str, int] = ALIKE) -> HashTrees:
    trees = HashTrees(BITS, n_of)
    assert trees.load(sorted(disk.items()))
    trees.check()
    return trees


def view(trees: HashTrees, least_n: int = 1) -> list[tuple[int, list[int]]]:
    """Return the root and leaves of every partition."""
    ids = [Partition(number) for number in range(1 << BITS)]
    return [(trees.root(p, least_n), trees.leaves(p, least_n, 0, LEAVES)) for p in ids]


# ---- fingerprints --------------------------------------------------------------------------------


def test_equal_records_make_equal_trees_whatever_the_order() -> None:
    assert view(holding("x", "y", "z")) == view(holding("z", "x", "y"))


def test_adding_and_removing_a_record_leaves_the_tree_unchanged() -> None:
    trees = holding("x")
    trees.note(key_of("x"), state(key_of("x"), "a1"), None)
    assert view(trees) == view(holding())


@pytest.mark.parametrize(
    ("left", "right"),
    [
        (record(version("a1")), record(version("a2"))),
        (record(version("a1")), record(version("a1"), seen=context("a1", "b1"))),
        (record(version("a1")), record(version("a1"), seen=context("a1", single=("b2",)))),
        (record(version("a1", b"")), record(tombstone("a1"))),
        (record(version("a1")), record(version("a1", expires_ms=5))),
        (record(version("a1", b"x")), record(version("a1", b"y"))),
        (record(version("a1")), record(version("a1"), version("b1"))),
    ],
    ids=["dot", "context", "single dot", "tombstone", "expiry", "payload", "sibling"],
)
def test_different_records_have_different_fingerprints(left: Record, right: Record) -> None:
    key = key_of("k")
    assert fingerprint(key, encode(key, left)) != fingerprint(key, encode(key, right))


def test_votes_do_not_affect_the_fingerprint() -> None:
    key = key_of("k")
    with_votes = encode(key, record(version("a1"), votes=((1, "a1"), (2, "a1"))))
    assert fingerprint(key, with_votes) == fingerprint(key, encode(key, record(version("a1"))))


def test_one_state_under_two_keys_has_two_fingerprints() -> None:
    data = state(key_of("x"), "a1")
    assert fingerprint(key_of("x"), data) != fingerprint(key_of("y"), data)


# ---- leaves, groups, roots, views ---------------------------------------------------------------


def test_a_change_shows_in_one_leaf_in_its_group_and_in_the_root() -> None:
    key = key_of("x")
    trees, place = holding("x"), partition(key)
    leaf = trees.leaf_of(key)
    full = [at for at, value in enumerate(trees.leaves(place, 1, 0, LEAVES)) if value]
    groups = [at for at, value in enumerate(trees.groups(place, 1)) if value]
    assert (full, groups) == ([leaf], [leaf // GROUP_LEAVES])
    assert len(trees.groups(place, 1)) == GROUPS
    expected = fingerprint(key, state(key, "a1"))
    assert trees.root(place, 1) == trees.leaves(place, 1, leaf, 1)[0] == expected


def test_a_leaf_holds_the_keys_between_its_bounds_and_no_others() -> None:
    trees = holding()
    for count in range(500):
        key = key_of(str(count))
        leaf, place = trees.leaf_of(key), partition(key)
        assert trees.partition_of(key) == place
        start, end = trees.leaf_bounds(place, leaf, leaf)
        assert start <= key and (end is None or key < end)
        for other in (leaf - 1, leaf + 1):
            if 0 <= other < LEAVES:
                start, end = trees.leaf_bounds(place, other, other)
                assert not (start <= key and (end is None or key < end))


def test_the_last_leaf_of_the_last_partition_has_no_end() -> None:
    trees = holding()
    assert trees.leaf_bounds(Partition(15), LEAVES - 1, LEAVES - 1)[1] is None
    assert trees.leaf_bounds(Partition(15), 0, LEAVES - 1)[0] == bytes.fromhex("f000000000000000")


def test_tree_view_includes_only_keyspaces_that_both_nodes_replicate() -> None:
    trees = HashTrees(BITS, MIXED)
    lone, shared = key_of("x", "single"), key_of("x")
    trees.note(lone, None, state(lone, "a1"))
    assert trees.root(partition(lone), 3) == 0
    assert trees.root(partition(lone), 1) != 0
    trees.note(shared, None, state(shared, "a1"))
    assert trees.root(partition(shared), 3) == fingerprint(shared, state(shared, "a1"))


# ---- on disk ------------------------------------------------------------------------------------


def test_turn_writes_one_tree_entry_for_any_number_of_changes() -> None:
    trees = holding("x")
    saved(trees)
    for name in "pqrstu":
        trees.note(key_of(name), None, state(key_of(name), "a1"))
    assert len(saved(trees)) == 1


def test_turn_without_tree_changes_writes_nothing() -> None:
    trees = holding("x")
    saved(trees)
    key = key_of("x")
    voted = encode(key, record(version("a1", key=key), votes=((1, "a1"),)))
    trees.note(key, state(key, "a1"), voted)
    assert saved(trees) == {}


def test_a_restart_finds_the_same_trees() -> None:
    disk: dict[bytes, bytes] = {}
    trees = HashTrees(BITS, MIXED)
    for name in "abcdefgh":
        for keyspace in MIXED:
            key = key_of(name, keyspace)
            trees.note(key, None, state(key, "a1"))
        keep(disk, saved(trees))
    assert view(reloaded(disk, MIXED)) == view(trees)
    assert view(reloaded(disk, MIXED), 3) == view(trees, 3)


def test_load_reports_whether_the_store_has_hash_trees() -> None:
    assert not HashTrees(BITS, ALIKE).load([])
    disk: dict[bytes, bytes] = {}
    keep(disk, saved(holding("x")))
    assert HashTrees(BITS, ALIKE).load(sorted(disk.items()))


def rounds(trees: HashTrees, disk: dict[bytes, bytes], turns: int) -> int:
    """Run turns that each change one of 40 keys. Return the most snapshots written in a turn."""
    most = 0
    for turn in range(turns):
        key = key_of(str(turn % 40))
        old, new = state(key, f"a{1 + turn // 40}"), state(key, f"a{2 + turn // 40}")
        trees.note(key, old if turn >= 40 else None, new)
        changes = saved(trees)
        most = max(most, sum(name[:1] == b"s" for name in changes))
        keep(disk, changes)
    return most


@pytest.mark.slow
def test_trees_survive_a_restart_after_the_delta_ring_wraps_around(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvnode.core.replica.hash_trees.TREE_RING", 64)
    disk: dict[bytes, bytes] = {}
    trees = HashTrees(BITS, ALIKE)
    for _ in range(6):
        most = rounds(trees, disk, 50)
        assert view(reloaded(disk)) == view(trees)
    assert sum(name[:1] == b"d" for name in disk) <= 64
    assert 0 < most <= 4


@pytest.mark.slow
def test_delta_ring_continues_at_its_position_after_a_restart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvnode.core.replica.hash_trees.TREE_RING", 64)
    disk: dict[bytes, bytes] = {}
    trees = HashTrees(BITS, ALIKE)
    rounds(trees, disk, 30)
    for count in range(300):
        trees = reloaded(disk)
        key = key_of(f"new {count}")
        trees.note(key, None, state(key, "a1"))
        keep(disk, saved(trees))
    assert view(reloaded(disk)) == view(trees)


@pytest.mark.slow
def test_turn_with_many_changes_uses_more_slots_of_the_delta_ring() -> None:
    trees, disk = holding(), dict[bytes, bytes]()
    keep(disk, saved(trees))
    for count in range(TREE_RING // 64):
        for each in range(3 * TREE_STEP):
            key = key_of(f"{count} {each}")
            trees.note(key, None, state(key, "a1"))
        keep(disk, saved(trees))
    entries = sum(len(value) for name, value in disk.items() if name[:1] == b"d")
    assert entries <= TREE_RING * (16 * TREE_STEP + 9)
    numbers = sorted(int.from_bytes(name[1:], "big") for name in disk if name[:1] == b"d")
    assert all(after - before >= 3 for before, after in itertools.pairwise(numbers))
    assert view(reloaded(disk)) == view(trees)


def test_a_snapshot_is_small_while_few_leaves_are_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.core.replica.hash_trees.TREE_RING", 16)
    disk: dict[bytes, bytes] = {}
    rounds(HashTrees(BITS, ALIKE), disk, 60)
    sizes = [len(value) for name, value in disk.items() if name[:1] == b"s"]
    assert sizes
    assert max(sizes) < 200


# ---- unknown trees -------------------------------------------------------------------------------


def test_unknown_tree_stays_unknown_after_a_restart_and_ignores_changes() -> None:
    disk: dict[bytes, bytes] = {}
    trees = holding("x")
    place = partition(key_of("x"))
    trees.mark_unknown(place)
    keep(disk, saved(trees))
    again = reloaded(disk)
    assert not again.is_known(place)
    assert again.unknown == (place,)
    again.note(key_of("x"), None, state(key_of("x"), "b1"))
    assert saved(again) == {}
    assert again.root(place, 1) == 0


def test_rebuilt_tree_stays_known_after_a_restart() -> None:
    disk: dict[bytes, bytes] = {}
    trees = holding("x")
    key = key_of("x")
    place, leaf = partition(key), trees.leaf_of(key)
    trees.mark_unknown(place)
    keep(disk, saved(trees))
    batch = WriteBatch()
    trees.know(place, {3: [5 if at == leaf else 0 for at in range(LEAVES)]}, batch)
    trees.check()
    keep(disk, {name: value for _, name, value in batch.changes})
    again = reloaded(disk)
    assert again.is_known(place)
    assert again.root(place, 1) == trees.root(place, 1) == 5


def test_check_detects_an_inconsistent_root() -> None:
    trees = holding("x")
    trees._roots[next(iter(trees._roots))] ^= 1
    with pytest.raises(AssertionError):
        trees.check()


@pytest.mark.parametrize("count", [0, 1, LEAVES // 2 - 1, LEAVES // 2, LEAVES])
def test_trees_round_trip_for_any_number_of_used_leaves(count: int) -> None:
    disk: dict[bytes, bytes] = {}
    trees, batch, place = holding("x"), WriteBatch(), partition(key_of("x"))
    keep(disk, saved(trees))
    trees.mark_unknown(place)
    trees.know(place, {3: [at + 1 if at < count else 0 for at in range(LEAVES)]}, batch)
    keep(disk, {name: value for _, name, value in batch.changes})
    assert view(reloaded(disk)) == view(trees)
    assert trees.leaves(place, 3, 0, LEAVES).count(0) == LEAVES - count


def test_records_stay_in_their_tree_when_keyspaces_are_created_and_dropped() -> None:
    born = topology()
    made, dropped, again = generations_of_carts(n=1, r=1, w=1)
    trees = trees_of(born)
    old, new, other = cart(made), cart(again), key_of("k")
    trees.note(other, None, state(other, "a1"))
    before = trees.root(partition(other), 1)
    trees.follow(made)
    trees.note(old, None, state(old, "a1"))
    assert (trees.n_of(old), trees.is_shown(old, 1), trees.is_shown(old, 2)) == (1, True, False)
    assert trees.root(partition(other), 1) == before  # nothing was rebuilt
    held = trees.root(partition(old), 1)
    trees.follow(dropped)
    assert (trees.n_of(old), trees.is_shown(old, 1)) == (1, False)
    assert trees.root(partition(old), 1) == held
    assert trees.root(partition(old), 2) == 0
    trees.follow(again)
    assert (trees.is_shown(old, 1), trees.is_shown(new, 1)) == (False, True)
    trees.note(old, state(old, "a1"), None)
    assert trees.root(partition(old), 1) == 0
    trees.check()


@pytest.mark.parametrize("n", [1, 3])
def test_tree_is_rebuilt_if_a_record_arrived_before_its_keyspace_was_known(n: int) -> None:
    made, _, _ = generations_of_carts(n=n, r=1, w=1)
    key, trees = cart(made), trees_of(topology())
    trees.follow(topology())
    trees.note(key, None, state(key, "a1"))
    where = trees.partition_of(key)
    assert trees.root(where, 4), "it is shown to all"
    disk: dict[bytes, bytes] = {}
    keep(disk, saved(trees))
    trees.follow(made)
    assert trees.unknown == (where,)
    late = trees_of(made)  # a crash after the topology was stored, but before the trees were
    late.load(sorted(disk.items()))
    late.follow(made)
    assert late.unknown == (where,)


def test_tree_rebuild_restarts_when_a_keyspace_is_created() -> None:
    made, _, _ = generations_of_carts(n=1, r=1, w=1)
    key, trees = cart(made), trees_of(topology())
    where = trees.partition_of(key)
    trees.mark_unknown(where)
    growth = TreeRebuild(trees, where)
    first, pairs = growth.cursor, [(key, state(key, "a1"))]
    growth.add_page(Page(pairs, is_last=False), WriteBatch())
    trees.follow(made)
    assert growth.cursor == first
    growth.add_page(Page(pairs, is_last=True), WriteBatch())
    assert trees.root(where, 1)
    assert not trees.root(where, 2)


def test_changing_n_rebuilds_the_trees_even_after_a_crash() -> None:
    topology = three_owners(Keyspace(name="default"), Keyspace(name="one", n=1, r=1, w=1))
    (default, one) = topology.keyspaces
    more = replace(topology, keyspaces=(default, replace(one, n=2, since=5)))
    again = replace(topology, keyspaces=(default, replace(one, n=2, since=7)))
    trees = trees_of(topology)
    trees.follow(topology)
    key = key_of("x", "one")
    trees.note(key, None, state(key, "a1"))
    disk: dict[bytes, bytes] = {}
    keep(disk, saved(trees))
    where = trees.partition_of(key)
    trees.follow(more)
    assert trees.unknown == (where,)
    # Simulate a crash after the topology was stored, but before the trees were.
    late = trees_of(more)
    late.load(sorted(disk.items()))
    late.follow(more)
    assert late.unknown == (where,)
    keep(disk, saved(trees))
    trees.know(where, {2: [7] * LEAVES}, WriteBatch())
    trees.follow(again)
    assert trees.is_known(where), "its n is the same"
    known = trees_of(more)
    known.load([(name, data) for name, data in sorted(disk.items()) if name[:1] != b"x"])
    known.follow(more)
    assert not known.is_incomplete


@pytest.mark.parametrize("has_crashed", [False, True])
def test_trees_are_rebuilt_if_a_node_missed_both_a_change_of_n_and_the_drop(
    has_crashed: bool,
) -> None:
    topology = three_owners(Keyspace(name="default"), Keyspace(name="one", n=1, r=1, w=1))
    (default, one) = topology.keyspaces
    later = replace(topology, keyspaces=(default,), dropped=(DroppedKeyspace(one.stored, 3, 9),))
    trees = trees_of(topology)
    trees.follow(topology)
    key = key_of("x", "one")
    trees.note(key, None, state(key, "a1"))
    disk: dict[bytes, bytes] = {}
    keep(disk, saved(trees))
    if has_crashed:  # after the topology was stored
        trees = trees_of(later)
        trees.load(sorted(disk.items()))
    trees.follow(later)
    assert trees.unknown == (trees.partition_of(key),)


def test_dropping_a_keyspace_rebuilds_no_tree_even_after_a_restart() -> None:
    topology = three_owners(Keyspace(name="default"), Keyspace(name="one", n=1, r=1, w=1))
    (default, one) = topology.keyspaces
    later = replace(topology, keyspaces=(default,), dropped=(DroppedKeyspace(one.stored, 1, 9),))
    trees = trees_of(topology)
    trees.follow(topology)
    key = key_of("x", "one")
    trees.note(key, None, state(key, "a1"))
    trees.follow(later)
    disk: dict[bytes, bytes] = {}
    keep(disk, saved(trees))
    again = trees_of(later)
    again.load(sorted(disk.items()))
    again.follow(later)
    assert trees.unknown == again.unknown == ()


@pytest.mark.parametrize("n", [1, 3])
def test_flush_rebuilds_trees_only_if_the_node_also_missed_a_change_of_n(n: int) -> None:
    topology = three_owners(Keyspace(name="default"), Keyspace(name="one", n=1, r=1, w=1))
    (default, one) = topology.keyspaces
    later = replace(topology, keyspaces=(default, replace(one, n=n, generation=9, flushed=True)))
    trees = trees_of(topology)
    trees.follow(topology)
    key = key_of("x", "one")
    trees.note(key, None, state(key, "a1"))
    trees.follow(later)
    assert (trees.n_of(key), trees.is_incomplete) == (n, n != 1)
    assert not trees.is_shown(key, 1)
