"""Tests for the records that a turn reads and changes, and the indexes that follow each change."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.base.request_ids import RequestIdAllocator
from kvnode.core.keys import Partition, encode_key, partition_of_key
from kvnode.core.replica.conflict_log import ConflictLog
from kvnode.core.replica.hash_trees import fingerprint, trees_of
from kvnode.core.replica.journal import Journal
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.proofs import UNPROVEN, UnprovenPartitions
from kvnode.core.replica.record_store import RecordStore, UnreadableRecord
from kvnode.core.replica.tombstones import due_at, key_at, reaped_of
from kvnode.core.ring.topology import (
    Keyspace,
    OwnerTerm,
    ReplicationSettings,
    Topology,
    TransferStage,
)
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded, encode
from kvnode.core.versions.resolve import is_open
from kvnode.storage.port import scan_all
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.unit.core.builders import (
    KEY,
    WALL_MS,
    context,
    dot,
    record,
    stamp,
    tombstone,
    topology,
    version,
)

TOPOLOGY = topology()
ALIVE = record(version("a1"))
GRAVE = record(tombstone("a1"))


def shelf() -> RecordStore:
    conflicts = ConflictLog(bytes_max=0)
    return RecordStore(
        TOPOLOGY,
        NodeClock(),
        trees_of(TOPOLOGY),
        UnprovenPartitions(1, TOPOLOGY),
        conflicts,
        RequestIdAllocator(9),
        Journal(HybridClock(max_skew_ms=0)),
    )


def turn(
    each: RecordStore, before: Record | None, *after: Record
) -> dict[tuple[Family, bytes], bytes | None]:
    """Store the records of KEY in order in one turn, and return the resulting batch changes."""
    data = encode(KEY, before) if before else None
    each.begin({KEY: data}, frozenset(), WALL_MS)
    for state in after:
        each.store(KEY, state, was_open=is_open(each.peek(KEY)))
    return {(family, key): value for family, key, value in each.end().changes}


def test_stored_record_is_visible_for_the_rest_of_the_turn() -> None:
    each = shelf()
    each.begin({KEY: None}, frozenset(), WALL_MS)
    each.store(KEY, ALIVE, was_open=False)
    assert each.peek(KEY) == ALIVE
    assert each.is_dirty(KEY)


def test_record_without_versions_is_deleted_but_its_encoding_is_returned() -> None:
    each = shelf()
    gone = Record(context("a1"), (), ())
    each.begin({KEY: encode(KEY, ALIVE)}, frozenset(), WALL_MS)
    assert each.store(KEY, gone, was_open=False) == encode(KEY, gone)
    assert each.peek(KEY) == EMPTY
    assert each.is_dirty(KEY)
    assert (Family.RECORDS, KEY, None) in each.end().changes


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (None, (ALIVE,)),
        (ALIVE, (record(version("a2")),)),
        (ALIVE, (EMPTY,)),
        (None, (ALIVE, EMPTY)),
    ],
    ids=["new", "changed", "removed", "come and gone"],
)
def test_hash_tree_reflects_the_last_record_of_each_turn(
    before: Record | None, after: tuple[Record, ...]
) -> None:
    each = shelf()
    if before is not None:
        turn(each, None, before)
    turn(each, before, *after)
    last = after[-1]
    expected = fingerprint(KEY, encode(KEY, last)) if last.versions else 0
    assert each.trees.root(each.trees.partition_of(KEY), 1) == expected


def graves_of(changes: dict[tuple[Family, bytes], bytes | None]) -> dict[int, bool]:
    """Return each due time in the tombstone index, and whether its entry was added or removed."""
    found = [
        (name, value) for (family, name), value in changes.items() if family is Family.TOMBSTONES
    ]
    assert all(key_at(name) == KEY for name, _ in found)
    return {due_at(name): value is not None for name, value in found}


def test_deleted_record_enters_the_tombstone_index_and_leaves_it_when_rewritten() -> None:
    each = shelf()
    assert graves_of(turn(each, None, GRAVE)) == {WALL_MS: True}
    assert graves_of(turn(each, GRAVE, record(version("a2")))) == {WALL_MS: False}


def test_expiring_record_is_due_at_its_latest_expiry_or_timestamp() -> None:
    soon, later = WALL_MS + 500, WALL_MS + 700
    state = record(version("a1", expires_ms=soon), version("b1", expires_ms=later))
    assert graves_of(turn(shelf(), None, state)) == {later: True}
    state = record(version("a1", ms=9, expires_ms=5))
    assert graves_of(turn(shelf(), None, state)) == {WALL_MS + 9: True}


@pytest.mark.parametrize(
    "state",
    [
        ALIVE,
        record(tombstone("a1"), version("b1")),
        record(version("a1", expires_ms=5), version("b1")),
    ],
    ids=["alive", "beside a tombstone", "beside one that expires"],
)
def test_record_with_a_permanent_value_is_not_in_the_tombstone_index(state: Record) -> None:
    assert graves_of(turn(shelf(), None, state)) == {}


def test_removed_tombstone_is_remembered_in_the_same_turn() -> None:
    each = shelf()
    value = turn(each, GRAVE, Record(context("a1"), (), ()))[Family.TOMBSTONES, KEY]
    reaped = reaped_of(value)
    assert reaped is not None
    assert reaped.stamp == GRAVE.versions[0].timestamp
    assert each.reaped(KEY) == reaped


def test_removed_tombstone_is_remembered_even_if_it_had_a_sibling() -> None:
    """Another replica has reaped the tombstone, and its context also supersedes the sibling."""
    state = record(tombstone("a1", ms=5), version("b1"))
    reaped = reaped_of(
        turn(shelf(), state, Record(context("a1", "b1"), (), ()))[Family.TOMBSTONES, KEY]
    )
    assert reaped is not None
    assert reaped.stamp == stamp(5)


def test_removed_tombstone_is_not_remembered_if_no_node_has_older_data() -> None:
    each = shelf()
    each.begin({KEY: encode(KEY, GRAVE)}, frozenset(), WALL_MS)
    each.remove(KEY, GRAVE, is_known_everywhere=True)
    changes = {(family, key): value for family, key, value in each.end().changes}
    assert graves_of(changes) == {WALL_MS: False}


def test_unreadable_record_is_never_treated_as_absent() -> None:
    each = shelf()
    each.begin({KEY: None}, frozenset((KEY,)), WALL_MS)
    for read in (each._read_raw, each.peek, each.held):
        with pytest.raises(UnreadableRecord):
            read(KEY)
    assert each.has_fetched(KEY)


def test_damaged_record_is_unreadable_and_raises_an_alarm() -> None:
    each = shelf()
    each.begin({KEY: Encoded(b"\x01\x02")}, frozenset(), WALL_MS)
    for read in (each.peek, each.held):
        with pytest.raises(UnreadableRecord):
            read(KEY)
    assert len(each.alarms) == 2


def test_node_clock_trees_and_unproven_marks_share_the_batch_with_the_records() -> None:
    each = shelf()
    each.begin({KEY: None}, frozenset(), WALL_MS)
    each.store(KEY, ALIVE, was_open=False)
    each.node_clock.add(each.trees.partition_of(KEY), ALIVE.versions[0].dot)
    each.proofs.mark_unproven([each.trees.partition_of(KEY)])
    families = {family for family, _, _ in each.end().changes}
    assert families == {Family.RECORDS, Family.FLOORS, Family.TREES, Family.META}


# ---- open conflicts -----------------------------------------------------------------------------


OPEN = record(version("a1"), version("b1"))


def test_a_conflict_enters_and_leaves_the_index_and_is_counted_once() -> None:
    each = shelf()
    assert turn(each, ALIVE, OPEN, OPEN)[Family.CONFLICTS, KEY] == b""
    assert each.conflicts.open == 1
    assert turn(each, OPEN, ALIVE)[Family.CONFLICTS, KEY] is None
    assert each.conflicts.open == 0


def test_expired_siblings_still_enter_the_conflict_index() -> None:
    past = record(version("a1", expires_ms=1), version("b1", expires_ms=2))
    each = shelf()
    assert turn(each, None, past)[Family.CONFLICTS, KEY] == b""
    assert each.conflicts.open == 1


def test_pruned_conflict_leaves_the_index_and_the_count() -> None:
    each = shelf()
    turn(each, None, OPEN)
    each.begin({KEY: encode(KEY, OPEN)}, frozenset(), WALL_MS)
    each.prune(KEY, (OPEN.versions[0].dot,))
    changes = {(family, key): value for family, key, value in each.end().changes}
    assert changes[Family.CONFLICTS, KEY] is None
    assert each.conflicts.open == 0
    assert each.peek(KEY).versions == OPEN.versions[1:]


# ---- ownership terms -----------------------------------------------------------------------------


def moved(epoch: int, *, to: int = 1) -> Topology:
    """Return a topology in which node `to` became a replica of KEY's partition in this epoch."""
    partition = partition_of_key(KEY, TOPOLOGY.partition_bits)
    return replace(TOPOLOGY, epoch=epoch, terms=(OwnerTerm(partition, to, epoch),))


