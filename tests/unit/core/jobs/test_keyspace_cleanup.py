"""Tests that cleanup removes all data of dropped keyspaces exactly once, and nothing else."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.constants import DROPPED_MAX, REST_TIMES
from kvnode.core.jobs.keyspace_cleanup import CLEANED, CleanupProgress, KeyspaceCleanup
from kvnode.core.keys import Partition, StorageKey, encode_key, keyspace_of, stored_name
from kvnode.core.replica.conflict_log import ConflictLog, entry_of
from kvnode.core.replica.hash_trees import trees_of
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.changes import CreateKeyspace, DropKeyspace, FlushKeyspaces, changed
from kvnode.core.ring.topology import OwnerTerm, Topology, Transfer, TransferStage
from kvnode.core.tasks.steps import NEVER
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.storage.port import scan_all
from tests.support.core.replica_tasks import ReplicaTaskRig
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.unit.core.builders import (
    WALL_MS,
    cart,
    dot,
    generations_of_carts,
    record,
    tombstone,
    version,
)

pytestmark = pytest.mark.slow

MADE, DROPPED, AGAIN = generations_of_carts(n=1, r=1, w=1)
COUNT = 700
"""More records than fit into one slice."""


def key(name: str, of: Topology | None = None) -> StorageKey:
    """Return a key of `default`, or of `carts` in the given topology."""
    return cart(of, name.encode()) if of else encode_key("default", name.encode())


class Store(ReplicaTaskRig):
    """A node's store, which survives restarts."""

    def __init__(self, *, at: Topology = MADE) -> None:
        self.engine = FaultyEngine()
        self.start_incarnation(at)

    def start_incarnation(self, at: Topology) -> None:
        node_clock, trees = NodeClock(), trees_of(at)
        node_clock.load(scan_all(self.engine, Family.FLOORS))
        trees.load(scan_all(self.engine, Family.TREES))
        log = ConflictLog(bytes_max=1 << 20)
        log.load(len(self.names(Family.CONFLICTS)), scan_all(self.engine, Family.CONFLICT_LOG))
        clock = HybridClock(max_skew_ms=60_000)
        replica = Replica(1, 9, at, clock, node_clock, trees=trees, conflicts=log)
        super().__init__(replica, self.engine)
        self.cleanup = KeyspaceCleanup(self.runner, replica)
        self.cleanup.restart()

    def hold(self, name: StorageKey, state: Record) -> None:
        self.replica.begin({name: None}, frozenset(), WALL_MS)
        self.replica.store(name, state, was_open=False)
        self.engine.write(self.replica.end())

    def names(self, family: Family) -> list[bytes]:
        return [name for name, _ in scan_all(self.engine, family)]

    def clean(self) -> None:
        """Run until no work remains."""
        self.run()
        assert self.runner.due_at == NEVER

    def check(self) -> None:
        """Assert that the hash trees, the record count and the indexes match the records."""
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


def test_cleanup_removes_all_data_of_a_dropped_keyspace_and_nothing_else() -> None:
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


def test_data_of_a_recreated_keyspace_is_kept() -> None:
    store = Store()
    store.hold(key("a", MADE), record(version("a1", key=key("a", MADE))))
    store.replica.follow(AGAIN)
    store.hold(key("a", AGAIN), record(version("a2", key=key("a", AGAIN))))
    store.clean()
    assert store.names(Family.RECORDS) == [key("a", AGAIN)]
    store.check()


def test_nothing_is_scanned_before_a_drop_or_after_its_cleanup() -> None:
    store = Store()
    store.hold(key("a"), record(version("a1", key=key("a"))))
    store.clean()
    assert store.scans == []
    store.replica.follow(DROPPED)
    store.clean()
    store.scans.clear()
    store.clean()
    assert store.scans == []
    store.start_incarnation(DROPPED)
    store.clean()
    assert store.scans == [CLEANED]
    store.replica.follow(changed(AGAIN, [DropKeyspace("carts")], b"4"))
    store.clean()
    assert len(store.scans) > 1


@pytest.mark.parametrize("keeps", [0, 1])
def test_cleanup_survives_a_crash_between_any_two_batches(keeps: int) -> None:
    store = Store()
    for number in range(COUNT):
        name = key(f"{number}", MADE if number % 2 else None)
        store.hold(name, record(version("a1", key=name)))
    store.replica.follow(DROPPED)
    for _ in range(20):
        store.turn()
        store.engine.flush()
        store.turn()
        store.engine.crash(keep=keeps)
        store.start_incarnation(DROPPED)
        store.replica.trees.recount(None, estimate=len(store.names(Family.RECORDS)))
        store.check()
    assert len(store.names(Family.RECORDS)) == COUNT // 2
    assert CleanupProgress.decode(
        store.engine.scan(Family.META, CLEANED, None, 1)[0][1]
    ) == CleanupProgress(DROPPED.epoch)


