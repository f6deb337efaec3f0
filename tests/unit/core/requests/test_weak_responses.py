"""Weak responses count last, so a read prefers the nodes that have every acknowledged write."""

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import (
    PeerDown,
    PeerResponsive,
    PeerSuspect,
    ReplicaRead,
    ReplicaWrite,
    WriteKind,
)
from kvnode.core.messages.scans import ClientList, ClientLists, ScanDetail
from kvnode.core.requests import hint_relay
from kvnode.core.requests.key_ranges import entries_of
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.request_tags import job_of_request
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Put
from kvproto.policy.counter_writers import LIFE_MS, first_writer_id
from tests.support.core.cluster import SESSION, Cluster
from tests.unit.core.builders import KEY, SECOND_US


def roles(count):
    """Return a cluster without anti-entropy, the replicas of `KEY`, and the other nodes."""
    cluster = Cluster(count, jobs=[JobName.HANDOFF])
    replicas = cluster.replicas(KEY)
    return cluster, *replicas, *(each for each in cluster.running if each not in replicas)


def is_handoff(sender, receiver, message):
    return isinstance(message, ReplicaWrite) and job_of_request(message.id) is JobName.HANDOFF


def come_back(cluster, *numbers):
    """Restart nodes, whose hints do not arrive."""
    cluster.hold(is_handoff)
    for number in numbers:
        cluster.restart(number)
    cluster.advance(1)


def held_put(cluster, *, to, slow):
    """Start a put that does not reach the node `slow`. Return its id."""
    cluster.hold(lambda _, receiver, __: receiver == slow)
    request = cluster.write_request(Put(b"v", 0, False))
    assert cluster.run(request, to=to) is None
    return request.id


# ---- writes ----------------------------------------------------------------------------------


def test_a_hint_does_not_replace_a_replica_that_is_up():
    cluster, a, b, c, _ = roles(4)
    cluster.stop(c)
    put = held_put(cluster, to=a, slow=b)
    cluster.release()
    assert {a, b} <= {*cluster.results[put].acked}
    assert not cluster.results[put].is_weak
    assert cluster[a].node.coordinator.weak_writes == 0


@pytest.mark.parametrize("event", [PeerDown, PeerSuspect, None])
def test_a_hint_counts_once_the_second_replica_fails_or_stays_silent(event):
    cluster, a, b, c, _ = roles(4)
    cluster.stop(c)
    put = held_put(cluster, to=a, slow=b)
    if event:
        cluster.turn(a, event(b))
    else:
        cluster.advance(1.1)
    assert cluster.results[put].is_weak
    assert cluster[a].node.coordinator.weak_writes == 1


@pytest.mark.parametrize("is_coordinator", [False, True])
def test_an_unproven_replica_does_not_replace_a_proven_one(is_coordinator):
    cluster, a, b, c = roles(3)
    cluster.restart(c, is_wiped=True)
    put = held_put(cluster, to=c if is_coordinator else a, slow=b)
    cluster.release()
    assert not cluster.results[put].is_weak
    assert not cluster.put(KEY, b"all", w=3).is_weak
    cluster.stop(b)
    assert cluster.put(KEY, b"weak").is_weak


def test_a_fallback_node_passes_a_write_on_if_only_the_coordinator_is_cut_off():
    cluster = Cluster(4)
    a, b, c = cluster.replicas(KEY)
    cluster.hold(is_handoff)
    cluster.disconnect(a, b, c)
    cluster.put(KEY, b"new", to=a)
    assert cluster.get(KEY, to=b).value == b"new"


@pytest.mark.parametrize("count", [4, 5])
@pytest.mark.parametrize("dead", [0, 1])
def test_a_returning_coordinator_reaches_the_last_replica_through_a_fallback_node(count, dead):
    cluster, a, b, c, *spare = roles(count)
    cluster.stop((b, c)[dead])
    cluster.disconnect(a, last := (c, b)[dead])
    if count == 4:  # The only hint may be meant for the dead replica.
        cluster.turn(spare[0], PeerSuspect(a))
    put = held_put(cluster, to=a, slow=last)
    cluster.release()
    assert cluster.results[put].is_weak
    assert KEY in cluster[last].stored()


