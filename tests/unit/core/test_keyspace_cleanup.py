"""Cleanup: what is left of dropped keyspaces goes, whole, once, and nothing else does."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.batch import Family
from kvnode.core.constants import DROPPED_MAX, REST_TIMES
from kvnode.core.keys import Partition, StorageKey, encode_key, keyspace_of, stored_name
from kvnode.core.keyspace_cleanup import CLEANED, CleanupProgress, KeyspaceCleanup
from kvnode.core.messages import Instant, Outbox, Scanned
from kvnode.core.replica.conflict_log import ConflictLog, entry_of
from kvnode.core.replica.hash_trees import trees_of
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.changes import DropKeyspace, changed
from kvnode.core.ring.topology import OwnerTerm, Topology, Transfer, TransferStage
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.storage.port import scan_all
from tests.support.memory_engine import MemoryEngine
from tests.unit.core.builders import (
    NOW,
    WALL_MS,
    cart,
    dot,
    lives_of_carts,
    record,
    tombstone,
    version,
)

MADE, DROPPED, AGAIN = lives_of_carts(n=1, r=1, w=1)
COUNT = 700
"""More than a slice."""


def key(name: str, of: Topology | None = None) -> StorageKey:
    """Return a key of `default`, or of the carts of a topology."""
    return cart(of, name.encode()) if of else encode_key("default", name.encode())


class Store:
    """A node's records, through its lives."""

    def __init__(self, *, at: Topology = MADE) -> None:
        self.engine = MemoryEngine()
        self.now = NOW
        self.is_busy = False
        self.scans = 0
        self.start_incarnation(at)

    def start_incarnation(self, at: Topology) -> None:
        floors, trees = NodeClock(), trees_of(at)
        floors.load(scan_all(self.engine, Family.FLOORS))
        trees.load(scan_all(self.engine, Family.TREES))
        log = ConflictLog(bytes_max=1 << 20)
        log.load(len(self.names(Family.CONFLICTS)), scan_all(self.engine, Family.CONFLICT_LOG))
        clock = HybridClock(max_skew_ms=60_000)
        self.replica = Replica(1, 9, at, clock, floors, trees=trees, conflicts=log)
        self.cleanup = KeyspaceCleanup(self.replica)

    def hold(self, name: StorageKey, state: Record) -> None:
        self.replica.begin({name: None}, frozenset(), WALL_MS)
        self.replica._store(name, state, was_open=False)
        self.engine.write(self.replica.end())

    def names(self, family: Family) -> list[bytes]:
        return [name for name, _ in scan_all(self.engine, family)]

    def turn(self, *events: Scanned) -> list[Scanned]:
        """Take slices, and return those that are asked for."""
        out = Outbox()
        self.replica.begin({}, frozenset(), WALL_MS)
        for event in events:
            self.cleanup.on_scanned(event, self.now)
        self.cleanup.on_time(self.now, out, is_busy=self.is_busy)
        self.engine.write(self.replica.end())
        self.scans += len(out.scans)
        read = self.engine.scan
        return [
            Scanned(one.id, read(one.family, one.start, one.end, one.limit)) for one in out.scans
        ]

    def clean(self, *events: Scanned, turns: int = 100) -> None:
        """Go on until nothing is left to do, or for so many turns."""
        asked = self.turn(*events)
        while turns and (asked or self.cleanup.next_wake() is not None):
            self.now = max(self.now, self.cleanup.next_wake() or self.now)
            asked, turns = self.turn(*asked), turns - 1

    def check(self) -> None:
        """Assert that trees, count and indexes speak of what is held."""
        held = dict(scan_all(self.engine, Family.RECORDS))
        assert self.replica.trees.census.records == len(held)
        fresh = trees_of(self.replica.topology)
        for name, data in held.items():
            fresh.note(StorageKey(name), None, data)
        for partition in map(Partition, range(MADE.partitions)):
            assert self.replica.trees.root(partition, 1) == fresh.root(partition, 1)
        assert self.replica.conflicts.open == len(self.names(Family.CONFLICTS))
        logged = [*scan_all(self.engine, Family.CONFLICT_LOG)]
        assert self.replica.conflicts.entries == len(logged)
        assert self.replica.conflicts.bytes == sum(len(name) + len(data) for name, data in logged)


