"""Each rule of the data types is needed: a scripted history breaks an invariant without it.

Every history runs on the unmodified code, where it must break nothing, and with each mutant that it
is meant to find (tests/sim/bugs/typed.py). The key's replicas are called a, b and c, and the other
nodes d and e. Node a runs the cleanup job.
"""

from __future__ import annotations

from functools import partial
from unittest.mock import patch

from kvnode.core.messages.events import ReplicaRead
from kvnode.redis.isolation import key_states
from kvnode.redis.typed.keys import TypedKey
from kvnode.runtime.clients.requests import ConditionalCall, Read
from tests.sim.bugs.planted import history
from tests.sim.checks.typed_queues import MOVED
from tests.sim.scenarios.stage import is_exchange, is_handoff, is_write
from tests.sim.scenarios.typed_stage import (
    CLEANUP_S,
    KEY,
    NAME,
    TypedStage,
    is_member_write,
    staging,
)
from tests.sim.workloads import typed_workloads


def _play(script, _seed):
    with patch.object(typed_workloads, "HEALING_S", 25), staging():
        script().check()


finds = partial(history, _play)


def compares_replicas(message):
    """Select the requests of anti-entropy, but not the cleanup job's question about hints."""
    return is_exchange(message) and bool(message[1])


def spreads_members(message):
    """Return whether a message can bring a member to another replica, or find that one lacks it."""
    is_request = is_write(message) or type(message) is ReplicaRead
    return compares_replicas(message) or (is_request and message.key != NAME)


# ---- deleting and creating a key -------------------------------------------------------------

_WITHOUT_NEW_HEADER = patch.object(TypedKey, "may_miss_delete", False)
"""An add leaves the header alone, as if it had read that just before the partition."""


@finds("unswept")
def key_is_deleted():
    stage = TypedStage()
    a, b, _ = stage.nodes
    stage.call(a, f"SADD {KEY} x")
    stage.call(b, f"DEL {KEY}")
    stage.run(CLEANUP_S)
    return stage


@finds("creation clears", "never checked")
def both_sides_create_the_key():
    stage = TypedStage(nodes=5)
    a, _, c, d, _ = stage.nodes
    stage.separate((c, d))
    stage.call(a, f"SADD {KEY} x")
    stage.call(c, f"SADD {KEY} y")
    stage.heal()
    stage.run(CLEANUP_S)  # The scrub has passed, and does not check the key again.
    return stage


@finds("count keeps its first timestamp")
def field_is_incremented_after_the_other_side_has_deleted_its_hash():
    stage = TypedStage(nodes=5)
    a, _, c, d, _ = stage.nodes
    stage.call(a, f"HINCRBY {KEY} n 1")
    stage.separate((c, d))
    stage.call(a, f"DEL {KEY}")
    stage.call(c, f"HINCRBY {KEY} n 4")
    return stage


@finds("count is not restarted")
def field_is_incremented_after_all_replicas_have_deleted_its_hash():
    stage = TypedStage(cleanup_grace_ms=3_000)
    a, b, _ = stage.nodes
    stage.call(a, f"HINCRBY {KEY} n 1")
    stage.run(0.5)
    stage.call(a, f"DEL {KEY}")
    stage.run(0.5)
    stage.call(b, f"HINCRBY {KEY} n 4")
    stage.call(b, f"HGETALL {KEY}")
    return stage


@finds("restart cancels later increments")
def missed_increment_arrives_while_its_field_is_restarted():
    stage = TypedStage(nodes=5, cleanup_grace_ms=3_000)
    a, _, c, d, _ = stage.nodes
    stage.call(a, f"HINCRBY {KEY} n 1")
    stage.separate((c, d))
    stage.call(a, f"DEL {KEY}")
    stage.call(c, f"HINCRBY {KEY} n 4")
    held = stage.delay(a, lambda it: type(it) is Read and it.with_versions)  # before the restart
    restarting = stage.begin(a, f"HINCRBY {KEY} n 16")
    stage.until(lambda: held)
    stage.reconnect()
    stage.until(lambda: stage.call(c, f"HVALS {KEY}") == stage.call(a, f"HVALS {KEY}") == ["5"])
    held[0]()
    stage.until(lambda: restarting.outcome)
    return stage


@finds("late renewal")
def key_is_created_again_while_its_renewal_is_in_flight():
    stage = TypedStage()
    a, b, _ = stage.nodes
    stage.call(a, f"SADD {KEY} x TTL 300")
    stage.overlap_expiry((a, f"SADD {KEY} y TTL 60000"), (b, f"SADD {KEY} z"))
    stage.call(a, f"SMEMBERS {KEY}")
    return stage


@finds("last header wins")
def one_side_creates_the_key_after_the_other_has_deleted_it():
    stage = TypedStage(nodes=5)
    a, _, c, d, _ = stage.nodes
    stage.separate((c, d))
    stage.call(a, f"SADD {KEY} x")
    stage.call(a, f"DEL {KEY}")
    stage.call(c, f"SADD {KEY} y")
    return stage


