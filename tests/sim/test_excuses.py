"""What the judge lets pass though it looks like a violation, and where each excuse ends."""

from __future__ import annotations

import struct
from contextlib import nullcontext
from dataclasses import replace

import pytest

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.messages import (
    Instant,
    ReplicaWrite,
    WriteKind,
)
from kvnode.core.replica.conflict_log import encode_entry, entry_of
from kvnode.core.replica.sibling_limit import CROWDED_OUT
from kvnode.core.ring.changes import CreateKeyspace
from kvnode.core.ring.topology import Stage, Transfer
from kvnode.core.versions.dvvset import NOTHING_SEEN, Dot
from kvnode.core.versions.hlc import wall_ms
from kvnode.core.versions.record import encode
from tests.sim.checks import OK, Write
from tests.sim.client import Client
from tests.sim.invariants import check_kept, check_phase
from tests.sim.staged import (
    NAME,
    SIBLINGS,
    SLOPPY,
    STRICT,
    World,
    ctx,
    holds_unseen,
    neighbour,
    raise_floors,
)
from tests.sim.stores import Fates
from tests.sim.story import Broken
from tests.unit.core.builders import record, version, write_id


def test_a_duplicate_of_what_was_superseded_may_go_when_owners_meet_again(seed: int) -> None:
    """One owner saw a write superseded, of which two others hold an attempt each."""
    world = World(seed)
    heir, one, duplicate = (
        version(name, key=NAME, is_explicit=True, write_id=write_id(write))
        for name, write in (("c1", "c1"), ("a1", "a1"), ("b1", "a1"))
    )
    holds_unseen(world, record(heir, seen=ctx("a1", "c1")), record(one), record(duplicate))
    check_phase(world.cluster)


@pytest.mark.slow
@pytest.mark.parametrize(("n", "lacks"), [(1, 0), (1, 1), (2, 1), (2, 2), (3, 0)])
def test_only_owners_of_a_keyspace_with_fewer_copies_may_lack_the_floor_of_a_reaped_delete(
    seed: int, n: int, lacks: int
) -> None:
    world = World(seed)
    world.cluster.change(1, b"other", CreateKeyspace("other", {"n": n}))
    world.cluster.run(1_000_000)
    world.writes("a1", deletes=True)
    for node in world.owners:
        batch = WriteBatch()
        batch.delete(Family.RECORDS, NAME)
        world.cluster.hosts[node].disk.write(batch)
    world.watch.fates.note_gone(write_id("a1"), Fates.REAPED)
    raise_floors(world, "a1", at=tuple(set(world.owners) - {world.owners[lacks]}))
    with nullcontext() if lacks < n < 3 else pytest.raises(Broken, match="no owner knows"):
        check_kept(world.cluster, NAME)


def test_floors_that_were_dropped_excuse_nothing_once_they_are_back(seed: int) -> None:
    world = World(seed)
    node, partition = world.owners[0], world.cluster.partition_of(NAME)
    life = world.cluster.hosts[node].life
    assert life is not None
    name = struct.pack(">IQ", partition, 1)
    world.stores(node, (Family.FLOORS, name, struct.pack("<BQ", 1, 2)))
    life.replica.floors.drop(partition)
    world.stores(node, (Family.FLOORS, name, None))
    has_seen = world.watch.steps.has_floor_seen
    assert has_seen(node, NAME, ctx("b1"))
    for counter in (1, 2):
        life.replica.floors.add(partition, Dot(1, counter))
    assert has_seen(node, NAME, ctx("a2"))
    assert not has_seen(node, NAME, ctx("b1"))


def test_a_damaged_record_excuses_its_own_leaf_of_a_tree_and_no_other(seed: int) -> None:
    world = World(seed)
    assert Client(world.cluster, 1).put(b"k", b"v", w=3).outcome == OK
    host = world.cluster.hosts[world.owners[0]]
    host.disk.garble(Family.RECORDS, NAME)
    host.check_trees()
    trees, other = host.life.replica.trees, neighbour(world.cluster)
    assert trees.leaf_of(other) != trees.leaf_of(NAME)
    trees.note(other, None, encode(other, record(version("a1", key=other))))
    trees.census.change(-1)
    with pytest.raises(AssertionError, match=f"node {host.number}: "):
        host.check_trees()


def test_what_was_reaped_counts_as_unknown_only_once_no_owner_has_its_floors(seed: int) -> None:
    world = World(seed)
    steps, partition = world.watch.steps, world.cluster.partition_of(NAME)
    raise_floors(world, "a1")
    steps.reaped[NAME] = ctx("a1")
    *dropping, last = world.owners
    world.cluster.hosts[last].kill()
    for node in dropping:
        world.cluster.hosts[node].life.replica.floors.drop(partition)
        steps.on_begun(node)
    assert steps.unknown == {}  # it may come back
    world.watch.on_gone(last)
    assert steps.unknown == {NAME: ctx("a1")}