def filled() -> Store:
    """Return a store with records of every kind in both keyspaces."""
    store = Store()
    for name, of in ((key("a"), None), (key("a", MADE), MADE)):
        store.hold(name, record(version("a1", key=name), version("b1", key=name)))
        store.hold(key("grave", of), record(tombstone("a2", key=key("grave", of))))
        lost = record(version("a1", key=name), version("b1", key=name))
        entry = entry_of(lost, name, time_ms=WALL_MS, winner=dot("a1"), loser=dot("b1"), rule="")
        store.replica.begin({}, frozenset(), WALL_MS)
        assert store.replica.conflicts.add(store.replica.batch, [entry])
        store.replica.batch.put(Family.TOMBSTONES, key("reaped", of), bytes(24))
        store.engine.write(store.replica.end())
    return store


def test_all_that_is_left_of_a_dropped_keyspace_goes_and_all_else_stays() -> None:
    store = filled()
    before = {family: len(store.names(family)) for family in Family}
    store.replica.follow(DROPPED)
    store.clean()
    kinds = (Family.RECORDS, Family.CONFLICTS, Family.TOMBSTONES, Family.CONFLICT_LOG)
    for family in kinds:
        assert 2 * len(store.names(family)) == before[family] > 0
        assert not [name for name in store.names(family) if b"carts" in name]
    assert store.cleanup.cleaned == 2
    store.check()


def test_what_was_made_again_under_the_name_stays() -> None:
    store = Store()
    store.hold(key("a", MADE), record(version("a1", key=key("a", MADE))))
    store.replica.follow(AGAIN)
    store.hold(key("a", AGAIN), record(version("a2", key=key("a", AGAIN))))
    store.clean()
    assert store.names(Family.RECORDS) == [key("a", AGAIN)]
    store.check()


def test_nothing_is_read_while_nothing_was_dropped_nor_once_all_is_cleaned() -> None:
    store = filled()
    store.clean()
    assert (store.scans, store.cleanup.next_wake()) == (0, None)
    store.replica.follow(DROPPED)
    store.clean()
    store.scans = 0
    store.clean()
    assert (store.scans, store.cleanup.next_wake()) == (0, None)
    store.start_incarnation(DROPPED)
    store.clean()
    assert store.scans == 1  # the row that says so
    store.replica.follow(changed(AGAIN, [DropKeyspace("carts")], b"4"))
    store.clean()
    assert store.scans > 1


@pytest.mark.parametrize("keeps", [0, 1])
def test_a_crash_between_any_two_batches_loses_nothing_but_time(keeps: int) -> None:
    store = Store()
    for number in range(COUNT):
        name = key(f"{number}", MADE if number % 2 else None)
        store.hold(name, record(version("a1", key=name)))
    store.replica.follow(DROPPED)
    for _ in range(20):
        store.clean(turns=2)
        store.engine.flush()
        store.clean(turns=1)
        store.engine.crash(keep=keeps)
        store.start_incarnation(DROPPED)
        store.replica.trees.recount(None, estimate=len(store.names(Family.RECORDS)))
        store.check()
    assert len(store.names(Family.RECORDS)) == COUNT // 2
    assert CleanupProgress.decode(
        store.engine.scan(Family.META, CLEANED, None, 1)[0][1]
    ) == CleanupProgress(DROPPED.epoch)


def test_after_a_restart_it_goes_on_where_it_was_unless_the_store_is_in_doubt() -> None:
    place = key("m", MADE)
    for is_in_doubt in (False, True):
        store = Store()
        store.hold(key("a", MADE), record(version("a1", key=key("a", MADE))))
        store.replica.begin({}, frozenset(), WALL_MS)
        beyond = CleanupProgress(0, DROPPED.epoch, 0, b"\xff" * 9)
        store.replica.batch.put(Family.META, CLEANED, beyond.encode())
        store.engine.write(store.replica.end())
        store.start_incarnation(DROPPED)
        if is_in_doubt:
            store.replica.doubt([store.replica.trees.partition_of(place)])
        store.clean()
        assert len(store.names(Family.RECORDS)) == (0 if is_in_doubt else 1)


