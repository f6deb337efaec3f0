"""Each invariant's check detects a planted violation and reports it under the right name.

The violations are made-up events (a storage write, a message, a response, a client result) that are
fed to the checker of an otherwise correct cluster (tests/sim/checks/staged.py).
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.jobs.conflicts.pruning import digest
from kvnode.core.messages.background import Fence, Prune
from kvnode.core.messages.events import (
    ClientGet,
    GetResult,
    Instant,
    ReplicaWrite,
    WriteKind,
)
from kvnode.core.replica.conflict_log import encode_entry, entry_of
from kvnode.core.versions.dvvset import NOTHING_SEEN, Dot, Vote
from kvnode.core.versions.record import encode
from tests.sim.checks.checker import NOT_APPLIED
from tests.sim.checks.invariants import (
    check_bounds,
    check_core,
    check_full,
    check_kept,
    check_phase,
)
from tests.sim.checks.staged import (
    NAME,
    STRICT,
    World,
    ctx,
    holds_unseen,
    neighbour,
    raise_floors,
)
from tests.sim.checks.story import Broken
from tests.sim.world.client import Client
from tests.unit.core.builders import record, tombstone, version, write_id

pytestmark = pytest.mark.slow


def a_dot_names_two_payloads(world: World) -> None:
    a, b, _ = world.owners
    world.holds(a, record(version("a1", b"x", key=NAME)))
    world.holds(b, record(version("a1", b"y", key=NAME)))


def a_dot_names_writes_of_two_keys(world: World) -> None:
    world.holds(world.owners[0], record(version("a1", key=NAME)))
    other = neighbour(world.cluster)
    data = encode(other, record(version("a1", key=other)))
    world.stores(world.owners[0], (Family.RECORDS, other, data))


def a_record_is_out_of_order(world: World) -> None:
    one = version("a1", key=NAME)
    world.holds(world.owners[0], record(one, seen=ctx("b1")))


def a_context_shrinks(world: World) -> None:
    world.holds(world.owners[0], record(version("b1", key=NAME), seen=ctx("a9", "b1")))
    world.holds(world.owners[0], record(version("b2", ms=1, key=NAME), seen=ctx("b2")))


def a_superseded_version_comes_back(world: World) -> None:
    world.holds(world.owners[0], record(version("a2", ms=1, key=NAME)))
    both = record(version("a1", key=NAME), version("a2", ms=1, key=NAME))
    world.holds(world.owners[0], both)


def a_sibling_is_dropped(world: World) -> None:
    world.holds(world.owners[0], record(version("a1", ms=5, key=NAME)))
    late = version("b1", ms=1, key=NAME)
    world.holds(world.owners[0], record(late, seen=ctx("a1", "b1")))


def a_loser_leaves_with_one_log(world: World) -> None:
    lost = version("a1", ms=1, key=NAME, is_explicit=True)
    won = version("b1", ms=9, key=NAME, is_explicit=True)
    both = record(lost, won)
    entry = entry_of(both, NAME, time_ms=1, winner=won.dot, loser=lost.dot, rule="a test")
    world.holds(world.owners[0], both)
    world.stores(world.owners[0], (Family.CONFLICT_LOG, *encode_entry(entry)))
    world.holds(world.owners[0], record(won, seen=both.context))


def a_record_is_pruned_that_was_not_told_of(world: World) -> None:
    lost = version("a1", ms=1, key=NAME, is_explicit=True)
    won = version("b1", ms=9, key=NAME, is_explicit=True)
    both, node = record(lost, won), world.owners[0]
    world.holds(node, both)
    fence = Fence(1, 1, digest(b"another record"))
    world.watch.on_message(node, node, Prune(1, NAME, fence, (lost.dot,)))
    world.holds(node, record(won, seen=both.context))


def a_live_record_is_removed(world: World) -> None:
    world.holds(world.owners[0], record(version("a1", key=NAME)))
    raise_floors(world, "a1")
    world.holds(world.owners[0], None)


def a_tombstone_is_reaped_at_once(world: World) -> None:
    world.holds(world.owners[0], record(tombstone("a1", key=NAME)))
    raise_floors(world, "a1", at=world.owners[:1])
    world.holds(world.owners[0], None)


def a_removed_record_is_unknown_to_the_floors(world: World) -> None:
    world.holds(world.owners[0], record(tombstone("a1", key=NAME)))
    world.holds(world.owners[0], None)


def a_vote_appears_by_repair(world: World) -> None:
    one = record(version("a1", key=NAME), votes=((world.owners[0], "a1"),))
    world.watch.steps.offer(world.owners[1], NAME, Dot(1, 1))
    world.holds(world.owners[0], one)


def a_vote_is_gone(world: World) -> None:
    a = world.owners[0]
    world.watch.steps.offer(a, NAME, Dot(1, 1))
    one = record(version("a1", key=NAME))
    world.holds(a, one._replace(votes=(Vote(a, Dot(1, 1)),)))
    world.holds(a, one)


def a_hint_is_deleted_too_early(world: World) -> None:
    fallback = next(node for node in world.cluster.hosts if node not in world.owners)
    world.hints(fallback, world.owners[0], record(version("a1", key=NAME)))
    world.hints(fallback, world.owners[0], None)


def a_hint_loses_a_sibling(world: World) -> None:
    fallback = next(node for node in world.cluster.hosts if node not in world.owners)
    world.hints(fallback, world.owners[0], record(version("a1", ms=5, key=NAME)))
    late = record(version("b1", ms=1, key=NAME), seen=ctx("a1", "b1"))
    world.hints(fallback, world.owners[0], late)


def what_could_not_be_read_is_written_over(world: World) -> None:
    world.holds(world.owners[0], record(version("a1", key=NAME)))
    world.cluster.hosts[world.owners[0]].disk.unreadable(Family.RECORDS, NAME)
    world.holds(world.owners[0], record(version("a2", ms=1, key=NAME)))


def ok_before_the_sync(world: World) -> None:
    world.writes("a1", at=world.owners[:1])
    batch = WriteBatch()
    batch.put(Family.RECORDS, NAME, encode(NAME, record(version("a1", key=NAME))))
    world.watch.on_write(world.owners[1], world.cluster.hosts[world.owners[1]].disk, batch)
    world.is_acknowledged("a1", ctx("a1"))


def a_hint_counts_in_a_strict_keyspace(world: World) -> None:
    world.writes("a1", at=world.owners[:1])
    fallback = next(node for node in world.cluster.hosts if node not in world.owners)
    world.hints(fallback, world.owners[1], record(version("a1", key=NAME)))
    world.is_acknowledged("a1", ctx("a1"))


def an_owner_and_its_fallback_count_as_two(world: World) -> None:
    world.writes("a1")  # the third replica happens to have it too
    first, second, _ = world.owners
    fallback = next(node for node in world.cluster.hosts if node not in world.owners)
    for target, slot in ((second, 0), (fallback, second)):
        data = encode(NAME, record(version("a1", key=NAME)))
        write = ReplicaWrite(7, NAME, data, Instant(1 << 60), WriteKind.WRITE, 0, slot)
        world.watch.on_message(first, target, write)
    world.is_acknowledged("a1", ctx("a1"), by=(second, fallback))


def shown_before_it_is_durable(world: World) -> None:
    world.writes("a1", at=(), outcome="uncertain")
    batch = WriteBatch()
    batch.put(Family.RECORDS, NAME, encode(NAME, record(version("a1", key=NAME))))
    world.watch.on_write(world.owners[1], world.cluster.hosts[world.owners[1]].disk, batch)
    world.is_shown(b"a1", ctx("a1"))


def what_was_not_applied_was_stored(world: World) -> None:
    world.writes("a1", outcome=NOT_APPLIED)


def what_was_not_applied_is_stored_later(world: World) -> None:
    world.writes("a1", outcome=NOT_APPLIED, at=())
    world.holds(world.owners[0], record(version("a1", key=NAME)))


def what_was_not_applied_is_read(world: World) -> None:
    world.writes("a1", outcome=NOT_APPLIED, at=())
    world.reads(b"a1", seen=ctx("a1"))


def what_nobody_wrote_is_read(world: World) -> None:
    world.reads(b"surprise", seen=NOTHING_SEEN)


def an_older_write_is_read(world: World) -> None:
    world.writes("a1")
    world.writes("a2", ms=1)
    world.reads(b"a1", seen=ctx("a2"))


def a_session_reads_what_it_replaced(world: World) -> None:
    world.writes("a1", client=1)
    world.writes("a2", ms=1, seen=ctx("a1"), client=1)
    world.reads(b"a1", seen=ctx("a2"), client=1)


def an_absence_is_read_after_a_write(world: World) -> None:
    world.writes("a1")
    world.reads(None, seen=ctx("a1"))


def a_deleted_value_is_read(world: World) -> None:
    world.writes("a1")
    world.writes("a2", deletes=True, seen=ctx("a1"), ms=1)
    world.reads(b"a1", seen=ctx("a2"))


def a_read_does_not_cover(world: World) -> None:
    world.writes("a1", is_explicit=True)
    world.writes("b1", is_explicit=True, at=())
    world.reads(b"b1", seen=ctx("b1"))


def a_rival_is_not_told_of(world: World) -> None:
    world.writes("a1", is_explicit=True)
    world.writes("b1", is_explicit=True, seen=NOTHING_SEEN, at=())
    both = record(version("a1", key=NAME, is_explicit=True))
    for node in world.owners:
        world.holds(node, both)
    world.reads(b"b1", seen=ctx("a1", "b1"))


def a_value_outlives_its_expiry(world: World) -> None:
    now_ms = world.cluster.wall_ms
    world.writes("a1", expires_ms=now_ms + 100)
    world.watch._expiry[write_id("a1")] = now_ms + 100
    world.cluster.run(1_000_000)
    world.reads(b"a1", seen=ctx("a1"))


def an_acknowledged_write_is_nowhere(world: World) -> None:
    world.writes("a1", at=())
    check_kept(world.cluster, NAME)


def an_heir_is_nowhere(world: World) -> None:
    world.writes("a1")
    world.writes("a2", ms=1, outcome="uncertain", at=world.owners[:1])
    for node in world.owners:
        disk = world.cluster.hosts[node].disk
        batch = WriteBatch()
        batch.delete(Family.RECORDS, NAME)
        disk.write(batch)
        incarnation = world.cluster.hosts[node].incarnation
        assert incarnation is not None
        for counter in (1, 2):
            incarnation.replica.node_clock.add(
                incarnation.replica.trees.partition_of(NAME), Dot(1, counter)
            )
    check_kept(world.cluster, NAME)


def owners_differ(world: World) -> None:
    world.writes("a1", at=world.owners[:2])
    check_kept(world.cluster, NAME)


def a_covered_version_is_alive(world: World) -> None:
    world.writes("a1")
    for node in world.owners:
        world.holds(node, record(version("a1", key=NAME), seen=ctx("a1", "b1")))
    world.writes("b1", deletes=True, is_explicit=True, seen=ctx("a1"), at=())
    check_kept(world.cluster, NAME)


def a_replaced_version_is_alive(world: World) -> None:
    world.writes("a1")
    for node in world.owners:
        world.holds(node, record(version("a1", key=NAME), seen=ctx("a1", "b1")))
    world.writes("b1", is_explicit=True, seen=ctx("a1"), at=())
    check_kept(world.cluster, NAME)


def what_is_left_goes_by_the_order_of_repair(world: World) -> None:
    """Two replicas hold different values under one dot, so whichever is merged first stays."""
    holds_unseen(world, *(record(version("a1", value, key=NAME)) for value in (b"x", b"y")))
    check_phase(world.cluster)


def the_core_differs(world: World) -> None:
    world.holds(world.owners[0], record(version("a1", key=NAME)))
    _notes_in_trees(world, world.owners[:1])
    check_core(world.cluster, world.owners[:2])


def an_operation_is_under_way(world: World) -> None:
    Client(world.cluster, 1).get(b"k", at=world.owners[0], wait=False)
    incarnation = world.cluster.hosts[world.owners[0]].incarnation
    assert incarnation is not None
    assert world.cluster.run(1_000_000, lambda: incarnation.coordinator.in_flight > 0)
    check_full(world.cluster)


def a_floor_passes_what_lives(world: World) -> None:
    world.writes("a1", at=world.owners[:1])
    raise_floors(world, "a1", at=world.owners[1:])
    check_phase(world.cluster)


def a_tree_is_another(world: World) -> None:
    _notes_in_trees(world, world.owners)
    check_full(world.cluster)


def a_doubt_stays(world: World) -> None:
    incarnation = world.cluster.hosts[1].incarnation
    assert incarnation is not None
    incarnation.replica.proofs.mark_unproven(incarnation.replica.proofs.owned())
    check_full(world.cluster)


def a_queue_is_too_long(world: World) -> None:
    incarnation = world.cluster.hosts[1].incarnation
    assert incarnation is not None
    incarnation.replica.conflicts.bytes = incarnation.limits.conflict_log_bytes + 1
    check_bounds(world.cluster)


def a_queue_is_too_long_after_a_turn(world: World) -> None:
    incarnation = world.cluster.hosts[1].incarnation
    assert incarnation is not None
    incarnation.replica.conflicts.bytes = incarnation.limits.conflict_log_bytes + 1
    world.cluster.run(400_000)  # shorter than the interval of the periodic check


def a_gate_lets_too_many_in(world: World) -> None:
    client = Client(world.cluster, 1)
    world.cluster.limits = replace(world.cluster.limits, operations_running=0)
    client.get(b"k", at=1)


def a_floor_sinks(world: World) -> None:
    world.writes("a1")
    name = struct.pack(">IQ", world.cluster.partition_of(NAME), 1)
    for floor in (7, 6):
        world.stores(world.owners[0], (Family.FLOORS, name, struct.pack("<BQ", 1, floor)))


def conflicts_are_miscounted(world: World) -> None:
    incarnation = world.cluster.hosts[1].incarnation
    assert incarnation is not None
    incarnation.replica.conflicts.open = 7
    check_full(world.cluster)


def an_owner_gives_up_its_copy(world: World) -> None:
    world.holds(world.owners[0], record(version("a1", key=NAME)))
    batch = WriteBatch()
    batch.delete_range(Family.RECORDS, b"", None)
    world.watch.on_write(world.owners[0], world.cluster.hosts[world.owners[0]].disk, batch)


def an_epoch_has_two_topologies(world: World) -> None:
    one = world.cluster.topology
    for topology in (one, replace(one, is_paused=True)):
        world.cluster.note_topology(world.owners[0], topology)


Plant = Callable[[World], None]
PLANTED: tuple[tuple[Plant, str], ...] = (
    (a_dot_names_two_payloads, "3-one-payload-a-dot"),
    (a_dot_names_writes_of_two_keys, "3-one-payload-a-dot"),
    (a_record_is_out_of_order, "3-records-are-in-order"),
    (a_context_shrinks, "4-seen-never-shrinks"),
    (a_superseded_version_comes_back, "4-superseded-stays-so"),
    (a_sibling_is_dropped, "1-nothing-vanishes"),
    (a_loser_leaves_with_one_log, "1-logged-before-pruned"),
    (a_record_is_pruned_that_was_not_told_of, "1-pruned-as-told"),
    (a_live_record_is_removed, "1-nothing-vanishes"),
    (a_tombstone_is_reaped_at_once, "2-reaped-with-proof"),
    (a_removed_record_is_unknown_to_the_floors, "4-seen-never-shrinks"),
    (a_vote_appears_by_repair, "5-votes-are-facts"),
    (a_vote_is_gone, "5-votes-are-facts"),
    (a_hint_is_deleted_too_early, "1-hint-kept"),
    (a_hint_loses_a_sibling, "1-nothing-vanishes"),
    (what_could_not_be_read_is_written_over, "1-error-is-not-absence"),
    (ok_before_the_sync, "1-ok-is-durable"),
    (a_hint_counts_in_a_strict_keyspace, "1-ok-is-durable"),
    (an_owner_and_its_fallback_count_as_two, "1-a-slot-counts-once"),
    (shown_before_it_is_durable, "5-read-is-durable"),
    (what_was_not_applied_was_stored, "6-not-applied-unseen"),
    (what_was_not_applied_is_stored_later, "6-not-applied-unseen"),
    (what_was_not_applied_is_read, "6-not-applied-unseen"),
    (what_nobody_wrote_is_read, "5-read-was-written"),
    (an_older_write_is_read, "5-read-is-current"),
    (a_session_reads_what_it_replaced, "5-session-reads-its-own"),
    (an_absence_is_read_after_a_write, "5-read-is-current"),
    (a_deleted_value_is_read, "2-deleted-stays-deleted"),
    (a_read_does_not_cover, "5-read-covers"),
    (a_rival_is_not_told_of, "5-read-is-current"),
    (a_value_outlives_its_expiry, "5-expired-is-gone"),
    (an_acknowledged_write_is_nowhere, "1-acknowledged-kept"),
    (an_heir_is_nowhere, "1-acknowledged-kept"),
    (owners_differ, "8-owners-equal"),
    (a_covered_version_is_alive, "2-deleted-stays-deleted"),
    (a_replaced_version_is_alive, "5-superseded-stays-so"),
    (what_is_left_goes_by_the_order_of_repair, "7-order-of-repair"),
    (the_core_differs, "8-core-is-equal"),
    (an_operation_is_under_way, "8-nothing-waits"),
    (a_floor_passes_what_lives, "4-floor-is-honest"),
    (a_tree_is_another, "8-trees-are-true"),
    (a_doubt_stays, "8-owners-equal"),
    (a_queue_is_too_long, "9-within-bounds"),
    (a_queue_is_too_long_after_a_turn, "9-within-bounds"),
    (a_gate_lets_too_many_in, "9-within-bounds"),
    (a_floor_sinks, "4-seen-never-shrinks"),
    (conflicts_are_miscounted, "9-counts-are-true"),
    (an_owner_gives_up_its_copy, "10-former-owners-keep"),
    (an_epoch_has_two_topologies, "10-one-topology-an-epoch"),
)


def _notes_in_trees(world: World, nodes: tuple[int, ...]) -> None:
    """Add a record that no store has to these nodes' hash trees."""
    for node in nodes:
        incarnation = world.cluster.hosts[node].incarnation
        assert incarnation is not None
        incarnation.replica.trees.note(NAME, None, encode(NAME, record(version("a1", key=NAME))))