def increment(cluster, by, *, to):
    """Start the first increment of a new writer. Return its id."""
    request = cluster.write_request(Increment(b"%d" % by))
    writer = first_writer_id(cluster.wall_ms + LIFE_MS) + request.id
    cluster.run(request._replace(write_id=writer.to_bytes(8) + (1).to_bytes(8)), to=to)
    return request.id


def returning_coordinator(*, has_hint=False):
    """Return a cluster, a replica that has missed an increment of 16 and so far reaches only the
    fallback node, and the other running replica, which reaches nobody.
    """
    cluster, a, b, c, spare = roles(4)
    cluster.hold(is_handoff)
    cluster.disconnect(a)
    if not has_hint:
        cluster.disconnect(b, spare)
    increment(cluster, 16, to=b)
    cluster.disconnect(b)
    cluster.stop(c)
    cluster.connect(a, spare)
    return cluster, a, b


def test_an_increment_waits_for_the_links_of_a_returning_coordinator():
    cluster, a, b = returning_coordinator()
    call = increment(cluster, 1, to=a)
    cluster.advance(0.3)
    cluster.connect(a, b)
    cluster.deliver()
    assert call not in cluster.results, "the third replica may have an increment that b has missed"
    cluster.advance(0.8)
    assert cluster.results[call].number == b"17"


def test_an_increment_waits_for_the_replicas_that_a_returning_coordinator_still_suspects():
    cluster, a, b, c, spare = roles(4)
    cluster.stop(c)
    cluster.disconnect(b, spare)
    cluster.turn(a, PeerSuspect(b), PeerSuspect(spare), PeerResponsive(spare))
    cluster.hold(lambda _, receiver, __: receiver == b)
    call = increment(cluster, 1, to=a)
    cluster.release()
    assert not cluster.results[call].is_weak


def test_an_increment_counts_the_hints_for_other_replicas():
    cluster, a, _ = returning_coordinator(has_hint=True)
    call = increment(cluster, 1, to=a)
    cluster.advance(1.1)
    assert cluster.results[call].number == b"17"


def test_increments_succeed_and_stop_waiting_if_the_links_do_not_return():
    cluster, a, _ = returning_coordinator()
    first = increment(cluster, 1, to=a)
    cluster.advance(1.1)
    second = increment(cluster, 2, to=a)
    assert cluster.results[first].is_weak
    assert cluster.results[second].is_weak


# ---- reads -----------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [4, 5])
@pytest.mark.parametrize("lost", ["nobody", "the current replica", "the hints"])
def test_replicas_that_have_missed_a_write_do_not_decide_a_read(count, lost):
    for reader in range(2):
        cluster, a, b, c, *spare = roles(count)
        cluster.put(KEY, b"old")
        cluster.stop(b, c)
        cluster.put(KEY, b"new")
        come_back(cluster, b, c)
        if lost == "the hints":
            cluster.drops = lambda _, receiver, __, spare=spare: receiver in spare
        elif lost == "the current replica":
            cluster.stop(a)
        cluster.send(get := cluster.get_request(KEY), to=(b, c)[reader])
        cluster.advance(1.1)
        assert cluster.results[get.id].value == b"new"


def test_a_replica_that_is_behind_serves_no_direct_read_until_it_has_its_hints():
    cluster, _, b, *_ = roles(4)
    cluster.stop(b)
    cluster.put(KEY, b"new")
    come_back(cluster, b)
    result = cluster.get(KEY, to=b, epoch=cluster.topology.epoch)
    assert (result.value, result.digest) == (b"new", 0)
    cluster.release()
    cluster.advance(1)
    assert cluster.get(KEY, to=b, epoch=cluster.topology.epoch).digest


