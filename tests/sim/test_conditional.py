"""Conditional calls in a simulated cluster: the workloads, a busy lock, and the remaining checks.

The checks that a mutant of the protocol breaks are tested in tests/sim/test_broken_conditional.py.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.conditional import proposer
from kvnode.core.reaping.reap_proof import ReapProof
from kvnode.core.versions.paxos_note import make_ballot
from kvproto.conditional import Action, Condition, ConditionalRequest
from tests.sim import healing
from tests.sim.client import Client
from tests.sim.cluster import Cluster
from tests.sim.conditional_stage import (
    KEY,
    NAME,
    NEIGHBOUR,
    SECOND_US,
    Stage,
    is_accept,
    is_exchange,
    is_repair,
)
from tests.sim.conditional_workloads import KINDS, READ, ConditionalWorkloads
from tests.sim.excuses import Excuse
from tests.sim.history import OK, UNCERTAIN, Read
from tests.sim.plan import Operation
from tests.sim.story import Broken

CREATE = ConditionalRequest(Action.PUT, Condition.ABSENT, b"x")
DELETE = ConditionalRequest(Action.DELETE, Condition.PRESENT)
ITEM = Operation(id="o", at_us=0, client=0, kind="", keyspace="default", key=KEY.decode())


def workloads_on(stage):
    return ConditionalWorkloads(stage.world, [stage.client(*stage.nodes)])


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "busy_lock"])
def test_every_kind_of_operation_succeeds_in_a_healthy_cluster(kind):
    stage = Stage()
    if kind not in ("reserve", "next", "lock"):
        assert stage.call(stage.nodes[0], CREATE).outcome == OK
    workloads = workloads_on(stage)

    workloads.begin(replace(ITEM, kind=kind, ttl_ms=5_000))
    stage.until(lambda: not workloads.running)

    assert workloads.outcomes.keys() == {f"{kind} ok"}
    stage.check()


@pytest.mark.slow
def test_busy_lock_delays_neither_a_wiped_replica_nor_reaping_in_its_partition():
    stage = Stage()
    stage.allow(is_repair)
    a, _, c = stage.nodes
    assert stage.call(a, CREATE).outcome == stage.call(a, DELETE).outcome == OK
    workloads = workloads_on(stage)
    for host in stage.world.hosts.values():
        host.disk.sync_us = 20_000  # The lock is just as busy, with fewer calls to simulate.
    stage.wipe(c)

    def is_done():
        if not workloads.running:
            workloads.begin(replace(ITEM, kind="busy_lock", key=NEIGHBOUR.decode(), ttl_ms=1_000))
        return stage.is_reaped() and stage.is_named(c) and stage.is_proven(c)

    stage.until(is_done)

    assert stage.world.hosts[c].incarnation.acceptor.eligibility.can_prepare(stage.partition, NAME)
    assert workloads.outcomes["busy_lock ok"] > 20
    stage.check()


@pytest.mark.slow
def test_tombstone_that_is_never_reaped_is_a_violation(monkeypatch):
    monkeypatch.setattr(ReapProof, "has_closed", lambda *_: False)
    monkeypatch.setattr(healing, "_WAIT_US", 5 * SECOND_US)
    stage = Stage()
    assert stage.call(stage.nodes[0], READ).outcome == OK  # This writes a tombstone.

    with pytest.raises(Broken, match="12-nothing-remains"):
        workloads_on(stage).check_healed(stage.client(*stage.nodes))


def test_promise_without_any_conditional_call_is_a_violation():
    cluster = Cluster(1, nodes=3)
    cluster.hosts[1].incarnation.replica.marks.raise_promise(0, make_ballot(1, 1, 1), 0)

    with pytest.raises(Broken, match="12-unused-is-idle"):
        Client(cluster, 1).put(b"key", b"value", w=3)


@pytest.mark.parametrize("value", [b"x", b"never written"])
def test_plain_get_of_a_deleted_or_unwritten_value_is_a_violation(value):
    stage = Stage()
    for request in (CREATE, DELETE):
        assert stage.call(stage.nodes[0], request).outcome == OK
        stage.world.run(1_000)

    with pytest.raises(Broken, match="12-sees-acknowledged"):
        stage.world.watch.conditional.on_plain_read(Read(NAME, stage.world.now_us, OK, value))


@pytest.mark.parametrize("has_faults", [False, True])
def test_conditional_call_that_misses_a_plain_put_is_excused_only_after_a_fault(
    has_faults, monkeypatch
):
    stage, key = Stage(), b"~mixed"
    stage.world.watch.conditional.has_faults = has_faults
    version = stage.call(stage.nodes[0], CREATE, key=key).result.version
    stage.world.run(1_000)
    assert stage.client(*stage.nodes).put(key, b"plain").outcome == OK
    stage.world.run(1_000)
    register_of = proposer.register_of
    monkeypatch.setattr(
        proposer, "register_of", lambda *of: register_of(*of)._replace(value=b"x", version=version)
    )

    if has_faults:
        stage.call(stage.nodes[0], READ, key=key)
        assert stage.world.watch.excuses.used == {Excuse.MIXED_WRITES: 1}
    else:
        with pytest.raises(Broken, match="12-sees-acknowledged"):
            stage.call(stage.nodes[0], READ, key=key)


@pytest.mark.slow
@pytest.mark.parametrize("is_witness_reachable", [False, True])
def test_restored_replica_loses_a_write_only_if_no_peer_notices(is_witness_reachable):
    stage = Stage()
    world, (a, b, c) = stage.world, stage.nodes
    stage.separate((a,), (b, c))
    image = world.hosts[c].disk.image()
    world.hosts[c].end()
    world.hosts[c].start()
    assert stage.call(b, CREATE, timeout_ms=5_000).outcome == OK
    world.hosts[c].kill()
    world.hosts[c].restore(image)
    world.reconnect(a, c)
    if not is_witness_reachable:
        world.cut(b, c)
    world.hosts[c].start()

    read = stage.call(a, READ, timeout_ms=4_000)

    stage.check()
    assert (read.outcome == OK) != is_witness_reachable
    assert (Excuse.UNDETECTED_ROLLBACK in world.watch.excuses.used) != is_witness_reachable


@pytest.mark.slow
def test_tombstone_may_stay_if_an_earlier_proposal_was_lost_with_its_proposer():
    stage = Stage()
    a = stage.nodes[0]
    assert stage.call(a, CREATE, key=NEIGHBOUR).outcome == OK
    stage.hold(is_exchange)
    stage.hold(is_accept, a)
    assert stage.call(a, CREATE).outcome == UNCERTAIN
    stage.allow(is_accept)
    assert stage.call(a, DELETE, key=NEIGHBOUR).outcome == OK
    stage.wipe(a)
    stage.allow(is_exchange)
    stage.allow(is_repair)
    stage.world.run(8 * SECOND_US)

    workloads_on(stage).check_healed(stage.client(*stage.nodes))

    assert stage.world.watch.excuses.used == {Excuse.LOST_DOT: 1}