def test_cleanup_resumes_after_a_restart_but_starts_over_if_the_node_is_unproven() -> None:
    place = key("m", MADE)
    for is_unproven in (False, True):
        store = Store()
        store.hold(key("a", MADE), record(version("a1", key=key("a", MADE))))
        store.replica.begin({}, frozenset(), WALL_MS)
        beyond = CleanupProgress(0, DROPPED.epoch, 0, b"\xff" * 9)
        store.replica.batch.put(Family.META, CLEANED, beyond.encode())
        store.engine.write(store.replica.end())
        store.start_incarnation(DROPPED)
        if is_unproven:
            store.replica.mark_unproven([store.replica.trees.partition_of(place)])
        store.clean()
        assert len(store.names(Family.RECORDS)) == (0 if is_unproven else 1)


def test_cleanup_is_throttled_under_client_load() -> None:
    store = filled()
    store.replica.follow(DROPPED)
    store.flags["is_busy"] = True
    store.turn()
    scans, took = len(store.scans), 1_000
    store.now += took
    store.run()
    assert len(store.scans) == scans
    assert store.runner.due_at == store.now + REST_TIMES * took


def test_records_that_the_same_turn_has_removed_are_not_counted_twice() -> None:
    store = filled()
    store.replica.follow(DROPPED)
    place = store.replica.trees.partition_of(key("a", MADE))
    assert store.replica.trees.partition_of(key("grave", MADE)) != place
    store.turn(first=lambda: store.cleanup.give_up(place))
    assert store.cleanup.cleaned == 1
    store.clean()
    assert store.replica.trees.census.records == len(store.names(Family.RECORDS))


def test_removing_a_damaged_record_triggers_a_tree_rebuild() -> None:
    store = filled()
    name = key("a", MADE)
    data = store.engine.spaces.families[Family.RECORDS][name]
    store.engine.spaces.families[Family.RECORDS][name] = data[:20]
    store.replica.follow(DROPPED)
    store.clean()
    assert name not in store.names(Family.RECORDS)
    assert store.replica.trees.unknown == (store.replica.trees.partition_of(name),)
    assert store.replica.trees.census.records == len(store.names(Family.RECORDS))


def test_partition_dropped_during_cleanup_is_removed_completely() -> None:
    store = filled()
    store.replica.follow(DROPPED)
    store.turn()
    place = store.replica.trees.partition_of(key("a"))
    store.replica.begin({}, frozenset(), WALL_MS)
    store.cleanup.give_up(place)
    store.engine.write(store.replica.end())
    store.clean()
    held = store.names(Family.RECORDS)
    assert held == [key("grave")]
    assert store.replica.trees.partition_of(key("grave")) != place
    assert (store.cleanup.given_up, store.replica.trees.census.records) == (1, 1)


def test_lowering_n_removes_the_records_that_the_node_no_longer_replicates() -> None:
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
        return 1 in settled.current_replicas(partition, n)

    left = [StorageKey(name) for name in store.names(Family.RECORDS)]
    owned = [name for name in names[:200] if is_owned(name)]
    assert left == sorted(owned)
    assert 100 < len(left) < 200


def test_excess_records_of_a_moving_partition_are_kept_until_the_transfer_ends() -> None:
    """One of the replicas may be replacing a lost disk."""
    *others, carts = MADE.keyspaces
    store = Store()
    names = [key(str(each), MADE) for each in range(COUNT)]
    for name in names:
        store.hold(name, record(version("a1", key=name)))
    settled = replace(MADE, keyspaces=(*others, replace(carts, since=9)), epoch=9)
    partition_of = store.replica.trees.partition_of
    owned = {name for name in names if 1 in MADE.current_replicas(partition_of(name), 1)}
    place = next(
        each for each in map(partition_of, names) if 1 not in MADE.current_replicas(each, 1)
    )
    moving = Transfer(place, MADE.owner_numbers[place], TransferStage.FILLING, 9)
    store.replica.follow(replace(settled, transfers=(moving,)))
    store.clean()
    left = {name for name in names if partition_of(name) == place}
    assert {*store.names(Family.RECORDS)} == owned | left
    still = replace(settled, epoch=10)
    store.start_incarnation(still)
    store.turn()
    store.start_incarnation(still)  # in the middle of the scan
    store.clean()
    assert {*store.names(Family.RECORDS)} == owned


def test_excess_records_are_removed_from_a_partition_that_is_replicated_again() -> None:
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
    first = [MADE.current_replicas(store.replica.trees.partition_of(name), 1) for name in names]
    owned = [name for name, row in zip(names, first, strict=True) if 1 in row]
    assert store.names(Family.RECORDS) == sorted(owned)


