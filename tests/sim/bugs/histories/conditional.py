"""Each rule of conditional writes is needed: a scripted history breaks an invariant without it.

Every history runs on the unmodified code, where it must break nothing, and with each mutant that it
is meant to find (tests/sim/bugs/conditional.py). The replicas are called a, b, c and so on. Node a
is the proposer, and b becomes a second one when it cannot reach a.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from unittest.mock import patch

from kvnode.core.base.batch import Family
from kvnode.core.messages.events import Instant
from kvnode.core.ring.changes import AlterKeyspace
from kvnode.core.ring.topology import Durability, Keyspace
from kvproto.formats.conditional import Action, Condition, ConditionalRequest
from tests.sim.bugs.planted import history
from tests.sim.checks import healing
from tests.sim.checks.history import OK, UNCERTAIN
from tests.sim.checks.linearizability import REJECTED
from tests.sim.scenarios.conditional_stage import (
    KEY,
    NEIGHBOUR,
    STRICT,
    ConditionalStage,
    is_accept,
    is_forward,
    is_prepare,
    is_repair,
    is_topology_vote,
)
from tests.sim.scenarios.stage import SECOND_US, is_exchange
from tests.sim.workloads import knobs
from tests.sim.workloads.conditional_workloads import READ
from tests.sim.world.atlas import Atlas
from tests.sim.world.conditional_calls import start_call
from tests.sim.world.keys import storage_key

DELETE = ConditionalRequest(Action.DELETE, Condition.PRESENT)


def _play(script, _seed):
    script().check()


finds = partial(history, _play)


def create(value, **fields):
    return ConditionalRequest(Action.PUT, Condition.ABSENT, value, **fields)


def overwrite(value, **fields):
    return ConditionalRequest(Action.PUT, Condition.PRESENT, value, **fields)


# ---- one proposer --------------------------------------------------------------------------------


@finds("periodic", "votes")
def write_in_a_periodic_keyspace():
    stage = ConditionalStage(keyspace=replace(STRICT, durability=Durability.PERIODIC))
    assert stage.call(stage.nodes[0], create(b"x")).outcome == OK
    return stage


@finds("stamps")
def clock_goes_back_between_two_writes():
    stage = ConditionalStage()
    a = stage.nodes[0]
    stage.world.hosts[a].set_clock(500)
    assert stage.call(a, create(b"x")).outcome == OK
    stage.world.hosts[a].set_clock(0)
    assert stage.call(a, overwrite(b"y")).outcome == OK
    return stage


@finds("expiry")
def clock_goes_back_after_a_value_has_expired():
    stage = ConditionalStage()
    a = stage.nodes[0]
    assert stage.call(a, create(b"x", ttl_ms=500)).outcome == OK
    stage.world.hosts[a].set_clock(600)
    assert stage.call(a, READ).result.value is None
    stage.world.hosts[a].set_clock(0)
    assert stage.call(a, READ).outcome == OK
    return stage


# ---- two proposers -------------------------------------------------------------------------------


def with_two_proposers():
    """Return a stage on which a has written the key, and then lost its link to b."""
    stage = ConditionalStage()
    a, b, _ = stage.nodes
    assert stage.call(a, create(b"x", is_exclusive=True)).outcome == OK
    stage.separate((a,), (b,))
    return stage


def propose_under_a_stale_ballot(stage):
    """Let a store a proposal that fails, and has a later timestamp than the chosen version."""
    a = stage.nodes[0]
    stage.hold(is_prepare, (a,))
    assert stage.call(a, overwrite(b"failed", is_exclusive=True)).outcome == UNCERTAIN
    stage.allow(is_prepare)


@finds("read")
def proposer_regains_the_ballot_through_another_key():
    stage = with_two_proposers()
    a, b, _ = stage.nodes
    assert stage.call(b, overwrite(b"y")).outcome == OK
    assert stage.call(a, create(b"other"), key=NEIGHBOUR).outcome == OK
    assert stage.call(a, overwrite(b"z")).outcome == OK
    return stage


@finds("confirm")
def deposed_proposer_reads():
    stage = with_two_proposers()
    a, b, _ = stage.nodes
    assert stage.call(b, overwrite(b"y")).outcome == OK
    assert stage.call(a, READ._replace(is_exclusive=True)).outcome == OK
    return stage


@finds("durable", "write-back timestamp")
def new_proposer_reads_twice():
    stage = with_two_proposers()
    for _ in range(2):
        assert stage.call(stage.nodes[1], READ).result.value == b"x"
    return stage


@finds("write-back")
def proposer_reads_its_unchosen_proposal():
    stage = with_two_proposers()
    a, b, _ = stage.nodes
    stage.hold(is_accept, (a,))
    stage.call(a, overwrite(b"y"))
    stage.call(a, READ)
    assert stage.call(b, READ).result.value == b"x"
    return stage


@finds("order", "raise")
def failed_proposal_meets_the_chosen_one_by_repair():
    stage = with_two_proposers()
    a, b, c = stage.nodes
    assert stage.call(b, overwrite(b"y")).outcome == OK
    propose_under_a_stale_ballot(stage)
    stage.allow(is_repair)
    stage.reconnect()
    stage.until(lambda: stage.stored(a) == stage.stored(b) == stage.stored(c))
    assert stage.call(a, READ).result.value == b"y"
    return stage


@finds("owners")
def one_replica_is_left_with_a_fallback_node():
    stage = ConditionalStage(nodes=5, keyspace=Keyspace(name="default", sloppy=True))
    a, b, c, d, e = stage.nodes
    stage.separate((a, d), (b, c, e))
    stage.call(a, create(b"x"))
    assert stage.call(b, create(b"y")).outcome == OK
    return stage


# ---- retries -------------------------------------------------------------------------------------


@finds("receipts")
def response_is_lost():
    stage = ConditionalStage()
    assert stage.call(stage.nodes[0], create(b"x")).outcome == OK
    retry = stage.lose_response(overwrite(b"y"))
    assert retry().outcome == OK
    return stage


@finds("horizon", "first, forgotten")
def retry_arrives_after_its_receipt_was_dropped():
    with knobs.tuned({"core RECEIPTS_MAX": 1}):
        stage = ConditionalStage()
        retry = stage.lose_response(create(b"x"))
        assert stage.call(stage.nodes[0], DELETE).outcome == OK
        assert retry().outcome == UNCERTAIN
    return stage


@finds("reaped")
def retry_arrives_after_the_key_was_reaped():
    stage = ConditionalStage()
    stage.allow(is_repair)
    retry = stage.lose_response(create(b"x"))
    assert stage.call(stage.nodes[0], DELETE).outcome == OK
    stage.until(stage.is_reaped)
    assert retry().outcome == UNCERTAIN
    return stage


def delay_a_first_attempt(disturb):
    """Hold back a first attempt that c forwards, until the call has been reported as failed."""
    stage = ConditionalStage()
    a, b, c = stage.nodes
    assert stage.call(a, create(b"x")).outcome == OK
    stage.hold(is_forward, (c,), (a,))
    client = stage.client(b, c)
    call = start_call(client, KEY, create(b"late"), at=c)
    stage.world.run(SECOND_US // 100)
    disturb(stage, client)
    stage.until(lambda: call.outcome == REJECTED)
    assert stage.call(a, DELETE).outcome == OK
    stage.deliver(is_forward, c, a)
    assert stage.call(a, READ).result.value is None
    return stage


@finds("failures", "first")
def first_attempt_arrives_after_the_retry_has_failed():
    return delay_a_first_attempt(lambda stage, client: client.cut(stage.nodes[2]))


@finds("once")
def forwarding_node_loses_the_proposer():
    return delay_a_first_attempt(lambda stage, _: stage.world.cut(*stage.nodes[::2]))


# ---- lost disks ----------------------------------------------------------------------------------


@finds("proven")
def wiped_replica_is_asked_before_it_has_caught_up():
    stage = with_two_proposers()
    a, b, c = stage.nodes
    assert stage.call(b, overwrite(b"y")).outcome == OK
    stage.hold(is_exchange)  # Otherwise anti-entropy may copy the key to c before the read.
    stage.reconnect()
    stage.wipe(c)
    stage.until(lambda: stage.is_named(c))
    stage.separate((a,), (b,))
    stage.call(a, READ)
    return stage


def wipe_a_promise():
    """Delay a's ACCEPT until c has promised a higher ballot to b, and has then lost its disk."""
    stage = with_two_proposers()
    a, b, c = stage.nodes
    stage.hold(is_accept, (a,))
    assert stage.call(a, overwrite(b"late")).outcome == UNCERTAIN
    assert stage.call(b, overwrite(b"y")).outcome == OK
    stage.hold(is_topology_vote)
    stage.reconnect()
    stage.wipe(c)
    stage.world.run(SECOND_US)
    return stage


