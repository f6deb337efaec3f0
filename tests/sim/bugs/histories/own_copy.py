"""Each condition under which a command reads its node's own copy is needed.

In each history, the reader's copy is not what a quorum read returns, and exactly one condition
keeps the reader from using it (tests/sim/bugs/own_copy.py).
"""

from __future__ import annotations

from functools import partial
from itertools import permutations
from unittest.mock import patch

from kvnode.core.base.batch import Family
from kvnode.redis.values import buffer
from kvnode.runtime.clients.requests import ConditionalCall, Read
from tests.sim.bugs.planted import history
from tests.sim.scenarios.own_copy_stage import OwnCopyStage, is_update
from tests.sim.scenarios.stage import is_exchange
from tests.sim.scenarios.typed_stage import KEY, NAME, is_member_write, staging


def _play(script, _seed):
    with staging():
        script()


finds = partial(history, _play)


def with_missed_write(**options):
    """Return a stage whose reader has missed the creation of a hash."""
    stage = OwnCopyStage(**options)
    stage.hold(is_exchange)
    stage.hold(is_update, targets=[stage.reader])
    stage.reply(stage.partner, f"HSET {KEY} f new")
    return stage


def takes_lease(request):
    return type(request) is ConditionalCall and request.request.is_exclusive


def expect_no_older_read(stage, reply, *, without):
    """Check that the other two nodes still return a string's value when one is gone."""
    stage.world.hosts[without].down()
    stage.run(2)
    stage.expect(stage.reply(stage.third, f"GET {KEY}"), reply)


@finds("a different leaf matches")
def reader_has_missed_a_write():
    stage = OwnCopyStage()
    stage.call(stage.partner, f"HSET {KEY} f 1")
    stage.hold(is_update, targets=[stage.reader])
    stage.call(stage.partner, f"HSET {KEY} f 2")
    stage.call(stage.reader, f"HGETALL {KEY}")


@finds("an unproven replica's leaf counts")
def partner_loses_the_write_that_the_reader_has_missed():
    stage = with_missed_write()
    stage.wipe(stage.partner)
    stage.run(1)
    stage.expect(stage.reply(stage.reader, f"HGET {KEY} f"), "new")


@finds("an invalid tree's leaf counts")
def both_replicas_rebuild_their_trees():
    stage = with_missed_write()
    for node in (stage.reader, stage.partner):
        stage.world.hosts[node].incarnation.replica.trees.mark_unknown(
            stage.world.partition_of(NAME)
        )
    stage.expect(stage.reply(stage.reader, f"HGET {KEY} f"), "new")


@finds("two replicas meet any r")
def only_the_third_replica_has_an_acknowledged_write():
    stage = OwnCopyStage(r=3, w=1)
    stage.hold(is_update)
    stage.reply(stage.third, f"HSET {KEY} f new")
    stage.expect(stage.reply(stage.reader, f"HGET {KEY} f"), "new")


def _power_fails_before_a_sync(stage, slow, other):
    stage.put(KEY, b"old", other)
    stage.run(0.1)
    stage.hold(is_update, targets=[stage.third])
    stage.hold(is_exchange)
    host = stage.world.hosts[slow]
    host.disk.sync_us = 150_000
    stage.client(other).put(KEY.encode(), b"new", wait=False)
    stage.run(0.02)
    replies = stage.send(stage.reader, f"GET {KEY}")
    stage.until(lambda: replies)
    host.kill(keeps=False)
    host.disk.sync_us = 3_000
    host.start()
    stage.hold(is_update)
    stage.run(1)
    expect_no_older_read(stage, replies[0], without=other)


@finds("an unsynced record's leaf counts")
def partner_loses_power_before_it_has_synced_a_write():
    stage = OwnCopyStage()
    _power_fails_before_a_sync(stage, stage.partner, stage.reader)


@finds()
def reader_loses_power_before_it_has_synced_a_write():
    stage = OwnCopyStage()
    _power_fails_before_a_sync(stage, stage.reader, stage.partner)


@finds("a match outlasts a change")
def native_write_reaches_only_the_reader_after_the_comparison():
    stage = OwnCopyStage()
    stage.put(KEY, b"old", stage.reader)
    stage.run(0.1)
    stage.hold(is_update)
    held = stage.delay(stage.reader, lambda request: type(request) is Read)
    replies = stage.send(stage.reader, f"GET {KEY}")
    stage.until(lambda: held)
    stage.client(stage.reader).put(KEY.encode(), b"new", wait=False)
    stage.run(0.05)
    held[0]()
    stage.until(lambda: replies)
    expect_no_older_read(stage, replies[0], without=stage.reader)


