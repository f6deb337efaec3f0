"""The limits of each of the checker's excuses, and correct histories that need no excuse."""

from __future__ import annotations

import struct
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import pytest

from kvclient.bounds import BOUNDS
from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.messages.events import (
    Instant,
    ReplicaRead,
    ReplicaWrite,
    WriteKind,
)
from kvnode.core.replica.conflict_log import encode_entry, entry_of
from kvnode.core.replica.sibling_limit import CROWDED_OUT
from kvnode.core.ring.changes import CreateKeyspace
from kvnode.core.ring.topology import Durability, Transfer, TransferStage
from kvnode.core.versions.dvvset import NOTHING_SEEN, Dot
from kvnode.core.versions.hlc import wall_ms
from kvnode.core.versions.record import encode
from tests.sim.checks.checker import OK, Write
from tests.sim.checks.counters import Added, Counters
from tests.sim.checks.excuses import Excuse, Excuses, Finding
from tests.sim.checks.history import NOT_APPLIED, UNCERTAIN, Touch
from tests.sim.checks.invariants import check_kept, check_phase
from tests.sim.checks.staged import (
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
from tests.sim.checks.stores import WriteOutcomes
from tests.sim.checks.story import Broken
from tests.sim.world.client import Client
from tests.sim.world.keys import storage_key
from tests.unit.core.builders import record, stamp, tombstone, version, write_id

pytestmark = pytest.mark.slow


def test_duplicate_of_a_superseded_write_may_survive_until_replicas_merge_again(seed: int) -> None:
    """One replica saw a write superseded, and each of the other two holds an attempt of it."""
    world = World(seed)
    heir, one, duplicate = (
        version(name, key=NAME, is_explicit=True, write_id=write_id(write))
        for name, write in (("c1", "c1"), ("a1", "a1"), ("b1", "a1"))
    )
    holds_unseen(world, record(heir, seen=ctx("a1", "c1")), record(one), record(duplicate))
    check_phase(world.cluster)


@pytest.mark.parametrize(("n", "lacks"), [(1, 0), (1, 1), (2, 1), (2, 2), (3, 0)])
def test_only_replicas_of_a_keyspace_with_lower_n_may_lack_the_floor_of_a_reaped_delete(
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
    world.watch.write_outcomes.note_gone(write_id("a1"), WriteOutcomes.REAPED)
    raise_floors(world, "a1", at=tuple(set(world.owners) - {world.owners[lacks]}))
    with pytest.raises(Broken, match="is missing from the record"):
        check_kept(world.cluster, NAME)  # no replica was seen to reap it
    world.watch.steps.reaped[NAME] = ctx("a1")
    with (
        nullcontext()
        if lacks < n < 3
        else pytest.raises(Broken, match="is missing from the record")
    ):
        check_kept(world.cluster, NAME)
        assert world.watch.excuses.used == {Excuse.MIXED_REPLICATION: 1}


def test_node_clock_reset_is_no_excuse_once_the_floors_are_restored(seed: int) -> None:
    world = World(seed)
    node, partition = world.owners[0], world.cluster.partition_of(NAME)
    incarnation = world.cluster.hosts[node].incarnation
    assert incarnation is not None
    name = struct.pack(">IQ", partition, 1)
    world.stores(node, (Family.FLOORS, name, struct.pack("<BQ", 1, 2)))
    incarnation.replica.node_clock.drop(partition)
    world.stores(node, (Family.FLOORS, name, None))
    has_seen = world.watch.steps.has_floor_seen
    assert has_seen(node, NAME, ctx("b1"))
    for counter in (1, 2):
        incarnation.replica.node_clock.add(partition, Dot(1, counter))
    assert has_seen(node, NAME, ctx("a2"))
    assert not has_seen(node, NAME, ctx("b1"))


def test_damaged_record_excuses_only_its_own_hash_tree_leaf(seed: int) -> None:
    world = World(seed)
    assert Client(world.cluster, 1).put(b"k", b"v", w=3).outcome == OK
    host = world.cluster.hosts[world.owners[0]]
    host.disk.garble(Family.RECORDS, NAME)
    host.check_trees()
    trees, other = host.incarnation.replica.trees, neighbour(world.cluster)
    assert trees.leaf_of(other) != trees.leaf_of(NAME)
    trees.note(other, None, encode(other, record(version("a1", key=other))))
    trees.census.change(-1)
    with pytest.raises(AssertionError, match=f"node {host.number}: "):
        host.check_trees()


def test_reaped_delete_counts_as_forgotten_only_when_no_replica_has_its_floors(seed: int) -> None:
    world = World(seed)
    steps, partition = world.watch.steps, world.cluster.partition_of(NAME)
    raise_floors(world, "a1")
    steps.reaped[NAME] = ctx("a1")
    *dropping, last = world.owners
    world.cluster.hosts[last].kill()
    for node in dropping:
        world.cluster.hosts[node].incarnation.replica.node_clock.drop(partition)
        steps.on_begun(node)
    assert steps.unknown == {}  # the dead node may return
    world.watch.on_gone(last)
    assert steps.unknown == {NAME: ctx("a1")}


def test_hint_may_be_deleted_once_w_replicas_have_synced_the_write_by_any_flush(seed: int) -> None:
    """The flush need not come from a turn: storing a topology also syncs the whole log."""
    world = World(seed)
    away, *others = world.owners
    fallback = next(node for node in world.cluster.hosts if node not in world.owners)
    state = record(version("a1", key=NAME))
    world.hints(fallback, away, state)
    for node in others:
        world.holds(node, state)
    world.hints(fallback, away, None)


def test_acknowledgement_is_checked_against_the_replicas_that_its_coordinator_knew(
    seed: int,
) -> None:
    """The forwarding node learns of a new preference list while the `ok` is in flight to it."""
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
    moving = Transfer(cluster.partition_of(NAME), row, TransferStage.FILLING, topology.epoch + 1)
    cluster.follow(others[0], replace(topology, epoch=topology.epoch + 1, transfers=(moving,)))
    assert cluster.run(50_000, until=lambda: write.outcome == OK)


@pytest.mark.parametrize("was_durable", [True, False])
def test_acknowledgement_counts_after_a_handover_only_if_the_write_was_durable(seed, was_durable):
    """The replicas drop the partition while their acknowledgements are in flight."""
    world = World(seed)
    cluster, stores = world.cluster, world.watch.stores
    coordinator, *others = world.owners
    for owner in others:
        cluster.network.clog(owner, coordinator, 50_000)
    write = Client(cluster, 1).put(b"k", b"v", at=coordinator, wait=False)
    cluster.run(25_000)
    for owner in others:
        if not was_durable:
            stores.give_up(owner, NAME)  # The next call then finds nothing that is durable.
        stores.give_up(owner, NAME)
    with nullcontext() if was_durable else pytest.raises(Broken, match="1-ok-is-durable"):
        assert cluster.run(50_000, until=lambda: write.outcome == OK)


def test_report_of_a_rolled_back_node_counts_only_until_its_recipient_notices_the_restart(seed):
    world = World(seed)
    node, reaper, frozen = world.owners
    could_have_reported = partial(world.watch.steps.could_have_reported, to=reaper)
    world.cluster.hosts[frozen].pause()
    name = struct.pack(">IQ", world.cluster.partition_of(NAME), 1)
    world.watch.node_clock.note_synced(node, {name: struct.pack("<BQ", 1, 1)})
    host = world.cluster.hosts[node]
    host.stop()
    host.start()
    assert could_have_reported(node, NAME, ctx("a1"))
    assert not could_have_reported(node, NAME, ctx("b1"))
    world.cluster.run(50_000)
    assert not could_have_reported(node, NAME, ctx("a1"))
    assert could_have_reported(node, NAME, ctx("a1"), to=frozen)


def test_correct_history_breaks_no_invariant(seed: int) -> None:
    world = World(seed)
    world.writes("a1")
    world.reads(b"a1", seen=ctx("a1"))
    world.writes("a2", seen=ctx("a1"), ms=1)
    world.is_acknowledged("a2", ctx("a2"))
    world.is_shown(b"a2", ctx("a2"))
    world.writes("a3", deletes=True, seen=ctx("a2"), ms=2)
    world.reads(None, seen=ctx("a3"))
    check_kept(world.cluster, NAME)
    check_phase(world.cluster)


def test_already_logged_sibling_may_be_evicted_by_a_write_in_the_same_millisecond(
    seed: int,
) -> None:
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
def test_plain_put_evicted_in_its_own_turn_still_supersedes_older_versions(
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


def stale_read():
    return pytest.raises(Broken, match="5-read-is-current")


def replace_on_a_fallback(world, name, *, seen):
    """Have a node apply a put with a context, which no replica of the key has received."""
    world.writes(name, is_explicit=True, seen=seen, at=(), outcome=UNCERTAIN)
    world.watch.write_outcomes.note_version(NAME, version(name, key=NAME, is_explicit=True))


def test_an_excuse_is_counted_only_if_it_changes_the_verdict():
    excuses, finding = Excuses(), Finding("5-x", "a violation")
    both = {Excuse.SESSION_RESET, Excuse.SMALL_QUORUMS}
    assert excuses.judge(lambda granted: None) is None
    assert excuses.judge(lambda granted: finding) == finding
    assert not excuses.used
    assert excuses.judge(lambda granted: None if both & granted else finding) is None
    assert excuses.used == {Excuse.SMALL_QUORUMS: 1}
    assert excuses.judge(lambda granted: None if both <= granted else finding) is None
    assert excuses.used == {Excuse.SMALL_QUORUMS: 2, Excuse.SESSION_RESET: 1}


def test_a_read_with_too_small_a_quorum_may_be_stale():
    world = World(1, replace(STRICT, r=1))
    world.writes("a1")
    world.writes("a2", ms=1)
    world.reads(b"a2", seen=ctx("a2"))
    assert not world.watch.excuses.used
    world.reads(b"a1", seen=ctx("a1"))
    assert world.watch.excuses.used == {Excuse.SMALL_QUORUMS: 1}


def test_a_sloppy_read_may_miss_only_a_write_that_waits_on_a_fallback():
    world = World(1, SLOPPY)
    world.cluster.cut(*world.owners[:2])
    world.writes("a1")
    newer = world.writes("a2", ms=1)
    with stale_read():
        world.reads(b"a1", seen=ctx("a1"))
    newer.used_fallback = True
    world.reads(b"a1", seen=ctx("a1"))
    assert world.watch.excuses.used == {Excuse.SLOPPY_STALE_READ: 1}
    world.watch.healed_us = world.cluster.now_us
    with stale_read():
        world.reads(b"a1", seen=ctx("a1"))


@pytest.mark.parametrize("is_lost_again", [False, True])
def test_a_hinted_write_must_be_read_once_the_nodes_have_been_in_contact_again(is_lost_again):
    world = World(1, SLOPPY)
    host = world.cluster.hosts[world.owners[0]]
    host.pause()
    world.writes("a1", at=())
    world.writes("a2", ms=1, at=()).used_fallback = True
    world.cluster.run(500_000)
    world.reads(b"a1", seen=ctx("a1"))
    host.resume()
    world.cluster.run(2_000_000)
    world.watch.contact.look()
    if is_lost_again:
        host.pause()
        world.cluster.run(50_000)
    with stale_read():
        world.reads(b"a1", seen=ctx("a1"))


def test_a_sloppy_read_may_be_stale_only_if_it_asked_a_fallback_that_can_hold_a_hint():
    world = World(1, SLOPPY)
    world.cluster.cut(*world.owners[:2])
    fallback = next(node for node in world.cluster.hosts if node not in world.owners)
    query = ReplicaRead(1, NAME, Instant(1 << 60), b"", is_fallback=True)
    world.writes("a1")
    world.writes("a2", ms=1)
    world.watch.on_sent(world.owners[0], fallback, [query])
    with stale_read():
        world.reads(b"a1", seen=ctx("a1"))
    world.hints(fallback, world.owners[0], record(version("a1", key=NAME)))
    with stale_read():
        world.reads(b"a1", seen=ctx("a1"))
    world.watch.on_sent(world.owners[0], fallback, [query])
    world.reads(b"a1", seen=ctx("a1"))
    assert world.watch.excuses.used == {Excuse.SLOPPY_STALE_READ: 1}


def test_a_write_counts_as_using_a_fallback_only_if_its_quorum_needed_one():
    world = World(1, SLOPPY)
    client = Client(world.cluster, 1)
    world.cluster.hosts[world.owners[0]].kill()
    assert client.put(b"k", b"2", w=3).used_fallback
    world.cluster.hosts[world.owners[0]].start()
    world.cluster.run(3_000_000)
    assert not client.put(b"k", b"3").used_fallback


def test_older_value_may_survive_a_put_only_if_that_put_was_replaced_on_fallbacks():
    world = World(1, SLOPPY)
    world.writes("a1")
    plain = world.writes("b1", ms=1, at=())
    world.watch.write_outcomes.note_version(NAME, version("b1", ms=1, key=NAME))
    world.watch.healed_us = world.cluster.now_us
    plain.used_fallback = True
    world.writes("c1", is_explicit=True, seen=ctx("b1"), at=(), outcome=NOT_APPLIED)
    with stale_read():
        world.reads(b"a1", seen=ctx("a1", "b1"))
    replace_on_a_fallback(world, "b2", seen=ctx("b1"))
    world.reads(b"a1", seen=ctx("a1", "b2"))
    assert world.watch.excuses.used == {Excuse.REPLACED_ON_FALLBACKS: 1}
    plain.used_fallback = False
    with stale_read():
        world.reads(b"a1", seen=ctx("a1", "b2"))


@pytest.mark.parametrize(
    ("used_fallback", "is_explicit", "is_named", "is_excused"),
    [
        (True, True, False, True),
        (True, True, True, False),
        (True, False, False, False),
        (False, True, False, False),
    ],
)
def test_put_replaced_on_fallbacks_may_miss_an_explicit_put_of_its_own_session(
    used_fallback, is_explicit, is_named, is_excused
):
    world, found = World(1, SLOPPY), "5-session-reads-its-own"
    world.writes("a1", is_explicit=is_explicit, client=1)
    plain = world.writes("b1", ms=1, seen=ctx("a1") if is_named else NOTHING_SEEN, at=(), client=1)
    plain.used_fallback = used_fallback
    world.watch.write_outcomes.note_version(NAME, version("b1", ms=1, key=NAME))
    with pytest.raises(Broken, match=found):
        world.reads(b"a1", seen=ctx("a1", "b1"), client=1)
    replace_on_a_fallback(world, "b2", seen=ctx("b1"))
    with nullcontext() if is_excused else pytest.raises(Broken, match=found):
        world.reads(b"a1", seen=ctx("a1", "b1"), client=1)
    assert world.watch.excuses.used[Excuse.REPLACED_ON_FALLBACKS] == is_excused


@pytest.mark.parametrize(("put_ms", "is_excused"), [(1, True), (3, False)])
def test_put_with_a_concurrent_version_may_lose_only_to_a_newer_timestamp(put_ms, is_excused):
    world = World(1)
    world.writes("a1", ms=2)
    world.writes("b1", ms=put_ms, at=()).may_lose = True
    with nullcontext() if is_excused else stale_read():
        world.reads(b"a1", seen=ctx("a1", "b1"))
    assert world.watch.excuses.used[Excuse.SLOW_CLIENT_CLOCK] == is_excused


@pytest.mark.parametrize(
    ("is_retried", "is_met", "others", "is_excused"),
    [
        (True, False, 4, True),
        (False, False, 4, False),
        (True, True, 4, False),
        (True, False, 3, False),
    ],
)
def test_replaced_write_may_return_only_as_a_late_duplicate_that_no_version_remembers(
    is_retried, is_met, others, is_excused
):
    world = World(1)
    world.writes("a1", is_explicit=True)
    if is_retried:
        duplicate = version("b1", key=NAME, is_explicit=True, write_id=write_id("a1"))
        world.watch.write_outcomes.note_version(NAME, duplicate)
    for number in range(1, others + 1):
        world.writes(f"c{number}", is_explicit=True, at=())
    plain = world.writes("d1", ms=1, at=())
    plain.acked_context = ctx("a1", "b1") if is_met else ctx("a1")
    with nullcontext() if is_excused else stale_read():
        world.reads(b"a1", seen=ctx("a1", "b1", "c4", "d1"), siblings=(b"d1",))
    assert world.watch.excuses.used[Excuse.LATE_DUPLICATE] == is_excused


def test_a_lost_disk_excuses_only_the_puts_that_ended_after_the_loss():
    world = World(1)
    world.cluster.cut(*world.owners[:2])
    world.writes("a1")
    lost_us = world.cluster.now_us
    world.writes("b1", ms=1, at=())
    losses_us = world.watch.of(NAME).losses_us
    losses_us.append(world.cluster.now_us)
    world.writes("c1", is_explicit=True, at=())
    with stale_read():
        world.reads(b"a1", seen=ctx("a1", "b1", "c1"))
    losses_us.append(lost_us)
    world.reads(b"a1", seen=ctx("a1", "b1", "c1"), siblings=(b"b1", b"c1"))
    assert world.watch.excuses.used == {Excuse.EMPTY_REPLICA_ACK: 1}


def test_a_lost_disk_excuses_no_put_while_the_nodes_are_in_contact():
    world = World(1)
    world.cluster.run(500_000)
    world.writes("a1")
    world.watch.of(NAME).losses_us.append(world.cluster.now_us)
    world.writes("b1", ms=1, at=())
    with stale_read():
        world.reads(b"a1", seen=ctx("a1", "b1"), siblings=(b"b1",))


def test_a_disk_that_was_lost_before_a_write_does_not_excuse_a_missed_touch():
    world = World(1)
    history, cluster = world.watch.of(NAME), world.cluster
    history.losses_us.append(cluster.now_us)
    stamp = world.writes("a1").stamps[-1] + 1
    history.touches.append(Touch(cluster.now_us, stamp, cluster.wall_ms + 1, OK, cluster.now_us))
    cluster.run(50_000)
    with pytest.raises(Broken, match="5-expired-is-gone"):
        world.reads(b"a1", seen=ctx("a1"))


def lose_power_everywhere(world):
    for host in world.cluster.hosts.values():
        host.kill(keeps=False)
    for host in world.cluster.hosts.values():
        host.start()
    world.cluster.run(5_000_000)


def test_periodic_durability_excuses_only_the_writes_lost_in_a_crash():
    world = World(1, replace(STRICT, durability=Durability.PERIODIC))
    client, reader = Client(world.cluster, 1), Client(world.cluster, 2)
    client.put(b"k", b"synced", w=3)
    world.cluster.run(3_000_000)
    client.put(b"k", b"unsynced", w=3)
    lose_power_everywhere(world)
    assert reader.get(b"k").value == b"synced"
    assert set(world.watch.excuses.used) == {Excuse.PERIODIC_DURABILITY}
    with stale_read():
        world.reads(None, seen=reader.seen[NAME])
    assert client.get(b"k").value == b"synced"
    assert world.watch.excuses.used[Excuse.SESSION_RESET] == 1
    reader.put(b"k", b"later")
    world.cluster.run(1_000)
    with stale_read():
        world.reads(b"synced", seen=reader.seen[NAME])


def test_losing_every_disk_excuses_only_the_writes_before_the_loss():
    world = World(1)
    world.watch.is_unsafe = True
    world.writes("a1", at=())
    world.watch.on_damage()
    check_kept(world.cluster, NAME)
    assert world.watch.excuses.used == {Excuse.ALL_COPIES_LOST: 1}
    world.cluster.run(1_000)
    world.writes("b1", is_explicit=True, at=())
    with pytest.raises(Broken, match=r"1-acknowledged-kept.*b1"):
        check_kept(world.cluster, NAME)


@pytest.mark.parametrize("w", [1, 2])
def test_one_lost_disk_excuses_a_lost_write_only_if_w_is_one(w):
    world = World(1, replace(STRICT, r=3, w=w))
    world.writes("a1", at=())
    world.watch.on_damage()
    with nullcontext() if w == 1 else pytest.raises(Broken, match="1-acknowledged-kept"):
        check_kept(world.cluster, NAME)
    assert world.watch.excuses.used[Excuse.ALL_COPIES_LOST] == (w == 1)


def test_a_delete_may_be_forgotten_only_once_every_replica_has_dropped_its_floors():
    world = World(1)
    world.writes("a1", deletes=True, at=())
    world.watch.write_outcomes.note_version(NAME, tombstone("a1", key=NAME))
    world.watch.write_outcomes.note_gone(write_id("a1"), WriteOutcomes.REAPED)
    world.watch.steps.reaped[NAME] = ctx("a1")
    with pytest.raises(Broken, match="is missing from the record"):
        check_kept(world.cluster, NAME)
    world.watch.steps.on_begun(world.owners[0])
    check_kept(world.cluster, NAME)
    assert world.watch.excuses.used == {Excuse.FORGOTTEN_DELETE: 1}


@pytest.mark.parametrize(("number", "is_excused"), [(b"0", True), (b"2", False)])
def test_a_periodic_counter_may_lose_an_increment_in_a_restart_but_never_doubles_it(
    number, is_excused
):
    world = World(1, replace(STRICT, durability=Durability.PERIODIC))
    counters, reader = Counters(world.cluster), Client(world.cluster, 1)
    reader.put(b"#0", number)
    counters.added["default", "#0"] = [Added(1, world.cluster.now_us, outcome=OK)]
    with pytest.raises(Broken, match="1-counted-once"):
        counters.check(reader)
    world.watch.started_us = world.cluster.now_us
    with nullcontext() if is_excused else pytest.raises(Broken, match="1-counted-once"):
        counters.check(reader)


def test_a_session_that_overflows_is_excused_only_for_the_keys_it_no_longer_tracks():
    world = World(1)
    client = Client(world.cluster, 1, bounds=replace(BOUNDS, session_keys=1, session_pairs=1))
    keys = [b"k", b"other", b"third", b"fourth"]
    for key in keys:
        client.put(key, b"1")
    assert client.session.forgotten
    client.learn(NAME, ctx("a9"))  # a context that no read will cover
    client.get(keys[0])
    assert world.watch.excuses.used == {Excuse.SESSION_OVERFLOW: 1}
    client.put(b"tracked", b"1")
    client.learn(storage_key("default", b"tracked"), ctx("a9"))
    with pytest.raises(Broken, match="5-session-goes-on"):
        client.get(b"tracked")


@pytest.mark.parametrize(("ahead_ms", "is_excused"), [(0, False), (20_000, True)])
def test_a_value_may_expire_early_only_if_a_clock_is_ahead(ahead_ms, is_excused):
    world = World(1)
    client = Client(world.cluster, 1)
    client.put(b"k", b"v", ttl_ms=10_000)
    world.cluster.run(1_000)
    world.watch.on_clock(ahead_ms)
    with nullcontext() if is_excused else stale_read():
        world.reads(None, seen=client.seen[NAME])
    assert world.watch.excuses.used[Excuse.EXPIRY_CLOCK_SKEW] == is_excused


@pytest.mark.parametrize(
    ("outcome", "is_applied"), [(NOT_APPLIED, False), (UNCERTAIN, False), (UNCERTAIN, True)]
)
def test_only_a_put_that_some_node_applied_explains_a_missing_write(outcome, is_applied):
    world = World(1)
    world.writes("a1", at=())
    world.writes("b1", ms=1, at=(), outcome=outcome)
    if is_applied:
        world.watch.write_outcomes.note_version(NAME, version("b1", ms=1, key=NAME))
    with nullcontext() if is_applied else pytest.raises(Broken, match="1-acknowledged-kept"):
        check_kept(world.cluster, NAME)


def test_a_put_that_was_not_applied_does_not_explain_a_missing_sibling():
    world = World(1, SIBLINGS)
    world.writes("a1", is_explicit=True)
    world.writes("b1", is_explicit=True, at=())
    world.writes("c1", is_explicit=True, seen=ctx("a1"), at=(), outcome=NOT_APPLIED)
    with pytest.raises(Broken, match=r"5-read-is-current.*b'a1' was acknowledged"):
        world.reads(b"b1", seen=ctx("a1", "b1"))


def store_floor(world, node):
    name = struct.pack(">IQ", world.cluster.partition_of(NAME), 1)
    world.stores(node, (Family.FLOORS, name, struct.pack("<BQ", 1, 1)))


@pytest.mark.parametrize("has_floor", [False, True])
@pytest.mark.parametrize("state", ["dead", "wiped", "unproven"])
def test_reaping_needs_the_floor_of_a_replica_that_is_dead_or_unproven(state, has_floor):
    world = World(1)
    reaper, second, third = world.owners
    host = world.cluster.hosts[third]
    world.holds(reaper, record(tombstone("a1", key=NAME)))
    raise_floors(world, "a1", at=(reaper, second))
    if has_floor:
        store_floor(world, third)
    if state == "unproven":
        host.incarnation.replica.proofs.mark_unproven([world.cluster.partition_of(NAME)])
    else:
        host.kill()
    if state == "wiped":
        host.wipe()  # after it has reported its floors
    with nullcontext() if has_floor else pytest.raises(Broken, match="2-reaped-with-proof"):
        world.holds(reaper, None)


def test_a_hint_may_not_be_deleted_because_its_replica_is_dead():
    world = World(1)
    fallback = next(node for node in world.cluster.hosts if node not in world.owners)
    world.hints(fallback, world.owners[0], record(version("a1", key=NAME)))
    world.cluster.hosts[world.owners[0]].kill()
    with pytest.raises(Broken, match="1-hint-kept"):
        world.hints(fallback, world.owners[0], None)


@pytest.mark.parametrize("has_sibling", [False, True])
def test_touched_value_may_be_missing_only_if_it_had_expired_and_had_a_sibling(has_sibling):
    world = World(1)
    now_ms = world.cluster.wall_ms
    if has_sibling:
        world.writes("b1", is_explicit=True, at=(), outcome=UNCERTAIN)
    world.writes("a1", is_explicit=True, expires_ms=now_ms)
    world.watch._expiry[write_id("a1")] = now_ms
    now_us = world.cluster.now_us
    renewal = Touch(now_us, stamp(5), now_ms + 60_000, OK, now_us + 1, 1, now_ms + 10)
    world.watch.of(NAME).touches.append(renewal)
    world.cluster.run(1_000)
    with nullcontext() if has_sibling else stale_read():
        world.reads(None, seen=ctx("a1"))
    assert world.watch.excuses.used[Excuse.TOUCH_MISSES_SIBLING] == has_sibling


def test_checker_detects_a_read_that_omits_a_sibling(seed: int) -> None:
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
    world.reads(b"b1", seen=both.context, siblings=(b"a1",))
    with pytest.raises(Broken, match=r"5-read-is-current.*b'a1' was acknowledged"):
        world.reads(b"b1", seen=both.context)


def test_record_removed_with_its_whole_partition_does_not_count_as_vanished() -> None:
    world = World(1)
    world.writes("a1")
    node = next(node for node in world.cluster.hosts if node not in world.owners)
    world.holds(node, record(version("a1", key=NAME)))  # as a former replica would
    batch = WriteBatch()
    batch.delete_range(Family.RECORDS, b"", None)
    state = record(version("b1", key=NAME))
    batch.put(Family.RECORDS, NAME, encode(NAME, state))
    world.watch.on_write(node, world.cluster.hosts[node].disk, batch)
    assert world.watch.stores.held[node, Family.RECORDS, NAME].record == state


def test_write_replaced_within_its_turn_counts_as_durable_once_its_successor_is(seed: int) -> None:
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


def test_shown_write_without_a_known_dot_needs_its_whole_context_to_be_durable(seed: int) -> None:
    world = World(seed)
    world.writes("a1", at=(), outcome="uncertain")
    with pytest.raises(Broken, match="5-read-is-durable"):
        world.is_shown(b"a1", ctx("a1"))

    world.writes("b1", at=world.owners[:1], seen=ctx("a1"), outcome="uncertain")
    world.is_shown(b"a1", ctx("a1"))


def test_former_replica_may_drop_a_write_that_others_hold_as_another_attempt(seed: int) -> None:
    world = World(seed)
    world.writes("a1")
    retry = version("a1", key=NAME)._replace(dot=Dot(7, 1))
    world.watch.write_outcomes.note_version(NAME, retry)
    guest = next(node for node in world.cluster.hosts if node not in world.owners)

    world.watch.steps.on_given_up(guest, NAME, record(retry))
    with pytest.raises(Broken, match="10-former-owners-keep"):
        world.watch.steps.on_given_up(guest, NAME, record(version("b1", ms=1, key=NAME)))


def test_version_whose_successor_was_replaced_elsewhere_does_not_count_as_vanished() -> None:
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
def test_hint_allows_dropping_a_surplus_replica_only_in_a_sloppy_keyspace(
    keyspace, is_handed, may_go
):
    world = World(1, keyspace)
    first, second, _ = world.owners
    surplus, fallback = (node for node in world.cluster.hosts if node not in world.owners)
    world.writes("a1", at=(first,))
    state = record(version("a1", key=NAME))
    if is_handed:
        world.hints(fallback, second, state)
    with nullcontext() if may_go else pytest.raises(Broken, match="10-former-owners-keep"):
        world.watch.steps.on_removed(surplus, NAME, state)
