"""Conditional calls in a simulated cluster: the workloads, a busy lock, and the remaining checks.

The checks that a mutant of the protocol breaks are tested in
tests/sim/bugs/histories/conditional.py.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.jobs.reaping.reap_proof import ReapProof
from kvnode.core.requests.conditional import proposer
from kvnode.core.requests.quorum.operations import Operations
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.paxos_note import make_ballot
from kvproto.formats.conditional import Action, Condition, ConditionalRequest
from tests.sim.checks import healing
from tests.sim.checks.excuses import Excuse
from tests.sim.checks.history import OK, UNCERTAIN, Read
from tests.sim.checks.story import Broken
from tests.sim.scenarios.conditional_stage import (
    KEY,
    NAME,
    NEIGHBOUR,
    ConditionalStage,
    is_accept,
    is_repair,
)
from tests.sim.scenarios.stage import SECOND_US, is_exchange
from tests.sim.workloads.conditional_workloads import KINDS, READ, ConditionalWorkloads
from tests.sim.workloads.plan import Operation
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.conditional_calls import start_call
from tests.sim.world.keys import storage_key

pytestmark = pytest.mark.slow

CREATE = ConditionalRequest(Action.PUT, Condition.ABSENT, b"x")
DELETE = ConditionalRequest(Action.DELETE, Condition.PRESENT)
ITEM = Operation(id="o", at_us=0, client=0, kind="", keyspace="default", key=KEY.decode())


def workloads_on(stage):
    return ConditionalWorkloads(stage.world, [stage.client(*stage.nodes)])


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "busy_lock"])
def test_every_kind_of_operation_succeeds_in_a_healthy_cluster(kind):
    stage = ConditionalStage()
    if kind not in ("reserve", "next", "lock"):
        assert stage.call(stage.nodes[0], CREATE).outcome == OK
    workloads = workloads_on(stage)

    workloads.begin(replace(ITEM, kind=kind, ttl_ms=5_000))
    stage.until(lambda: not workloads.running)

    assert workloads.outcomes.keys() == {f"{kind} ok"}
    stage.check()


def test_busy_lock_delays_neither_a_wiped_replica_nor_reaping_in_its_partition():
    stage = ConditionalStage()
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


def test_tombstone_that_is_never_reaped_is_a_violation(monkeypatch):
    monkeypatch.setattr(ReapProof, "has_closed", lambda *_: False)
    monkeypatch.setattr(healing, "_WAIT_US", 5 * SECOND_US)
    stage = ConditionalStage()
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
    stage = ConditionalStage()
    for request in (CREATE, DELETE):
        assert stage.call(stage.nodes[0], request).outcome == OK
        stage.world.run(1_000)

    with pytest.raises(Broken, match="12-sees-acknowledged"):
        stage.world.watch.conditional.on_plain_read(Read(NAME, stage.world.now_us, OK, value))


def read_replaced_value(stage, key, version, monkeypatch):
    """Make a conditional read return the value of CREATE, whatever the key holds."""
    register_of = proposer.register_of
    with monkeypatch.context() as patch:
        patch.setattr(
            proposer,
            "register_of",
            lambda *of: register_of(*of)._replace(value=b"x", version=version),
        )
        stage.call(stage.nodes[0], READ, key=key)


@pytest.mark.parametrize(
    ("put", "has_faults", "is_excused"),
    [
        ("undisturbed", True, False),
        ("overlaps a call", False, False),
        ("overlaps a call", True, True),
        ("overlaps a call on another key", True, False),
        ("overlaps a call before the value was written", True, False),
        ("is stored as a hint", True, True),
    ],
)
def test_missed_plain_put_is_excused_only_if_it_met_a_failure_or_overlapped_a_call(
    put, has_faults, is_excused, monkeypatch
):
    stage, key = ConditionalStage(nodes=4, keyspace=Keyspace(name="default")), b"room/~mixed"
    stage.world.watch.conditional.has_faults = has_faults
    first, client = stage.nodes[0], stage.client(stage.nodes[0])

    def put_plain(value, *, beside=None):
        call = beside and start_call(stage.client(first), beside, READ)
        assert client.put(key, value).outcome == OK
        stage.until(lambda: call is None or call.outcome == OK)
        stage.world.run(SECOND_US // 10)

    put_plain(b"first", beside=key if put.endswith("was written") else None)
    version = stage.call(first, CREATE._replace(condition=Condition.NONE), key=key).result.version
    stage.world.run(1_000)
    if put == "is stored as a hint":
        stage.separate((stage.nodes[2],), (*stage.nodes[:2], stage.nodes[3]))
    rivals = {"overlaps a call": key, "overlaps a call on another key": b"room/~other"}
    put_plain(b"second", beside=rivals.get(put))

    if is_excused:
        read_replaced_value(stage, key, version, monkeypatch)
        assert stage.world.watch.excuses.used == {Excuse.MIXED_WRITES: 1}
    else:
        with pytest.raises(Broken, match="12-sees-acknowledged"):
            read_replaced_value(stage, key, version, monkeypatch)


@pytest.mark.parametrize(
    ("key", "is_before_rollback", "is_excused"),
    [(KEY, False, True), (KEY, True, False), (NEIGHBOUR, False, False)],
)
def test_undetected_rollback_excuses_only_later_calls_on_the_keys_that_the_node_voted_on(
    key, is_before_rollback, is_excused
):
    stage = ConditionalStage()
    world, (a, b, c) = stage.world, stage.nodes

    def read_unwritten_value():
        read = stage.call(a, READ, key=key, timeout_ms=4_000)
        read.result = read.result._replace(value=b"never written", version=1)
        world.run(1_000)

    if is_before_rollback:
        read_unwritten_value()
    world.hosts[c].kill()
    world.hosts[c].restore(world.hosts[c].disk.image())
    stage.separate((b,), (a, c))
    world.hosts[c].start()
    assert stage.call(a, READ, timeout_ms=4_000).outcome == OK
    assert world.watch.conditional.steps.outdated_vote_us.keys() == {NAME}
    if not is_before_rollback:
        if key != KEY:  # The other two replicas decide this call.
            world.hosts[c].kill()
            stage.reconnect()
        read_unwritten_value()

    if is_excused:
        stage.check()
        assert world.watch.excuses.used == {Excuse.UNDETECTED_ROLLBACK: 1}
    else:
        with pytest.raises(Broken, match="12-linearizable"):
            stage.check()


@pytest.mark.parametrize("is_witness_reachable", [False, True])
def test_restored_replica_loses_a_write_only_if_no_peer_notices(is_witness_reachable):
    stage = ConditionalStage()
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


def test_tombstone_may_stay_if_an_earlier_proposal_was_lost_with_its_proposer():
    stage = ConditionalStage()
    a = stage.nodes[0]
    assert stage.call(a, CREATE, key=NEIGHBOUR).outcome == OK
    stage.hold(is_exchange)
    stage.hold(is_accept, (a,))
    assert stage.call(a, CREATE).outcome == UNCERTAIN
    stage.allow(is_accept)
    assert stage.call(a, DELETE, key=NEIGHBOUR).outcome == OK
    stage.wipe(a)
    stage.allow(is_exchange)
    stage.allow(is_repair)
    stage.world.run(8 * SECOND_US)
    # A key that only the node's new process writes is reaped. The affected key never is.
    for key in (b"room/?later", NEIGHBOUR):
        for request in (CREATE, DELETE):
            assert stage.call(a, request, key=key, timeout_ms=4_000).outcome == OK
    stage.world.run(8 * SECOND_US)

    workloads_on(stage).check_healed(stage.client(*stage.nodes))

    assert stage.world.watch.excuses.used == {Excuse.LOST_DOT: 1}
    names = [storage_key("default", key) for key in (b"room/?later", NEIGHBOUR)]
    for host in stage.world.hosts.values():
        assert [*map(bool, host.engine.multi_get(Family.RECORDS, names))] == [False, True]


@pytest.mark.parametrize(("delay_us", "sync_us"), [(20_000, 60_000), (75_000, 3_000)])
def test_competing_proposers_both_make_progress_over_slow_links(monkeypatch, delay_us, sync_us):
    def all_others_seem_slow(self, nodes):
        return sorted(nodes, key=lambda node: node != self._replica.number)

    stage = ConditionalStage()
    world, (a, b, c) = stage.world, stage.nodes
    monkeypatch.setattr(Operations, "slow_last", all_others_seem_slow)
    stage.allow(is_repair)
    stage.separate((c,))  # Each proposer now needs the other for its quorum.
    for link in world.network.links.values():
        link.delay_us = (delay_us // 2, 3 * delay_us // 2)
    for host in world.hosts.values():
        host.disk.sync_us = sync_us
    outcomes, add = [], ConditionalRequest(Action.ADD, Condition.NONE, amount=1)

    def count(client, node, key, times):
        def on_end(call):
            outcomes.append(call.outcome)
            if times > 1:
                world.later(delay_us, lambda: count(client, node, key, times - 1))

        start_call(client, key, add, at=node, timeout_us=5 * SECOND_US, then=on_end)

    for node in (a, b):
        client = stage.client(node)
        for number in range(3):
            count(client, node, b"room/?sequence%d" % number, 8)
            world.run(delay_us)
    stage.until(lambda: len(outcomes) == 48)
    assert set(outcomes) == {OK}
    stage.check()