@finds("a match outlasts a forwarded write")
@patch.object(buffer, "RUN_WRITES_MAX", 0)  # The transaction outgrows its buffer.
def reader_cannot_store_its_own_write():
    stage = OwnCopyStage()
    stage.reply(stage.reader, f"HSET {KEY} f old")
    stage.world.hosts[stage.reader].disk.is_full = True
    stage.run(3)
    stage.hold(is_update, targets=[stage.reader])
    reply = stage.reply(stage.reader, "MULTI", f"HSET {KEY} f new", f"HGET {KEY} f", "EXEC")
    stage.expect(reply, [0, "new"])


@finds("a match outlasts a call to the home")
@patch.object(buffer, "isolates", lambda *_: False)  # Otherwise it would borrow the list.
def another_node_creates_a_list_for_a_transaction():
    stage = OwnCopyStage()
    caller = stage.nodes[-1]
    stage.hold(is_update, targets=[caller])
    stage.expect(stage.reply(caller, "MULTI", f"RPUSH {KEY} a", f"TYPE {KEY}", "EXEC"), [1, "list"])


@finds("a match outlasts a lease")
def key_changes_while_a_transaction_takes_a_lease():
    stage = OwnCopyStage()
    stage.put(KEY, b"old", stage.partner)
    stage.reply(stage.partner, f"INCR {KEY}:counter")
    stage.reply(stage.partner, f"SETNX {KEY}:first v")  # Enabling Paxos would end all matches.
    stage.run(1)
    stage.hold(is_update, [stage.partner], [stage.reader])
    held = stage.delay(stage.reader, takes_lease)
    lines = "MULTI", f"GETSET {KEY}:counter 0", "PING", f"GET {KEY}", "EXEC"
    replies = stage.send(stage.reader, *lines)
    stage.until(lambda: held)
    stage.put(KEY, b"new", stage.partner)  # This stands for a holder that has lost its latch.
    held[0]()
    stage.until(lambda: len(replies) == len(lines))
    stage.expect(replies[-1], ["1", "PONG", "new"])


@finds("a match serves later commands")
def write_joins_one_whose_grant_is_on_its_way():
    stage = OwnCopyStage()
    stage.reply(stage.reader, f"HSET {KEY} f old")
    stage.hold(is_update, [stage.partner], [stage.reader])
    stage.world.network.links[stage.partner, stage.reader].delay_us = (60_000, 60_000)
    first = stage.send(stage.reader, f"HSET {KEY} f first")
    stage.run(0.01)
    stage.put(KEY, None, stage.partner)
    stage.run(0.005)
    second = stage.send(stage.reader, f"HSET {KEY} f second")
    stage.until(lambda: first and second)
    stage.expect(stage.reply(stage.third, f"TYPE {KEY}"), "hash")


@finds("an early leaf counts")
def previous_holder_writes_after_the_partner_has_sent_its_leaf():
    stage = OwnCopyStage()
    stage.reply(stage.reader, f"HSET {KEY} f old")
    stage.hold(is_update, targets=[stage.reader])
    stage.world.hosts[stage.third].incarnation.latches.on_slow_peers(frozenset([stage.partner]))
    held = stage.delay(stage.third, is_member_write)
    stage.send(stage.third, f"HSET {KEY} f new")
    stage.until(lambda: held)
    replies = stage.send(stage.reader, f"HGET {KEY} f")
    stage.run(0.02)
    assert not replies, "the history went otherwise"
    held[0]()
    stage.until(lambda: replies)
    stage.expect(replies[0], "new")


@finds("one replica decides a conflict")
def majority_has_voted_for_the_older_sibling():
    stage = OwnCopyStage(settle_after_ms=60_000)
    stage.hold(is_update, targets=[stage.reader])
    stage.hold(is_update, [stage.reader])
    stage.put(KEY, b"majority", stage.partner)
    stage.client(stage.reader).put(KEY.encode(), b"newer", wait=False)
    stage.run(0.05)
    for source, target in permutations((stage.reader, stage.partner)):
        (record,) = stage.world.hosts[source].engine.multi_get(Family.RECORDS, [NAME])
        stage.repair(source, target, record)
    stage.run(1.5)
    stage.expect(stage.reply(stage.reader, f"GET {KEY}"), "majority")