def reopened(engine: FaultyEngine, followed: Topology) -> RecordStore:
    """Simulate a restart with the topology that the node last applied."""
    node_clock, proofs = NodeClock(), UnprovenPartitions(1, followed)
    node_clock.load(scan_all(engine, Family.FLOORS))
    trees, log = trees_of(followed), ConflictLog(bytes_max=0)
    each = RecordStore(
        followed,
        node_clock,
        trees,
        proofs,
        log,
        RequestIdAllocator(10),
        Journal(HybridClock(max_skew_ms=0)),
    )
    proofs.load(dict(scan_all(engine, Family.META)).get(UNPROVEN))
    return each


def test_replica_in_a_new_term_is_unproven_but_keeps_its_records() -> None:
    each, engine = shelf(), FaultyEngine()
    partition = each.trees.partition_of(KEY)
    each.begin({KEY: None}, frozenset(), WALL_MS)
    each.store(KEY, ALIVE, was_open=False)
    each.node_clock.add(partition, dot("a1"))
    engine.write(each.end())

    each.follow(moved(4, to=2))
    assert each.proofs.is_whole, "another one's term"
    for _ in range(2):  # once before the turn and once in it
        each.follow(moved(7))
    assert each.proofs.unproven == (partition,)
    assert not each.node_clock.has_seen(partition, dot("a1"))
    assert each.node_clock.drops_of(partition) == 1
    each.begin({KEY: encode(KEY, ALIVE)}, frozenset(), WALL_MS)
    assert each.peek(KEY) == ALIVE
    engine.write(each.end())

    again = reopened(engine, moved(7))
    assert again.proofs.unproven == (partition,)
    assert again.node_clock.drops_of(partition) == 0, "it is of this term already"


