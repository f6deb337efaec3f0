"""Nodes report that they are full, and a full replica finishes admitted commands within a bound."""

from kvnode.core.messages.background import SpaceReport
from kvnode.core.messages.events import Instant, Outbox
from kvnode.core.replica.space import REPORT_INTERVAL_US, Disk
from kvnode.core.ring.scopes import node_scope
from tests.unit.core.builders import topology
from tests.unit.runtime.builders import node

CLUSTER = topology(3)
KEYSPACE = CLUSTER.keyspace("default")
FULL, ROOM = SpaceReport(Disk.FULL, ()), SpaceReport(Disk.HAS_ROOM, ())


def healthy_node():
    one = node(CLUSTER)
    one.space.is_healthy = lambda _: True
    return one


def reports(space, now):
    space.report(out := Outbox(), Instant(now))
    return out.peers


def test_a_change_is_reported_at_once_and_repeated():
    one = healthy_node()
    assert reports(one.space, 0) == {}
    one.space.note_disk(is_full=True, reserve_used=0)
    assert reports(one.space, 1) == {2: [FULL], 3: [FULL]}
    assert reports(one.space, 2) == {}
    one.space.note_disk(is_full=False, reserve_used=0)
    for now in (3, 3 + REPORT_INTERVAL_US):
        assert reports(one.space, now) == {2: [ROOM], 3: [ROOM]}


def test_a_command_is_refused_only_if_no_quorum_has_room():
    space, scope = healthy_node().space, node_scope(CLUSTER, 1)
    space.on_report(2, FULL)
    assert not space.why_full(KEYSPACE, [0], scope)
    space.on_report(3, FULL)
    assert "no storage space" in space.why_full(KEYSPACE, [0], scope)
    assert not space.why_full(KEYSPACE, [0], scope, Disk.SCARCE)
    space.on_report(3, ROOM)
    assert not space.why_full(KEYSPACE, [0], scope)


def test_a_full_replica_spends_a_part_of_its_reserve_while_a_quorum_may_need_it():
    space = healthy_node().space
    space.note_disk(is_full=True, reserve_used=0.7)
    reports(space, 0)
    assert space.lets_finish(KEYSPACE, 0)
    reports(space, 10_000_000)
    assert not space.lets_finish(KEYSPACE, 0)
    space.on_report(2, FULL)
    assert space.lets_finish(KEYSPACE, 0)
    space.note_disk(is_full=True, reserve_used=0.75)
    assert not space.lets_finish(KEYSPACE, 0)