def test_a_read_finds_a_hint_that_is_delivered_between_its_requests():
    cluster, a, b, c, holder = roles(4)
    cluster.stop(b, c)
    cluster.put(KEY, b"new")
    come_back(cluster, b, c)
    cluster.stop(a)
    deliveries, cluster.held = cluster.held, []
    cluster.hold(lambda _, __, message: isinstance(message, ReplicaRead) and message.is_fallback)
    assert cluster.run(get := cluster.get_request(KEY), to=b) is None
    cluster.network += deliveries
    cluster.deliver()
    assert cluster[holder].node.hints.pending == 0
    cluster.release()
    assert cluster.results[get.id].value == b"new"


def test_a_read_succeeds_with_replicas_that_are_behind_if_no_other_node_runs():
    cluster, a, b, _, *spare = roles(5)
    cluster.put(KEY, b"v")
    cluster.stop(a, *spare)
    assert cluster.get(KEY, to=b).value == b"v"


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_slow_repair_does_not_let_an_old_copy_return_a_reaped_value(is_lost):
    cluster, a, b, c = roles(3)
    cluster.put(KEY, b"deleted")
    for number in (a, b):  # Their node clocks remember the version, as after reaping.
        del cluster[number].stored()[KEY]
    with cluster[c].editing() as replica:
        replica.mark_unproven(replica.proofs.owned())
    cluster.hold(lambda _, __, sent: getattr(sent, "kind", None) is WriteKind.REPAIR)
    cluster.send(get := cluster.get_request(KEY), to=c)
    cluster.advance(2)
    if is_lost:
        cluster.disconnect(c)
    cluster.release()
    assert cluster.results[get.id].value is None


# ---- scans -----------------------------------------------------------------------------------


@pytest.mark.parametrize("what", [ScanDetail.KEYS, ScanDetail.ITEMS, ScanDetail.RECORDS])
@pytest.mark.parametrize("is_reverse", [False, True])
def test_a_scan_finds_the_keys_that_are_only_in_hints(monkeypatch, what, is_reverse):
    monkeypatch.setattr(hint_relay, "RANGE_HINTS", 3)
    keys = [encode_key("default", b"log", b"%02d" % each) for each in range(10)]
    cluster = Cluster(5)
    a, b, c = cluster.replicas(keys[0])
    cluster.stop(b, c)
    for key in keys:
        cluster.put(key, b"v")
    come_back(cluster, b, c)
    cluster.stop(a)
    assert not cluster[b].stored()
    keyspace = cluster.topology.keyspace("default")
    span = entries_of(keyspace, b"log", is_reverse=is_reverse)
    scan = ClientList(1, keyspace, span, what, 2, 100, cluster.now + 5 * SECOND_US)
    cluster.turn(b, ClientLists(SESSION, [scan]))
    cluster.deliver()
    assert [each.key for each in cluster.pages[0].listed] == sorted(keys, reverse=is_reverse)


@pytest.mark.parametrize("slow", ["replica", "fallback node"])
def test_a_slow_node_does_not_fail_a_scan_of_replicas_that_are_behind(slow):
    key, cluster = encode_key("default", b"log", b"entry"), Cluster(5)
    a, b, c = cluster.replicas(key)
    cluster.put(key, b"old")
    cluster.stop(b, c)
    cluster.put(key, b"new")
    come_back(cluster, b, c)
    silent = {a} if slow == "replica" else {*cluster.running} - {a, b, c}
    cluster.drops = lambda _, receiver, __: receiver in silent
    keyspace = cluster.topology.keyspace("default")
    span = entries_of(keyspace, b"log")
    scan = ClientList(1, keyspace, span, ScanDetail.KEYS, 2, 100, cluster.now + SECOND_US)
    cluster.turn(b, ClientLists(SESSION, [scan]))
    cluster.advance(1)
    assert [each.key for each in cluster.pages[0].listed] == [key]