@finds("never restored")
@_WITHOUT_NEW_HEADER
def one_side_adds_a_member_after_the_other_has_deleted_the_key():
    stage = TypedStage(nodes=5)
    a, _, c, d, _ = stage.nodes
    stage.call(a, f"SADD {KEY} x")
    stage.separate((c, d))
    stage.call(a, f"DEL {KEY}")
    stage.call(c, f"SADD {KEY} y")
    return stage


@finds("emptying clears")
def one_side_empties_the_key_after_the_other_has_added_a_member():
    stage = TypedStage(nodes=5)
    a, _, c, d, _ = stage.nodes
    stage.call(a, f"SADD {KEY} x")
    stage.call(a, f"PEXPIRE {KEY} 1000000")
    stage.separate((c, d))
    stage.call(c, f"SADD {KEY} y")
    stage.call(a, f"SREM {KEY} x")
    return stage


# ---- the sweep ---------------------------------------------------------------------------------


def member_is_delayed_past_a_delete(seconds, **limits):
    stage = TypedStage(**limits)
    stage.run(3)  # Nodes that have just started do not clean up.
    a, b, _ = stage.nodes
    stage.call(a, f"SADD {KEY} old")  # Otherwise the header would be delayed with the member.
    held = stage.delay(b, is_member_write)
    add = stage.begin(b, f"SADD {KEY} x")
    stage.until(lambda: held)
    add.stamped_us = stage.world.now_us
    stage.run(0.1)
    stage.call(a, f"DEL {KEY}")
    stage.run(seconds)
    held[0]()
    stage.run(CLEANUP_S)
    return stage


@finds("late write")
def member_is_delayed_until_the_key_is_reaped():
    return member_is_delayed_past_a_delete(CLEANUP_S)


@finds("sweep without grace")
def member_is_delayed_by_less_than_the_timeout():
    return member_is_delayed_past_a_delete(2, timeout_ms=2_000, exchange_interval_ms=500)


@finds("sweep despite hints")
def member_waits_in_hints():
    stage = TypedStage(nodes=5)
    a, b, c, d, e = stage.nodes
    stage.call(a, f"SADD {KEY} x")
    held = stage.delay(d, is_member_write)
    add = stage.begin(d, f"SADD {KEY} y")
    stage.until(lambda: held)
    stage.separate((d, e))
    held[0]()
    stage.until(lambda: add.outcome)
    stage.run(0.1)
    stage.call(a, f"DEL {KEY}")
    stage.release()
    stage.hold(is_handoff, (d, e), (a, b, c))
    stage.reconnect()
    stage.run(CLEANUP_S)
    stage.heal()
    stage.run(CLEANUP_S)
    return stage


@finds("sweep of two replicas")
def member_reaches_only_one_replica():
    stage = TypedStage()
    a, b, c = stage.nodes
    stage.call(a, f"SADD {KEY} x")
    stage.hold(spreads_members, (a, b), (c,))
    stage.hold(lambda message: is_write(message) or compares_replicas(message), (c,), (a, b))
    stage.attempt(c, f"SADD {KEY} y")
    stage.call(a, f"DEL {KEY}")
    stage.run(CLEANUP_S)
    stage.heal()
    stage.run(CLEANUP_S)
    return stage


@finds("sweep stamps now")
def member_is_added_again_during_the_sweep():
    stage = TypedStage()
    a, b, _ = stage.nodes
    stage.call(b, f"SADD {KEY} x")
    held = stage.delay(a, is_member_write)
    stage.call(b, f"DEL {KEY}")
    stage.until(lambda: held)
    stage.call(b, f"SADD {KEY} x")
    held[0]()
    return stage


# ---- a member without a header -----------------------------------------------------------------


def replica_misses_the_whole_cleanup(**limits):
    """Let an emptied key be cleaned up. Node c still has the old header, and is then cut off."""
    stage = TypedStage(nodes=5, **limits)
    a, b, c, d, e = stage.nodes
    stage.call(a, f"SADD {KEY} x")
    stage.run(CLEANUP_S)  # The scrub has passed, and does not check the key again.
    stage.call(a, f"SREM {KEY} x")
    stage.until(lambda: all(stage.records(node).keys() == {NAME} for node in (a, b, c)))
    stage.hold(lambda it: is_write(it) or compares_replicas(it), (a, b), (c,))
    stage.hold(compares_replicas, (c,), (a, b))
    stage.until(lambda: stage.is_closed(b))
    stage.separate((c, d, e))
    return stage


@finds("header reaped despite hints", "unchecked after reaping")
@_WITHOUT_NEW_HEADER
def member_waits_in_hints_while_the_header_is_reaped():
    stage = replica_misses_the_whole_cleanup()
    a, b, c, d, e = stage.nodes
    held = stage.delay(d, is_member_write)
    add = stage.begin(d, f"SADD {KEY} y")
    stage.until(lambda: held)
    stage.separate((c,))
    held[0]()
    stage.until(lambda: add.outcome)
    stage.release()
    stage.hold(is_handoff, (d, e), (a, b, c))
    stage.reconnect()
    stage.run(CLEANUP_S)
    return stage