def test_new_term_is_detected_after_a_crash_before_it_was_stored() -> None:
    each, engine = shelf(), FaultyEngine()
    partition = each.trees.partition_of(KEY)
    each.begin({KEY: None}, frozenset(), WALL_MS)
    each.node_clock.add(partition, dot("a1"))
    engine.write(each.end())
    again = reopened(engine, moved(7))
    assert again.proofs.unproven == (partition,)
    assert not again.node_clock.has_seen(partition, dot("a1"))


# ---- dropped partitions --------------------------------------------------------------------------


def stored(engine: FaultyEngine) -> dict[str, int]:
    """Return the number of entries in each column family that holds per-record data."""
    return {each.name: len([*scan_all(engine, each)]) for each in OF_RECORDS}


OF_RECORDS = (Family.RECORDS, Family.CONFLICTS, Family.TOMBSTONES, Family.FLOORS)
KEYS = [encode_key("default", b"%d" % each) for each in range(99)]
BESIDE = next(key for key in KEYS if partition_of_key(key, 4) == partition_of_key(KEY, 4))
OTHER = next(key for key in KEYS if partition_of_key(key, 4) != partition_of_key(KEY, 4))


def test_clearing_a_partition_removes_all_its_data_but_keeps_later_writes() -> None:
    each, engine = shelf(), FaultyEngine()
    partition = each.trees.partition_of(KEY)
    twins = record(version("a1"), version("b1"))
    each.begin({KEY: None, OTHER: None, BESIDE: None}, frozenset(), WALL_MS)
    each.store(KEY, twins, was_open=False)
    each.store(BESIDE, record(tombstone("a2", key=BESIDE)), was_open=False)
    each.store(OTHER, record(version("a1", key=OTHER)), was_open=False)
    for name in ("a1", "b1"):
        each.node_clock.add(partition, dot(name))
    engine.write(each.end())
    held = {KEY: encode(KEY, twins), BESIDE: encode(BESIDE, record(tombstone("a2", key=BESIDE)))}

    each.begin(held, frozenset(), WALL_MS, tombstones={KEY: bytes(24)})
    each.store(KEY, record(version("a3")), was_open=True)
    each.clear(partition)
    assert each.peek(KEY) == EMPTY
    assert each.reaped(KEY) is None
    assert not each.node_clock.has_seen(partition, dot("a1"))
    each.store(BESIDE, record(version("c1", key=BESIDE)), was_open=False)
    engine.write(each.end())

    assert stored(engine) == {"RECORDS": 2, "CONFLICTS": 0, "TOMBSTONES": 0, "FLOORS": 0}
    assert {name for name, _ in scan_all(engine, Family.RECORDS)} == {OTHER, BESIDE}
    assert each.trees.unknown == (partition,)
    assert each.trees.root(each.trees.partition_of(OTHER), 1) != 0
    assert each.trees.census.records == 2