def test_it_rests_while_clients_are_served() -> None:
    store = filled()
    store.replica.follow(DROPPED)
    store.is_busy = True
    asked = store.turn(*store.turn())
    began, took = store.now, 1_000
    store.now = Instant(began + took)
    assert store.turn(*asked) == []
    assert store.cleanup.next_wake() == store.now + REST_TIMES * took


def test_a_slice_that_cannot_be_read_is_asked_for_again_much_later() -> None:
    store = filled()
    store.replica.follow(DROPPED)
    (asked,) = store.turn(*store.turn())
    assert store.turn(replace(asked, pairs=None)) == []
    assert store.cleanup.next_wake() == store.now + 60_000_000
    store.clean()
    assert store.cleanup.cleaned == 2


def test_what_others_removed_meanwhile_is_not_counted_twice() -> None:
    store = filled()
    store.replica.follow(DROPPED)
    (asked,) = store.turn(*store.turn())
    store.replica.begin({}, frozenset(), WALL_MS)
    store.replica.floors.drop(Partition(0))  # as who gives up a partition
    store.engine.write(store.replica.end())
    again = store.turn(asked)
    assert store.cleanup.cleaned == 0
    store.clean(*again)
    assert store.cleanup.cleaned == 2
    store.check()


def test_damage_in_what_goes_has_its_trees_rebuilt() -> None:
    store = filled()
    name = key("a", MADE)
    data = store.engine.spaces.families[Family.RECORDS][name]
    store.engine.spaces.families[Family.RECORDS][name] = data[:20]
    store.replica.follow(DROPPED)
    store.clean()
    assert name not in store.names(Family.RECORDS)
    assert store.replica.trees.unknown == (store.replica.trees.partition_of(name),)
    assert store.replica.trees.census.records == len(store.names(Family.RECORDS))


def test_a_partition_that_is_given_up_goes_whole_also_in_mid_walk() -> None:
    store = filled()
    store.replica.follow(DROPPED)
    asked = store.turn(*store.turn())
    place = store.replica.trees.partition_of(key("a"))
    store.replica.begin({}, frozenset(), WALL_MS)
    store.cleanup.give_up(place)
    store.engine.write(store.replica.end())
    store.clean(*asked)
    held = store.names(Family.RECORDS)
    assert held == [key("grave")]
    assert store.replica.trees.partition_of(key("grave")) != place
    assert (store.cleanup.given_up, store.replica.trees.census.records) == (1, 1)


def test_of_a_keyspace_with_fewer_copies_what_is_not_owned_here_goes() -> None:
    *others, carts = MADE.keyspaces
    two = replace(MADE, keyspaces=(*others, replace(carts, n=2)))
    store = Store(at=two)
    names = [key(str(each), of) for each in range(COUNT) for of in (None, MADE)]
    for name in names[:200]:
        store.hold(name, record(version("a1", key=name)))
    settled = replace(two, keyspaces=(*others, replace(carts, n=1, since=9)), epoch=9)
    store.replica.follow(settled)
    store.clean()

    def is_owned(name: StorageKey) -> bool:
        partition = store.replica.trees.partition_of(name)
        n = 3 if keyspace_of(name) == "default" else 1
        return 1 in settled.row(partition, n)

    left = [StorageKey(name) for name in store.names(Family.RECORDS)]
    owned = [name for name in names[:200] if is_owned(name)]
    assert left == sorted(owned)
    assert 100 < len(left) < 200
    assert store.cleanup.next_wake() is None


def test_of_a_partition_that_moves_it_stays_until_all_who_own_it_now_have_it() -> None:
    """One of them may have taken the place of a disk that was lost."""
    *others, carts = MADE.keyspaces
    store = Store()
    names = [key(str(each), MADE) for each in range(COUNT)]
    for name in names:
        store.hold(name, record(version("a1", key=name)))
    settled = replace(MADE, keyspaces=(*others, replace(carts, since=9)), epoch=9)
    partition_of = store.replica.trees.partition_of
    owned = {name for name in names if 1 in MADE.row(partition_of(name), 1)}
    place = next(each for each in map(partition_of, names) if 1 not in MADE.row(each, 1))
    moving = Transfer(place, MADE.owner_numbers[place], TransferStage.FILLING, 9)
    store.replica.follow(replace(settled, transfers=(moving,)))
    store.clean()
    left = {name for name in names if partition_of(name) == place}
    assert {*store.names(Family.RECORDS)} == owned | left
    still = replace(settled, epoch=10)
    store.start_incarnation(still)
    store.clean(turns=1)
    store.start_incarnation(still)  # in mid-walk
    store.clean()
    assert {*store.names(Family.RECORDS)} == owned
    assert store.cleanup.next_wake() is None


