"""Tests for the rules by which a replica that may have lost data becomes an acceptor again."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.background_messages import RootsRequest
from kvnode.core.batch import Family
from kvnode.core.messages import PeerUp, ReplicaWrite, TopologyChanged, WriteKind
from kvnode.core.replica.fences import FENCES, Fences
from kvnode.core.ring.topology import Keyspace
from kvproto.conditional import Action, Condition, Verdict
from tests.support.repairing_cluster import RepairingCluster
from tests.unit.core.builders import topology

READ, PUT, DELETE, ADD = Action
WIDE = Keyspace(name="default", n=5, r=3, w=3)


def wiped(cluster, place=-1):
    """Wipe a replica of the key, and let it catch up without an epoch that names it."""
    number = cluster.replicas[place]
    cluster.wipe(number)
    cluster.connect(number)
    cluster.run_for(0.5)
    return number


def test_wiped_replica_serves_plain_reads_but_is_no_acceptor_until_it_is_named():
    cluster = RepairingCluster()
    cluster.call(PUT, Condition.ABSENT, b"value")
    number = wiped(cluster)
    cluster.run_for(30)
    node = cluster.nodes[number]
    assert node.replica.is_proven
    assert not node.acceptor.eligibility.can_accept()
    assert not cluster.can_prepare(number)
    assert not node.replica.proofs.has_all(cluster.partition)
    assert node.background.convergence().in_flight > 0


def test_named_replica_accepts_at_once_and_prepares_after_immediate_exchanges():
    cluster = RepairingCluster()
    number = wiped(cluster)
    cluster.install(cluster.naming())
    node = cluster.nodes[number]
    assert node.acceptor.eligibility.can_accept()
    assert not cluster.can_prepare(number)
    cluster.run_for(0.01)
    assert cluster.can_prepare(number)
    assert node.replica.proofs.has_all(cluster.partition)
    assert node.background.convergence().in_flight == 0


def test_exchange_that_began_before_the_naming_epoch_does_not_fence():
    cluster, held = RepairingCluster(), []
    number = cluster.replicas[-1]
    cluster.wipe(number)
    cluster.drops = lambda *sent: isinstance(sent[2], RootsRequest) and not held.append(sent)
    cluster.connect(number)
    cluster.run_for(0.01)
    early = [each for each in held if each[0] == number]
    cluster.install(cluster.naming())
    for each in early:
        cluster.deliver(*each)
    cluster.settle()
    assert cluster.nodes[number].replica.is_proven
    assert not cluster.can_prepare(number)


def test_exchange_with_a_peer_in_an_earlier_epoch_does_not_fence():
    cluster = RepairingCluster()
    number, naming = wiped(cluster), cluster.naming()
    for each in cluster.replicas[1:]:
        cluster.turn(each, TopologyChanged(naming))
    cluster.run_for(5)
    assert not cluster.can_prepare(number)
    cluster.install(naming)
    cluster.run_for(1.1)
    assert cluster.can_prepare(number)


@pytest.mark.parametrize("is_fenced_at_once", [False, True])
def test_write_chosen_with_a_lost_acceptance_is_missed_only_without_the_fence(
    is_fenced_at_once, monkeypatch
):
    """C accepts and loses its disk. B, D and E prove it, and only then does D accept."""
    if is_fenced_at_once:
        monkeypatch.setattr(Fences, "unfence", lambda *_: None)
    cluster, late = RepairingCluster(5, keyspaces=[WIDE]), []
    a, b, c, d, e = cluster.replicas

    def delay_accepts(sender, receiver, message):
        if isinstance(message, ReplicaWrite) and message.kind is WriteKind.PROPOSAL:
            late.extend([message] * (receiver == d))
            return receiver != c
        return isinstance(message, RootsRequest) and a in (sender, receiver)

    cluster.drops = delay_accepts
    write = cluster.attempt(PUT, Condition.ABSENT, b"chosen")
    cluster.send(write)
    cluster.settle()
    cluster.wipe(c)
    cluster.connect(c)
    cluster.run_for(0.01)
    assert cluster.nodes[c].replica.is_proven
    cluster.deliver(a, d, late[0])
    cluster.settle()
    assert cluster.result(write).verdict is Verdict.WON

    cluster.drops = lambda *_: False
    cluster.disconnect(a)
    cluster.disconnect(d)
    cluster.install(cluster.naming())
    cluster.run_for(2)
    if is_fenced_at_once:
        assert cluster.call(READ, to=b).value is None
        return
    assert not cluster.can_prepare(c)
    cluster.connect(d)
    cluster.run_for(2)
    cluster.disconnect(d)
    assert cluster.call(READ, to=b).value == b"chosen"
    assert cluster.record(e).versions


def test_proven_but_unfenced_peer_does_not_count_towards_a_fence():
    cluster = RepairingCluster(5, keyspaces=[WIDE])
    one, other = wiped(cluster, -1), wiped(cluster, -2)
    cluster.disconnect(cluster.replicas[0])
    cluster.install(cluster.naming())
    cluster.run_for(5)
    assert not any(map(cluster.can_prepare, (one, other)))
    cluster.connect(cluster.replicas[0])
    cluster.run_for(3)
    assert all(map(cluster.can_prepare, (one, other)))


def test_store_named_before_conditional_writes_were_enabled_needs_no_fence():
    cluster = RepairingCluster(is_enabled=False)
    number = wiped(cluster)
    cluster.install(cluster.naming())
    cluster.install(replace(cluster.naming(), has_conditional_writes=True))
    assert cluster.can_prepare(number)


# ---- restarts ------------------------------------------------------------------------------------


def reloaded(cluster, number, store_id=None):
    fences = Fences(number, cluster.topology, store_id or cluster.topology.by_number(number).voter)
    fences.load(cluster.stores[number].get((Family.META, FENCES)))
    return fences


def test_unfenced_and_fenced_partitions_stay_so_after_a_restart():
    cluster = RepairingCluster()
    number = wiped(cluster)
    cluster.install(cluster.naming())
    assert len(reloaded(cluster, number).wanted) == cluster.topology.partitions
    cluster.run_for(1)
    assert reloaded(cluster, number).pending == 0
    assert reloaded(cluster, number, store_id=99).pending == cluster.topology.partitions


def test_only_replica_is_fenced_without_exchanges():
    alone = replace(topology(1), has_conditional_writes=True)
    fences = Fences(1, alone)
    fences.on_new_store_id(99)
    assert (fences.is_named, fences.pending) == (False, 0)


def test_restarted_node_is_an_acceptor_as_soon_as_it_has_met_all_members():
    cluster = RepairingCluster()
    node = cluster.start(3)
    cluster.turn(3, PeerUp(1))
    assert not node.acceptor.eligibility.can_accept()
    cluster.turn(3, PeerUp(2))
    assert cluster.can_prepare(3)


def test_restarted_node_waits_two_seconds_for_a_member_that_is_down():
    cluster = RepairingCluster()
    cluster.start(3)
    cluster.turn(3, PeerUp(1))
    cluster.run_for(1.9)
    assert not cluster.can_prepare(3)
    cluster.run_for(0.2)
    assert cluster.can_prepare(3)