@finds("hidden by a plain delete")
@_WITHOUT_NEW_HEADER
def key_is_deleted_again_just_after_its_header_was_reaped():
    stage = replica_misses_the_whole_cleanup(max_skew_ms=5_000)
    a, b, c, _, _ = stage.nodes
    stage.call(c, f"SADD {KEY} y")
    stage.heal()
    stage.until(lambda: not any(NAME in stage.records(node) for node in (a, b, c)))
    stage.call(a, f"DEL {KEY}")
    stage.run(CLEANUP_S)
    return stage


# ---- sorted sets -------------------------------------------------------------------------------


def node_dies_in_a_zincrby(before_the_member):
    """Kill a node just after its ZINCRBY has stored the member, which takes a step of its own."""
    stage = TypedStage()
    a, b, _ = stage.nodes
    stage.call(a, f"ZADD {KEY} 1 x")
    stage.run(CLEANUP_S)  # The scrub has passed, and does not check the key again.
    member = stage.delay(b, lambda it: type(it) is ConditionalCall and bool(it.request.value))
    stage.begin(b, f"ZINCRBY {KEY} 2 y").words[0] = "ZADD"  # The member is new, so they are equal.
    stage.until(lambda: member)
    before_the_member(stage, a)
    entry = stage.delay(b, is_member_write)
    member[0]()
    stage.until(lambda: entry)
    stage.restart(b)
    stage.workloads.check_index(KEY)  # The cleanup job may repair it later.
    return stage


@finds("member before index")
def node_dies_in_the_middle_of_a_zincrby():
    return node_dies_in_a_zincrby(lambda *_: None)


@finds("reader deletes newer entry")
def range_is_read_in_the_middle_of_a_zincrby():
    return node_dies_in_a_zincrby(lambda it, node: it.call(node, f"ZRANGE {KEY} 0 -1 WITHSCORES"))


# ---- lists -------------------------------------------------------------------------------------


@finds("plain pop")
def both_sides_pop():
    stage = TypedStage(nodes=5)
    a, _, c, d, _ = stage.nodes
    stage.call(a, f"RPUSH {KEY} x")
    stage.separate((c, d))
    stage.attempt(a, f"LPOP {KEY}")
    stage.attempt(c, f"LPOP {KEY}")
    return stage


@finds("no pass")
def item_arrives_by_a_late_hint():
    stage = TypedStage(nodes=5)
    a, b, c, d, e = stage.nodes
    stage.call(a, f"RPUSH {KEY} x")
    stage.separate((c, d))
    stage.call(c, f"RPUSH {KEY} y")
    stage.separate((c,))
    stage.hold(lambda it: is_handoff(it) and it.key != NAME, (d,), (a, b))
    for node in (a, b, e):
        stage.world.reconnect(d, node)
    stage.run(3)
    stage.separate((d,))  # The read would otherwise fetch the item from its hint.
    assert stage.call(a, f"LRANGE {KEY} 0 -1") == ["x"], "the history went otherwise"
    return stage


@finds("move deletes first")
def nodes_die_in_the_middle_of_a_move():
    stage = TypedStage()
    stage.call(1, f"RPUSH {KEY} x")
    held = [stage.delay(node, is_member_write) for node in stage.nodes]
    stage.begin(1, f"LMOVE {KEY} {KEY}{MOVED} LEFT RIGHT")
    stage.until(lambda: any(held))
    stage.restart(*stage.nodes)
    return stage


@finds("late move under the watermark")
def move_is_completed_after_its_destination_was_cleaned_up():
    stage = nodes_die_in_the_middle_of_a_move()
    moved = KEY + MOVED
    stage.call(1, f"RPUSH {moved} y")
    stage.call(1, f"PEXPIRE {moved} 1000000")  # The pop then marks the list as empty at once.
    stage.call(1, f"LPOP {moved}")
    stage.until(lambda: stage.is_closed(1, moved))
    stage.call(1, f"RPUSH {moved} z")
    return stage


@finds("push joins the batch")
def job_is_written_slowly_and_then_queued():
    stage = TypedStage()
    stage.call(2, "SADD &jobs old")
    stage.begin(2, f"BLPOP {KEY} 5")
    held = stage.delay(1, lambda it: is_member_write(it) and it.collection == b"&jobs")
    stage.workloads.send(1, "SADD &jobs job", f"RPUSH {KEY} job")
    stage.until(lambda: held)
    stage.run(0.5)
    held[0]()
    return stage


# ---- watched transactions ----------------------------------------------------------------------


def same_members(_):
    """Stand for members that have changed after WATCH, and have changed back before EXEC."""
    yield from ()
    return 0, True


@finds("reads not repeated")
@patch.object(key_states, "_members", same_members)
def two_transactions_watch_one_key():
    stage = TypedStage()
    stage.workloads.transact(1, "first", KEY, "&shared")
    stage.run(1)
    for node in (1, 2):
        stage.workloads.transact(node, f"at-{node}", KEY, "&shared")
    stage.run(1)
    return stage