def test_what_is_left_of_it_in_a_partition_that_is_owned_again_goes_too() -> None:
    default, *_, carts = MADE.keyspaces
    fewer = replace(carts, n=1, since=9)
    store = Store()
    names = [key(str(each), MADE) for each in range(100)]
    for name in names:
        store.hold(name, record(version("a1", key=name)))
    for n, epoch in ((2, 9), (3, 12)):
        mine = replace(default, n=n, since=epoch)
        rows = tuple(row[:n] for row in MADE.owner_numbers)
        settled = replace(MADE, keyspaces=(mine, fewer), owner_numbers=rows, epoch=epoch)
        store.replica.follow(settled)
        store.clean()
    first = [MADE.row(store.replica.trees.partition_of(name), 1) for name in names]
    owned = [name for name, row in zip(names, first, strict=True) if 1 in row]
    assert store.names(Family.RECORDS) == sorted(owned)


def test_what_was_written_since_the_slice_was_read_is_read_again_and_goes() -> None:
    """By who knew a later topology, which took it back: the trees tell of what is there now."""
    *others, carts = MADE.keyspaces
    store = Store(at=replace(MADE, keyspaces=(*others, replace(carts, since=9)), epoch=9))
    members, partition_of = store.replica.topology, store.replica.trees.partition_of
    names = (key(str(each), MADE) for each in range(COUNT))
    name = next(each for each in names if 1 not in members.row(partition_of(each), 1))
    store.hold(name, record(version("a1", key=name)))
    asked = store.turn(*store.turn())
    store.replica.early += 1
    held = store.engine.multi_get(Family.RECORDS, [name])
    store.replica.begin(dict(zip([name], held, strict=True)), frozenset(), WALL_MS)
    store.replica._store(name, record(version("a2", key=name)), was_open=False)
    store.engine.write(store.replica.end())
    store.clean(*asked)
    assert store.names(Family.RECORDS) == []
    store.check()


def test_who_owns_a_partition_again_keeps_nothing_that_it_owned_only_before() -> None:
    """It has another place in the row, and some keyspaces have fewer copies."""
    store = Store()
    partition_of = store.replica.trees.partition_of
    for number in range(100):
        name = key(str(number), MADE)
        store.hold(name, record(version("a1", key=name)))
    owned = [name for name in map(StorageKey, store.names(Family.RECORDS))
             if 1 in MADE.row(partition_of(name), 1)]  # fmt: skip
    place = next(each for each in range(16) if MADE.row(each, 1) != (1,))
    moving = Transfer(Partition(0), MADE.owner_numbers[0], TransferStage.FILLING, 9)
    back = replace(MADE, terms=(OwnerTerm(place, 1, 9),), epoch=9)
    store.replica.follow(replace(back, transfers=(moving,)))
    store.clean()
    assert store.scans == 0, "it waits until nothing moves"
    store.replica.follow(replace(back, epoch=10))
    store.clean()
    assert store.names(Family.RECORDS) == owned
    store.check()


def test_a_keyspace_is_cleaned_although_later_drops_pushed_it_out_of_the_topology() -> None:
    store = filled()
    [carts] = DROPPED.dropped
    later = [
        carts._replace(stored=stored_name("other", carts.epoch + at), epoch=carts.epoch + at)
        for at in range(1, DROPPED_MAX + 1)
    ]
    store.replica.follow(replace(DROPPED, dropped=tuple(later), epoch=later[-1].epoch))
    assert store.replica.trees.is_incomplete, "its records are in the trees of an n that is gone"
    store.clean()
    assert [keyspace_of(StorageKey(name)) for name in store.names(Family.RECORDS)] == 2 * [
        "default"
    ]
    # A keyspace that a newer topology creates is unknown here too, but it is not dropped.
    assert not store.replica.is_dropped(encode_key("new", b"key", life=later[-1].epoch + 1))