def deliver_late_accept(stage, target):
    """Deliver a's first ACCEPT that was held back, as if it had waited in a send queue."""
    held = stage.world.network.links[stage.nodes[0], target].held
    deadline_us = Instant(stage.world.now_us + SECOND_US)
    held[:] = [each._replace(deadline_us=deadline_us) for each in held if is_accept(each)]
    stage.deliver(is_accept, stage.nodes[0], target)


@finds("named")
def late_accept_reaches_a_wiped_replica():
    stage = wipe_a_promise()
    deliver_late_accept(stage, stage.nodes[2])
    return stage


@finds("epoch")
def late_accept_reaches_a_wiped_replica_that_has_been_named():
    stage = wipe_a_promise()
    stage.allow(is_topology_vote)
    stage.until(lambda: stage.is_named(stage.nodes[2]))
    stage.world.run(SECOND_US // 2)
    deliver_late_accept(stage, stage.nodes[2])
    return stage


@finds("fenced")
def proposal_is_chosen_with_the_acceptance_of_a_wiped_replica():
    stage = ConditionalStage(nodes=5, keyspace=replace(STRICT, n=5, r=3, w=3))
    a, b, c, d, e = stage.nodes
    for node in (b, d, e):
        stage.hold(is_accept, (a,), (node,))
    assert stage.call(a, create(b"x")).outcome == UNCERTAIN
    stage.separate((a,), (b, c, d, e))
    stage.hold(is_topology_vote)
    stage.wipe(c)
    stage.until(lambda: stage.is_proven(c))
    deliver_late_accept(stage, d)
    assert stage.stored(d)
    stage.allow(is_topology_vote)
    stage.until(lambda: stage.is_named(c))
    stage.separate((d,), (b, c, e))
    stage.call(b, READ)
    return stage


def lose_the_only_trace_of_a_failed_proposal():
    """Delete the key at b, let a propose in vain, and wipe a. Return the stage and a's record."""
    stage = with_two_proposers()
    a, b, _ = stage.nodes
    assert stage.call(b, DELETE).outcome == OK
    propose_under_a_stale_ballot(stage)
    failed = stage.stored(a)
    stage.wipe(a)
    stage.allow(is_repair)
    return stage, failed


def deliver_late_repair(stage, record):
    """Deliver a repair that a had sent before it lost its disk, and read the key."""
    a, *others = stage.nodes
    for node in others:
        stage.repair(a, node, record)
    assert stage.call(others[0], READ).result.value is None


@finds("closed")
def failed_proposal_arrives_after_the_key_was_reaped():
    stage, failed = lose_the_only_trace_of_a_failed_proposal()
    stage.reconnect()
    stage.until(stage.is_reaped)
    deliver_late_repair(stage, failed)
    return stage


@finds("closed, reaping")
def failed_proposal_arrives_while_its_ballot_cannot_be_closed():
    stage, failed = lose_the_only_trace_of_a_failed_proposal()
    stage.hold(is_topology_vote)
    stage.reconnect()
    stage.world.run(15 * SECOND_US, until=stage.is_reaped)
    deliver_late_repair(stage, failed)
    return stage


@finds("every clock discarded")
def record_of_another_partition_is_damaged_while_only_the_proposer_knows_a_dot():
    stage = ConditionalStage()
    world, a = stage.world, stage.nodes[0]
    names = {storage_key("default", b"%d" % each): b"%d" % each for each in range(10)}
    other = next(name for name in names if world.partition_of(name) != stage.partition)
    assert stage.client(a).put(names[other], b"v", at=a, w=3).outcome == OK
    assert stage.call(a, create(b"x")).outcome == OK
    stage.hold(is_exchange)
    stage.hold(is_accept, (a,))
    assert stage.call(a, overwrite(b"y")).outcome == UNCERTAIN
    stage.allow(is_accept)
    assert stage.call(a, DELETE, timeout_ms=3_000).outcome == OK  # It awaits the retry's round.
    world.hosts[a].disk.garble(Family.RECORDS, other)
    Atlas(world, is_unsafe=False).on_damage(a, (Family.RECORDS, other))
    stage.client(a).get(names[other], at=a)
    stage.heal()
    with patch.object(healing, "_WAIT_US", 8 * SECOND_US):
        healing.wait_until(world, world.watch.conditional.describe_remains, "12-nothing-remains")
    return stage


# ---- changing replicas ---------------------------------------------------------------------------


@finds("rows", "still")
def write_reaches_only_the_old_replicas_while_n_is_raised():
    stage = ConditionalStage(nodes=5)
    world, (a, b, *others) = stage.world, stage.nodes
    world.change(a, b"raise n", AlterKeyspace("default", {"n": 5, "r": 3, "w": 3}))
    stage.until(lambda: world.topology.keyspace("default").other is not None)
    stage.hold(is_topology_vote)
    world.run(5 * SECOND_US)  # The new replicas catch up, but cannot take over yet.
    for node in others:
        stage.hold(is_accept, (a,), (node,))
    stage.call(a, create(b"x"))
    stage.call(a, READ)
    stage.allow(is_topology_vote)
    stage.until(lambda: world.topology.keyspace("default").n == 5)
    world.run(5 * SECOND_US, until=lambda: not world.topology.altering)
    stage.separate((a, b), tuple(others))
    assert stage.call(others[0], READ).outcome == OK
    return stage