def test_a_hint_may_go_once_any_flush_has_synced_what_w_owners_hold(seed: int) -> None:
    """Not only one that a turn asked for: where a topology is kept, all of the log is synced."""
    world = World(seed)
    away, *others = world.owners
    stand_in = next(node for node in world.cluster.hosts if node not in world.owners)
    state = record(version("a1", key=NAME))
    world.hints(stand_in, away, state)
    for node in others:
        world.holds(node, state)
    world.hints(stand_in, away, None)


def test_an_ok_is_judged_by_the_owners_that_its_coordinator_knew(seed: int) -> None:
    """It is on its way to another node, whose client it is for, as that one hears of a new row."""
    world = World(seed)
    cluster, topology = world.cluster, world.cluster.topology
    others = [node for node in cluster.hosts if node not in world.owners]
    for owner in world.owners:
        cluster.network.clog(owner, others[0], 50_000)
    write = Client(cluster, 1).put(b"k", b"v", at=others[0], wait=False)
    cluster.run(25_000)
    held = world.watch.stores.held
    assert all((owner, Family.RECORDS, NAME) in held for owner in world.owners)
    assert write.outcome is None
    row = (world.owners[0], *others)
    moving = Transfer(cluster.partition_of(NAME), row, Stage.FILLING, topology.epoch + 1)
    cluster.follow(others[0], replace(topology, epoch=topology.epoch + 1, transfers=(moving,)))
    assert cluster.run(50_000, until=lambda: write.outcome == OK)


def test_a_sound_history_breaks_nothing(seed: int) -> None:
    world = World(seed)
    world.writes("a1")
    world.reads(b"a1", seen=ctx("a1"))
    world.writes("a2", seen=ctx("a1"), ms=1)
    world.is_told_ok("a2", ctx("a2"))
    world.is_shown(b"a2", ctx("a2"))
    world.writes("a3", deletes=True, seen=ctx("a2"), ms=2)
    world.reads(None, seen=ctx("a3"))
    check_kept(world.cluster, NAME)
    check_phase(world.cluster)


def test_a_loser_that_was_logged_may_give_way_to_a_write_of_the_same_millisecond(seed: int) -> None:
    world = World(seed)
    lost, won, new = (
        version(name, ms=ms, key=NAME, is_explicit=True)
        for name, ms in (("a1", 1), ("b1", 2), ("c1", 3))
    )
    both, node = record(lost, won), world.owners[0]
    at_ms = wall_ms(new.timestamp)
    entry = entry_of(both, NAME, time_ms=at_ms, winner=won.dot, loser=lost.dot, rule="a test")
    world.holds(node, both)
    world.stores(node, (Family.CONFLICT_LOG, *encode_entry(entry)))
    world.holds(node, record(won, new, seen=ctx("a1", "b1", "c1")))


@pytest.mark.parametrize(("plain_ms", "is_sound"), [(3, True), (1, False)])
def test_a_put_that_is_crowded_out_in_its_own_turn_has_replaced_what_is_older(
    seed: int, plain_ms: int, is_sound: bool
) -> None:
    world = World(seed)
    node = world.owners[0]
    plain, new = (
        version("a2", ms=plain_ms, key=NAME),
        version("a3", ms=4, key=NAME, is_explicit=True),
    )
    entry = entry_of(
        record(plain, new), NAME, time_ms=4, winner=new.dot, loser=plain.dot, rule=CROWDED_OUT
    )
    world.holds(node, record(version("a1", ms=2, key=NAME, is_explicit=True)))
    stored = (Family.RECORDS, NAME, encode(NAME, record(new)))
    with nullcontext() if is_sound else pytest.raises(Broken, match="1-nothing-vanishes"):
        world.stores(node, (Family.CONFLICT_LOG, *encode_entry(entry)), stored)


def test_a_sloppy_keyspace_may_miss_what_stand_ins_hold_until_all_is_healed(seed: int) -> None:
    world = World(seed, SLOPPY)
    world.writes("a1")
    world.writes("a2", ms=1)
    world.reads(b"a1", seen=ctx("a1"))
    world.watch.healed_us = world.cluster.now_us
    with pytest.raises(Broken, match="5-read-is-current"):
        world.reads(b"a1", seen=ctx("a1"))


def test_a_put_that_was_replaced_at_stand_ins_binds_no_read(seed: int) -> None:
    world = World(seed, SLOPPY)
    world.writes("a1")
    world.writes("a2", ms=1)
    world.watch.healed_us = world.cluster.now_us
    with pytest.raises(Broken, match="5-read-is-current"):
        world.reads(b"a1", seen=ctx("a1"))
    heir = Write(NAME, b"a3", True, ctx("a2"), world.cluster.now_us, [write_id("a3")], [1])
    world.watch.began(heir)
    world.reads(b"a1", seen=ctx("a1"))