def test_unreadable_record_is_absent_after_its_partition_is_cleared() -> None:
    each = shelf()
    each.begin({}, frozenset((KEY, OTHER)), WALL_MS)
    each.clear(each.trees.partition_of(KEY))
    assert each.peek(KEY) == EMPTY
    with pytest.raises(UnreadableRecord):
        each.peek(OTHER)


def test_gaining_a_keyspace_resets_the_node_clock_but_keeps_the_partition_proven() -> None:
    each, engine = shelf(), FaultyEngine()
    one = Keyspace(name="one", n=1, r=1, w=1)
    grows = replace(one, other=ReplicationSettings(3, 2, 2), stage=TransferStage.FILLING, since=7)
    before = replace(TOPOLOGY, keyspaces=(*TOPOLOGY.keyspaces, one))
    filling = replace(TOPOLOGY, keyspaces=(*TOPOLOGY.keyspaces, grows), epoch=7)
    first, second = (
        next(Partition(p) for p, row in enumerate(TOPOLOGY.owner_numbers) if row[at] == 1)
        for at in (0, 1)
    )
    each.follow(before)
    each.begin({}, frozenset(), WALL_MS)
    for partition in (first, second):
        each.node_clock.add(partition, dot("a1"))
    engine.write(each.end())
    for _ in range(2):
        each.follow(filling)
    assert each.proofs.is_whole
    assert each.node_clock.has_seen(first, dot("a1")), "it has had that keyspace there all the time"
    assert not each.node_clock.has_seen(second, dot("a1"))
    each.begin({}, frozenset(), WALL_MS)
    engine.write(each.end())
    again = reopened(engine, filling)
    assert not any(map(again.node_clock.drops_of, range(filling.partitions)))
    assert again.proofs.is_whole
    again.follow(replace(filling, keyspaces=before.keyspaces, epoch=8))
    assert again.proofs.is_whole


def test_damaged_record_is_reported_once_and_only_for_its_turn() -> None:
    each, valid = shelf(), encode(KEY, ALIVE)
    each.begin({KEY: valid[:-1] + b"?"}, frozenset(), WALL_MS)
    for read in (each.peek, each.held):
        with pytest.raises(UnreadableRecord):
            read(KEY)
    assert list(each.damaged) == [KEY]
    assert each.alarms[0].startswith("a local record is damaged")
    assert each.is_damaged(KEY)
    each.begin({KEY: valid}, frozenset(), WALL_MS)
    assert (each.damaged, each.is_damaged(KEY), each.held(KEY)) == ({}, False, valid)


def test_read_error_is_not_reported_as_damage() -> None:
    each = shelf()
    each.begin({KEY: None}, frozenset((KEY,)), WALL_MS)
    with pytest.raises(UnreadableRecord):
        each.peek(KEY)
    assert (each.damaged, each.is_damaged(KEY)) == ({}, False)