def test_record_written_in_the_turn_of_the_scan_is_removed() -> None:
    """The writer knew a later topology that was then cancelled. The trees must stay correct."""
    *others, carts = MADE.keyspaces
    store = Store(at=replace(MADE, keyspaces=(*others, replace(carts, since=9)), epoch=9))
    members, partition_of = store.replica.topology, store.replica.trees.partition_of
    names = (key(str(each), MADE) for each in range(COUNT))
    name = next(each for each in names if 1 not in members.current_replicas(partition_of(each), 1))
    store.hold(name, record(version("a1", key=name)))
    newer = record(version("a2", key=name))
    store.turn(name, first=lambda: store.replica.store(name, newer, was_open=False))
    assert store.names(Family.RECORDS) == []
    store.check()


def test_returning_replica_removes_records_that_it_replicated_only_earlier() -> None:
    """The node now has a different position, and some keyspaces have a lower n."""
    store = Store()
    partition_of = store.replica.trees.partition_of
    for number in range(100):
        name = key(str(number), MADE)
        store.hold(name, record(version("a1", key=name)))
    owned = [name for name in map(StorageKey, store.names(Family.RECORDS))
             if 1 in MADE.current_replicas(partition_of(name), 1)]  # fmt: skip
    place = next(each for each in range(16) if MADE.current_replicas(each, 1) != (1,))
    moving = Transfer(Partition(0), MADE.owner_numbers[0], TransferStage.FILLING, 9)
    back = replace(MADE, terms=(OwnerTerm(place, 1, 9),), epoch=9)
    store.replica.follow(replace(back, transfers=(moving,)))
    store.clean()
    assert store.scans == [], "it waits until nothing moves"
    store.replica.follow(replace(back, epoch=10))
    store.clean()
    assert store.names(Family.RECORDS) == owned
    store.check()


def test_owner_that_a_transfer_moved_down_removes_the_records_of_its_old_position() -> None:
    """The keyspace was created during the transfer, which therefore did not keep the positions."""
    store = Store()
    names = [key(str(each), MADE) for each in range(100)]
    partition_of = store.replica.trees.partition_of
    owned = sorted(name for name in names if 1 in MADE.current_replicas(partition_of(name), 1))
    for name in owned:
        store.hold(name, record(version("a1", key=name)))
    store.replica.follow(replace(MADE, epoch=9))
    store.clean()
    assert store.scans == [], "the node holds only what it replicates"
    place, rows = partition_of(owned[0]), [*MADE.owner_numbers]
    rows[place] = rows[place][::-1]
    store.replica.follow(replace(MADE, owner_numbers=tuple(rows), epoch=10))
    store.clean()
    assert store.names(Family.RECORDS) == [name for name in owned if partition_of(name) != place]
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
    assert not store.replica.is_dropped(encode_key("new", b"key", generation=later[-1].epoch + 1))


def flushed(topology: Topology, *names: str, times: int = 1) -> Topology:
    for _ in range(times):
        topology = changed(topology, [FlushKeyspaces(names)], b"flush")
    return topology


@pytest.mark.parametrize("times", [1, DROPPED_MAX + 1])
@pytest.mark.parametrize("name", ["default", "carts"])
def test_cleanup_removes_the_data_of_flushes_that_the_node_missed(name: str, times: int) -> None:
    store, later = filled(), flushed(MADE, name, times=times)
    store.replica.follow(later)
    assert not store.replica.trees.is_incomplete
    new = encode_key(name, b"a", generation=later.epoch)
    store.hold(new, record(version("a3", key=new)))
    store.clean()
    for family in (Family.RECORDS, Family.CONFLICTS, Family.TOMBSTONES, Family.CONFLICT_LOG):
        assert [each for each in store.names(family) if name.encode() in each] in ([], [new])
    other = key("a", MADE if name == "default" else None)
    assert {new, other} <= {*store.names(Family.RECORDS)}
    store.check()


def test_cleanup_removes_flushed_data_of_a_keyspace_that_was_then_dropped_and_recreated() -> None:
    store = filled()
    changes = [DropKeyspace("carts"), CreateKeyspace("carts", {})]
    store.replica.follow(changed(flushed(MADE, "carts"), changes, b"again"))
    assert not store.replica.trees.is_incomplete
    store.clean()
    assert store.cleanup.cleaned == 2
    store.check()


def test_generation_of_a_flush_that_the_node_has_not_received_is_not_obsolete() -> None:
    store = Store(at=flushed(MADE, "carts"))
    assert store.replica.is_dropped(key("a", MADE))
    assert not store.replica.is_dropped(key("a", flushed(MADE, "carts", times=2)))