@pytest.mark.parametrize(
    ("keyspace", "is_explicit", "is_named", "is_excused"),
    [
        (SLOPPY, True, False, True),
        (SLOPPY, True, True, False),
        (SLOPPY, False, False, False),
        (STRICT, True, False, False),
    ],
)
def test_a_put_that_was_replaced_at_stand_ins_may_miss_an_explicit_one_of_its_session(
    keyspace, is_explicit, is_named, is_excused
):
    world, found = World(1, keyspace), "5-session-reads-its-own"
    world.writes("a1", is_explicit=is_explicit, client=1)
    world.writes("b1", ms=1, seen=ctx("a1") if is_named else NOTHING_SEEN, at=(), client=1)
    world.watch.fates.note_version(NAME, version("b1", ms=1, key=NAME))
    with pytest.raises(Broken, match=found):
        world.reads(b"a1", seen=ctx("a1", "b1"), client=1)
    world.watch.began(Write(NAME, b"b2", True, ctx("b1"), 0, [write_id("b2")], [1]))
    with nullcontext() if is_excused else pytest.raises(Broken, match=found):
        world.reads(b"a1", seen=ctx("a1", "b1"), client=1)


def test_siblings_are_all_told_of(seed: int) -> None:
    world = World(seed, SIBLINGS)
    world.writes("a1", is_explicit=True)
    rival = version("b1", key=NAME, is_explicit=True)
    both = record(version("a1", key=NAME, is_explicit=True), rival)
    write = Write(NAME, b"b1", True, NOTHING_SEEN, world.cluster.now_us, [write_id("b1")], [1])
    world.watch.began(write)
    for node in world.owners:
        world.holds(node, both)
    world.cluster.run(1_000)
    write.outcome, write.ended_us = OK, world.cluster.now_us
    world.watch.ended(write)
    world.cluster.run(1_000)
    world.reads(b"b1", seen=both.context, told=(b"a1",))
    with pytest.raises(Broken, match=r"5-read-is-current.*b'a1' was acknowledged"):
        world.reads(b"b1", seen=both.context)


def test_what_went_with_its_whole_partition_has_not_vanished() -> None:
    world = World(1)
    world.writes("a1")
    node = next(node for node in world.cluster.hosts if node not in world.owners)
    world.holds(node, record(version("a1", key=NAME)))  # as a former owner does
    batch = WriteBatch()
    batch.delete_range(Family.RECORDS, b"", None)
    state = record(version("b1", key=NAME))
    batch.put(Family.RECORDS, NAME, encode(NAME, state))
    world.watch.on_write(node, world.cluster.hosts[node].disk, batch)
    assert world.watch.stores.held[node, Family.RECORDS, NAME].record == state


def test_what_its_own_turn_replaced_is_as_durable_as_what_replaced_it(seed: int) -> None:
    world = World(seed)
    world.writes("a1", at=(), outcome="uncertain")
    first, second, _ = world.owners
    data = encode(NAME, record(version("a1", key=NAME)))
    write = ReplicaWrite(7, NAME, data, Instant(1 << 60), WriteKind.WRITE, 0)
    world.watch.on_sent(first, second, [write])
    with pytest.raises(Broken, match="5-read-is-durable"):
        world.is_shown(b"a1", ctx("a1"))

    world.writes("b1", at=(first,), seen=ctx("a1"), outcome="uncertain")
    world.is_shown(b"a1", ctx("a1"))


def test_a_copy_may_go_whose_write_others_have_by_another_attempt(seed: int) -> None:
    world = World(seed)
    world.writes("a1")
    retry = version("a1", key=NAME)._replace(dot=Dot(7, 1))
    world.watch.fates.note_version(NAME, retry)
    guest = next(node for node in world.cluster.hosts if node not in world.owners)

    world.watch.steps.on_given_up(guest, NAME, record(retry))
    with pytest.raises(Broken, match="10-former-owners-keep"):
        world.watch.steps.on_given_up(guest, NAME, record(version("b1", ms=1, key=NAME)))


def test_what_was_replaced_by_a_write_that_was_replaced_before_they_met_has_not_vanished() -> None:
    world = World(1)
    a, *others = world.owners
    world.writes("a1", is_explicit=True, at=(a,))
    world.writes("b1", is_explicit=True, seen=ctx("a1"), at=(*others,))
    heir = Write(NAME, b"b2", True, ctx("b1"), world.cluster.now_us, [write_id("b2")], [1])
    world.watch.began(heir)
    last = record(version("b2", key=NAME, is_explicit=True), seen=ctx("a1", "b2"))
    for node in (*others, a):
        world.holds(node, last)
    assert world.watch.stores.held[a, Family.RECORDS, NAME].record == last


@pytest.mark.parametrize(
    ("keyspace", "is_handed", "may_go"),
    [(SLOPPY, True, True), (SLOPPY, False, False), (STRICT, True, False)],
)
def test_a_surplus_copy_may_go_for_a_hint_only_where_hints_count(keyspace, is_handed, may_go):
    world = World(1, keyspace)
    first, second, _ = world.owners
    surplus, stand_in = (node for node in world.cluster.hosts if node not in world.owners)
    world.writes("a1", at=(first,))
    state = record(version("a1", key=NAME))
    if is_handed:
        world.hints(stand_in, second, state)
    with nullcontext() if may_go else pytest.raises(Broken, match="10-former-owners-keep"):
        world.watch.steps.on_removed(surplus, NAME, state)
