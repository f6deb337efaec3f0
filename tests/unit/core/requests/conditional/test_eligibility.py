"""Tests for the rules by which a replica that may have lost data becomes an acceptor again."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.messages.background import RootsRequest
from kvnode.core.messages.events import ReplicaWrite, TopologyChanged, WriteKind
from kvnode.core.replica.fences import FENCES, Fences
from kvnode.core.ring.topology import Keyspace
from kvnode.core.tasks.failures import JobName
from kvproto.formats.conditional import Action, Condition, Verdict
from tests.support.core.cluster import nothing
from tests.support.core.conditional import (
    PARTITION,
    attempt,
    call,
    conditional_cluster,
    naming_epoch,
    result_of,
)
from tests.unit.core.builders import KEY, topology

pytestmark = pytest.mark.slow

READ, PUT, DELETE, ADD = Action
WIDE = Keyspace(name="default", n=5, r=3, w=3)


def can_prepare(cluster, number):
    return cluster[number].node.acceptor.eligibility.can_prepare(PARTITION, KEY)


def wiped(cluster, place=-1):
    """Wipe a replica of the key, and let it catch up without an epoch that names it."""
    number = cluster.replicas()[place]
    cluster.restart(number, is_wiped=True)
    cluster.advance(0.5)
    return number


def test_wiped_replica_serves_plain_reads_but_is_no_acceptor_until_it_is_named():
    cluster = conditional_cluster(jobs=JobName)
    call(cluster, PUT, Condition.ABSENT, b"value")
    number = wiped(cluster)
    cluster.advance(30)
    node = cluster[number].node
    assert node.replica.is_proven
    assert not node.acceptor.eligibility.can_accept()
    assert not can_prepare(cluster, number)
    assert not node.replica.proofs.has_all(PARTITION)
    assert node.background.convergence().in_flight > 0


def test_named_replica_accepts_at_once_and_prepares_after_immediate_exchanges():
    cluster = conditional_cluster(jobs=JobName)
    number = wiped(cluster)
    cluster.install(naming_epoch(cluster))
    node = cluster[number].node
    assert node.acceptor.eligibility.can_accept()
    assert not can_prepare(cluster, number)
    cluster.advance(0.01)
    assert can_prepare(cluster, number)
    assert node.replica.proofs.has_all(PARTITION)
    assert node.background.convergence().in_flight == 0


def test_exchange_that_began_before_the_naming_epoch_does_not_fence():
    cluster, held = conditional_cluster(jobs=JobName), []
    number = cluster.replicas()[-1]
    cluster.restart(number, is_wiped=True, is_connected=False)
    cluster.drops = lambda *sent: isinstance(sent[2], RootsRequest) and not held.append(sent)
    cluster.connect(number)
    cluster.advance(0.01)
    early = [each for each in held if each[0] == number]
    cluster.install(naming_epoch(cluster))
    for each in early:
        cluster.receive(*each)
    cluster.deliver()
    assert cluster[number].replica.is_proven
    assert not can_prepare(cluster, number)


def test_exchange_with_a_peer_in_an_earlier_epoch_does_not_fence():
    cluster = conditional_cluster(jobs=JobName)
    number, naming = wiped(cluster), naming_epoch(cluster)
    for each in cluster.replicas()[1:]:
        cluster.turn(each, TopologyChanged(naming))
    cluster.advance(5)
    assert not can_prepare(cluster, number)
    cluster.install(naming)
    cluster.advance(1.1)
    assert can_prepare(cluster, number)


@pytest.mark.parametrize("is_fenced_at_once", [False, True])
def test_write_chosen_with_a_lost_acceptance_is_missed_only_without_the_fence(
    is_fenced_at_once, monkeypatch
):
    """C accepts and loses its disk. B, D and E prove it, and only then does D accept."""
    if is_fenced_at_once:
        monkeypatch.setattr(Fences, "unfence", lambda *_: None)
    cluster, late = conditional_cluster(5, keyspaces=[WIDE], jobs=JobName), []
    a, b, c, d, e = cluster.replicas()

    def delay_accepts(sender, receiver, message):
        if isinstance(message, ReplicaWrite) and message.kind is WriteKind.PROPOSAL:
            late.extend([message] * (receiver == d))
            return receiver != c
        return isinstance(message, RootsRequest) and a in (sender, receiver)

    cluster.drops = delay_accepts
    write = attempt(cluster, PUT, Condition.ABSENT, b"chosen")
    cluster.send(write)
    cluster.deliver()
    cluster.restart(c, is_wiped=True)
    cluster.advance(0.01)
    assert cluster[c].replica.is_proven
    cluster.receive(a, d, late[0])
    cluster.deliver()
    assert result_of(cluster, write).verdict is Verdict.WON

    cluster.drops = nothing
    cluster.disconnect(a)
    cluster.disconnect(d)
    cluster.install(naming_epoch(cluster))
    cluster.advance(2)
    if is_fenced_at_once:
        assert call(cluster, READ, to=b).value is None
        return
    assert not can_prepare(cluster, c)
    cluster.connect(d, b, c, e)
    cluster.advance(2)
    cluster.disconnect(d)
    assert call(cluster, READ, to=b).value == b"chosen"
    assert cluster[e].record().versions


def test_proven_but_unfenced_peer_does_not_count_towards_a_fence():
    cluster = conditional_cluster(5, keyspaces=[WIDE], jobs=JobName)
    one, other = wiped(cluster, -1), wiped(cluster, -2)
    cluster.disconnect(cluster.replicas()[0])
    cluster.install(naming_epoch(cluster))
    cluster.advance(5)
    assert not any(can_prepare(cluster, each) for each in (one, other))
    cluster.connect(cluster.replicas()[0])
    cluster.advance(3)
    assert all(can_prepare(cluster, each) for each in (one, other))


def test_store_named_before_conditional_writes_were_enabled_needs_no_fence():
    cluster = conditional_cluster(is_enabled=False, jobs=JobName)
    number = wiped(cluster)
    cluster.install(naming_epoch(cluster))
    cluster.install(replace(naming_epoch(cluster), has_conditional_writes=True))
    assert can_prepare(cluster, number)


# ---- restarts ------------------------------------------------------------------------------------


def reloaded(cluster, number, store_id=None):
    fences = Fences(number, cluster.topology, store_id or cluster.topology.by_number(number).voter)
    fences.load(cluster[number].stored(Family.META).get(FENCES))
    return fences


def test_unfenced_and_fenced_partitions_stay_so_after_a_restart():
    cluster = conditional_cluster(jobs=JobName)
    number = wiped(cluster)
    cluster.install(naming_epoch(cluster))
    assert len(reloaded(cluster, number).wanted) == cluster.topology.partitions
    cluster.advance(1)
    assert reloaded(cluster, number).pending == 0
    assert reloaded(cluster, number, store_id=99).pending == cluster.topology.partitions


def test_only_replica_is_fenced_without_exchanges():
    alone = replace(topology(1), has_conditional_writes=True)
    fences = Fences(1, alone)
    fences.on_new_store_id(99)
    assert (fences.is_named, fences.pending) == (False, 0)


def test_restarted_node_is_an_acceptor_as_soon_as_it_has_met_all_members():
    cluster = conditional_cluster(jobs=JobName)
    cluster.restart(3, is_connected=False)
    node = cluster[3].node
    cluster.connect(3, 1)
    assert not node.acceptor.eligibility.can_accept()
    cluster.connect(3, 2)
    assert can_prepare(cluster, 3)


def test_restarted_node_waits_two_seconds_for_a_member_that_is_down():
    cluster = conditional_cluster(jobs=JobName)
    cluster.restart(3, is_connected=False)
    cluster.connect(3, 1)
    cluster.advance(1.9)
    assert not can_prepare(cluster, 3)
    cluster.advance(0.2)
    assert can_prepare(cluster, 3)
