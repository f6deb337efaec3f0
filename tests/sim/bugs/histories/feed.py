"""Each rule of the change feed is needed: a scripted history breaks an invariant without it.

Every history runs on the unmodified code, where it must break nothing, and with each mutant that it
is meant to find (tests/sim/bugs/feed.py). The replicas are called a, b and c.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from unittest.mock import patch

from kvnode.core.replica.journal import Journal
from kvnode.core.requests.feed.cursor import decode_cursor
from kvnode.core.ring.changes import AlterKeyspace
from kvnode.core.ring.membership import RemoveNode, SetNode
from kvnode.core.ring.topology import Resolve
from kvproto.formats.conditional import Action, Condition, ConditionalRequest
from tests.sim.bugs.planted import history
from tests.sim.checks.history import OK
from tests.sim.scenarios.clusters import held
from tests.sim.scenarios.conditional_stage import is_accept, is_topology_vote
from tests.sim.scenarios.feed_stage import KEY, SINGLE, STRICT, FeedStage, is_replication
from tests.sim.scenarios.stage import SECOND_US, is_exchange, is_read
from tests.sim.workloads.knobs import tuned
from tests.sim.world.clocks import uncorrected_clocks
from tests.sim.world.conditional_calls import run_call

BRIEF = replace(STRICT, feed_s=1)


def _play(script, _seed):
    script().check()


finds = partial(history, _play)


# ---- the journal ---------------------------------------------------------------------------------


@finds("only coordinators journal")
def coordinator_dies_before_its_journal_is_read():
    stage = FeedStage()
    stage.put(b"new")
    stage.kill(stage.nodes[0])
    assert stage.catch_up()
    return stage


@finds("new store id not kept")
def two_members_restart_long_after_they_were_wiped():
    stage = FeedStage()
    _, b, c = stage.nodes
    stage.heal()
    for node in (b, c):
        stage.wipe(node)
        stage.run(5)
        stage.put(b"after %d" % node)
        assert stage.catch_up()
    stage.restart(b, c)
    return stage


@finds("repairs not journaled")
def write_reaches_its_replicas_only_as_hints():
    stage = FeedStage(nodes=5, keyspace=replace(STRICT, sloppy=True))
    stage.separate(stage.nodes[3:])
    stage.put(b"new", *stage.nodes[3:])
    return stage


@finds("unchanged records not journaled")
def write_from_before_the_cursor_is_retried():
    stage = FeedStage()
    a = stage.nodes[0]
    client = stage.client(a)
    write = client.put(KEY, b"new", at=a, wait=False)
    stage.until(lambda: stage.world.watch.dots_of(write))
    client.cut(a)
    stage.run(0.1)
    client.streams[a].end("lost")
    stage.view.request = stage.view.request._replace(snapshot=False)
    stage.view.start_again()
    assert stage.catch_up()
    client.reconnect(a)
    stage.until(lambda: write.outcome == OK)
    return stage


@finds("unsynced entries served")
def power_fails_after_a_cursor_is_created():
    stage = FeedStage(keyspace=SINGLE)
    host = stage.world.hosts[a := stage.nodes[0]]
    usual_us, host.disk.sync_us = host.disk.sync_us, SECOND_US // 2
    stage.put(b"unsynced", timeout_s=0.05)
    stage.view.request = stage.view.request._replace(snapshot=False)
    stage.view.start_again()
    stage.page()
    stage.kill(a)
    host.disk.sync_us = usual_us
    return stage


@finds("copies journaled")
def delivered_key_moves_to_another_node():
    stage = FeedStage(keyspace=SINGLE)
    stage.rebalance(SetNode(f"n{stage.nodes[0]}", weight=0))
    stage.expect_no_event()
    return stage


@finds("fingerprints forgotten")
def third_replica_gets_a_delivered_write():
    stage = FeedStage()
    a, b, c = stage.nodes
    stage.put(b"new", a, b)
    stage.hold(is_read, targets=[c])
    assert stage.catch_up(a)
    stage.allow(is_read)
    stage.deliver(is_replication, a, c)
    stage.expect_no_event()
    return stage


@finds("superseded entries returned", "last entry skipped")
def two_keys_are_overwritten_in_turn_while_the_consumer_is_away():
    with tuned({"core READ_BLOCKS": 3}):
        stage = FeedStage()
        client = stage.client(*stage.nodes)
        for number in range(6):
            client.put(b"other", b"%d" % number)
            stage.put(b"%d" % number)
        before = stage.consumer.outcomes["event put"]
        assert stage.catch_up()
    if stage.consumer.outcomes["event put"] > before + 2:
        stage.world.fail(stage.key, "a state is delivered again", name="15-few-repeats")
    return stage


@finds("snapshot leaves the journals unread")
def snapshot_takes_longer_than_the_retention():
    stage = FeedStage(keyspace=replace(STRICT, feed_s=2))
    client = stage.client(*stage.nodes)
    for number in range(12):
        client.put(b"%d" % number, b"old")
    stage.view.request = stage.view.request._replace(limit=2)
    stage.view.start_again()
    for number in range(7):
        stage.page()
        client.put(b"%d" % number, b"new")
        stage.run(1)
    stage.expect_unexpired_snapshot()
    return stage


@finds("shard ignored")
def two_consumers_share_the_keys():
    stage = FeedStage()
    for shard in range(2):
        stage.workloads.add(f"shard {shard}", "default", shard=(shard, 2)).follow()
    stage.run(0.1)
    stage.put(b"new")
    return stage


# ---- expiry --------------------------------------------------------------------------------------


def with_expiring_value(**options):
    stage = FeedStage(**options)
    stage.put(b"brief", ttl_ms=500)
    assert stage.catch_up()
    return stage


def stalled_scans(stage, *nodes):
    """Return a context in which the expiry scans of these nodes make no progress."""
    advance, stalled = Journal.advance_time, [stage.world.hosts[node].journal for node in nodes]
    return patch.object(Journal, "advance_time", lambda it, at: it in stalled or advance(it, at))


@finds("no expiry scan", "expiry by the local clock")
@uncorrected_clocks
def expiry_is_read_at_a_node_whose_clock_is_behind():
    stage = with_expiring_value(nodes=4)
    stage.run(2)
    host = stage.world.hosts[stage.nodes[-1]]
    host.set_clock(-5_000)
    assert stage.catch_up()
    host.set_clock(0)
    return stage


def with_reports_of_expiries():
    stage = FeedStage()
    stage.view.request = stage.view.request._replace(reports_expiries=True)
    return stage


@finds("replaced expiries not journaled")
def key_is_written_again_right_after_each_expiry():
    stage = with_reports_of_expiries()
    for number in range(5):
        stage.put(b"%d" % number, ttl_ms=50)
    stage.put(b"lasting")
    stage.expect_expiries(5)
    return stage


@finds("one replica confirms an expiry")
def replica_misses_the_write_that_prevents_an_expiry():
    stage = with_reports_of_expiries()
    stage.put(b"brief", ttl_ms=500)
    stage.put(b"lasting", *stage.nodes[:2])
    stage.run(2)
    stage.expect_expiries(0)
    return stage


@finds("removals not journaled")
def value_is_reaped_ahead_of_the_expiry_scans():
    stage = with_expiring_value(max_skew_ms=1_000)
    with stalled_scans(stage, *stage.nodes):
        stage.heal()
        stage.until(lambda: not any(held(stage.world, n, stage.key).versions for n in stage.nodes))
    return stage


@finds("expired copies not journaled")
def expired_value_moves_ahead_of_its_expiry_scan():
    stage = with_expiring_value(keyspace=SINGLE)
    with stalled_scans(stage, a := stage.nodes[0]):
        stage.run(2)
        stage.rebalance(SetNode(f"n{a}", weight=0))
    return stage


@finds("no timers for older values")
def feed_is_turned_on_before_a_value_expires():
    stage = FeedStage()
    stage.rebalance(AlterKeyspace("default", {"feed_s": 0}))
    stage.put(b"brief", ttl_ms=2_000)
    stage.rebalance(AlterKeyspace("default", {"feed_s": 60}))
    stage.view.start_again()
    assert stage.catch_up()
    stage.run(2)
    return stage


# ---- reading a key -------------------------------------------------------------------------------


@finds("feed reads one replica")
def stale_replica_returns_with_an_unread_entry():
    stage = FeedStage()
    a, b, c = stage.nodes
    stage.put(b"first")
    stage.kill(c)
    stage.put(b"second", a, b)
    assert stage.catch_up()
    stage.world.hosts[c].start()
    stage.run(0.5)
    assert stage.catch_up(c)
    return stage


@finds("entry's replica not read")
def entry_is_read_before_its_write_has_a_quorum():
    stage = FeedStage()
    a, b, c = stage.nodes
    write = stage.put(b"new", a)
    stage.hold(is_read, targets=[a])
    stage.catch_up(c)
    stage.allow(is_read)
    stage.deliver(is_replication, a, b)
    stage.until(lambda: write.outcome == OK)
    stage.kill(b)
    stage.catch_up(c)
    return stage


@finds("feed does not repair", "snapshot does not repair")
def only_replica_with_a_delivered_write_is_wiped():
    stage = FeedStage()
    a = stage.nodes[0]
    stage.put(b"new", a, timeout_s=0.05)
    stage.view.start_again()
    assert stage.catch_up(a)
    stage.wipe(a)
    return stage


@finds("journal ends noted after the snapshot")
def listed_key_changes_before_the_journals_are_read():
    stage = FeedStage()
    stage.view.start_again()
    stage.page()
    while decode_cursor(stage.view.request.cursor).snapshot:
        stage.page()
    stage.put(b"new")
    return stage


@finds("proposals delivered")
def proposal_reaches_only_one_replica():
    stage = FeedStage()
    a = stage.nodes[0]
    call = partial(run_call, stage.client(a), b"?key", at=a, timeout_us=SECOND_US // 2)
    assert call(ConditionalRequest(Action.READ)).outcome == OK
    stage.hold(is_accept)
    assert call(ConditionalRequest(Action.PUT, Condition.ABSENT, b"x")).outcome != OK
    stage.allow(is_accept)
    stage.catch_up()
    return stage


@finds("delete hides its siblings")
def put_and_later_delete_become_siblings():
    stage = FeedStage(keyspace=replace(STRICT, resolve=Resolve.SIBLINGS))
    stage.view.request = stage.view.request._replace(snapshot=False)
    stage.view.start_again()
    assert stage.catch_up()
    # `caught_up` does not speak for writes with a small w, so only the final comparison does.
    stage.put(b"new", stage.nodes[0], w=1)
    stage.put(None, stage.nodes[1], w=1)
    return stage


# ---- moving partitions ---------------------------------------------------------------------------


def with_write_at_the_leaving_replica():
    """Return a stage whose pending replica has caught up, and has then missed a write."""
    stage = FeedStage(keyspace=SINGLE)
    world, a = stage.world, stage.nodes[0]
    partition = world.partition_of(stage.key)
    stage.heal()
    world.change(a, b"drain", SetNode(f"n{a}", weight=0))
    stage.until(lambda: world.topology.transfer(partition))
    (pending,) = world.topology.pending_replicas(partition)
    proofs = world.hosts[pending].incarnation.replica.proofs
    stage.until(lambda: held(world, pending, stage.key).versions and proofs.is_proven(partition))
    stage.hold(is_topology_vote)
    stage.hold(is_exchange)
    assert stage.put(b"new", a, timeout_s=0.05).outcome != OK
    return stage


def finish_move(stage):
    """Let the move end, but keep the former replica from handing its write on."""
    stage.detach(stage.nodes[:1], stage.nodes[1:])
    stage.allow(is_topology_vote)
    partition = stage.world.partition_of(stage.key)
    stage.until(lambda: not stage.world.topology.transfer(partition))
    stage.run(0.5)


@finds("feed ignores the pending replicas")
def snapshot_follows_a_move():
    stage = with_write_at_the_leaving_replica()
    assert stage.catch_up()
    finish_move(stage)
    stage.view.start_again()
    assert stage.catch_up()
    return stage


@finds("unread fingerprints remembered")
def entry_of_a_former_replica_is_read():
    stage = with_write_at_the_leaving_replica()
    finish_move(stage)
    assert stage.catch_up()
    return stage


# ---- lost journals -------------------------------------------------------------------------------


@finds("journal keeps its id", "no gap allowed")
def wiped_node_uses_a_position_again():
    stage = FeedStage()
    a, b, _ = stage.nodes
    stage.wipe(b)
    stage.run(1)
    stage.put(b"new", a, b, timeout_s=0.15)  # The wiped node counts after half of the timeout.
    stage.kill(a)
    stage.catch_up()
    return stage


@finds("new journal counts as lost")
def node_first_starts_after_it_was_added():
    stage = FeedStage(keyspace=SINGLE)
    stage.enable_conditional_writes()
    stage.add_unstarted().start()
    stage.await_moves()
    stage.put(b"new")
    return stage


@finds("gaps not counted")
def both_entries_of_a_write_are_trimmed():
    stage = FeedStage(keyspace=BRIEF)
    stage.put(b"new", *stage.nodes[:2])
    stage.run(4)
    assert stage.catch_up()
    assert stage.consumer.outcomes["consume expired"] == 1
    return stage


@finds("gaps closed early")
def one_entry_is_trimmed_and_the_other_is_out_of_reach():
    stage = FeedStage(nodes=5, keyspace=BRIEF)
    a, b, *_ = stage.nodes
    stage.put(b"new", a, b)
    stage.kill(b)
    stage.run(4)
    assert not stage.catch_up()
    return stage


@finds("passing members overlooked", "copies of journals ignored", "copies of journals are empty")
def member_joins_takes_a_write_and_leaves_between_two_pages():
    stage = FeedStage(keyspace=SINGLE)
    stage.rebalance(stage.start_joiner(replaces=stage.nodes[0]))
    stage.put(b"new")
    stage.rebalance(RemoveNode(f"n{stage.nodes[0]}"))
    return stage


@finds("every departure is a gap")
def member_leaves_after_its_journal_was_read():
    stage = FeedStage(keyspace=SINGLE)
    stage.rebalance(RemoveNode(f"n{stage.nodes[0]}"))
    return stage


def _leave_with_twelve_blocks(bounds):
    with tuned(bounds):
        stage = FeedStage(keyspace=SINGLE)
        for number in range(11):
            stage.put(b"%d" % number)
        stage.rebalance(RemoveNode(f"n{stage.nodes[0]}"))
    return stage


@finds("copies of any number of blocks")
def member_leaves_with_more_blocks_than_one_copy_holds():
    return _leave_with_twelve_blocks({"core READ_BLOCKS": 5})


@finds("copies of any number of bytes")
def member_leaves_with_more_bytes_than_one_copy_holds():
    return _leave_with_twelve_blocks({"core DECODED_BYTES": 100})