@pytest.mark.parametrize(("plant", "name"), PLANTED, ids=lambda each: getattr(each, "__name__", ""))
def test_planted_violation_is_reported_under_its_invariant_name(
    plant: Plant, name: str, seed: int
) -> None:
    with pytest.raises(Broken) as found:
        plant(World(seed))
    assert found.value.invariant == name, str(found.value)
    assert str(seed) in str(found.value)


@pytest.mark.parametrize("restarts", [False, True])
def test_response_is_checked_only_against_a_request_to_the_same_process(restarts, seed):
    world = World(seed)
    host = world.cluster.hosts[world.owners[0]]
    get = ClientGet(1, NAME, STRICT, 2, Instant(1 << 60), NOTHING_SEEN, b"", False)
    world.watch.on_request(host.number, 1, get)
    if restarts:
        host.kill()
        host.start()
    with nullcontext() if restarts else pytest.raises(Broken):
        world.watch.on_answer(host.number, 1, GetResult(get.id, b"of another key", b"", 0, 0, None))


def test_report_of_differing_replicas_has_the_event_log_of_the_first_differing_key(
    seed: int,
) -> None:
    with pytest.raises(Broken, match=r"8-core-is-equal: .*\nstory of b'k' of .*\n.* store "):
        the_core_differs(World(seed))
