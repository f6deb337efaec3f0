"""A member in memory that stays away is expelled, so that the others can purge without it."""

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.jobs.rebalance.expulsion import can_spare, must_restart
from kvnode.core.jobs.rebalance.rebalancer import DiskUsage
from kvnode.core.messages.events import PutResult
from kvnode.core.ring.changes import NameVoter, RemoveNode, ReplaceNode, changed
from kvnode.core.ring.membership import Expel
from kvnode.core.ring.topology import Evict, Region, Topology
from kvnode.core.writes.put import Delete
from kvproto.formats.conditional import Action
from tests.support.core.cluster import Cluster
from tests.support.core.conditional import call
from tests.support.core.host import LIMITS
from tests.unit.core.builders import DEFAULT, KEY, topology

pytestmark = pytest.mark.slow

CAPACITY = 16_000_000
SHORT = replace(LIMITS, max_skew_ms=3_000, exchange_interval_ms=1_000, memory_store_bytes=CAPACITY)
CACHE = replace(DEFAULT, max_bytes=1 << 20, evict=Evict.LRU)


def in_memory(members=3, **settings):
    first = topology(members, keyspaces=[replace(CACHE, **settings)])
    cluster = Cluster(replace(first, has_conditional_writes=True), SHORT)
    for host in cluster.hosts.values():
        host.background.expeller.in_memory = cluster.hosts.keys() - {host.number}
    use(cluster, 0)
    cluster.advance(3)
    return cluster


def use(cluster, size):
    for host in cluster.hosts.values():
        host.node.rebalancer.disk_usage = lambda: DiskUsage(size, CAPACITY - size)


def expelled_after_growth(cluster, size=CAPACITY // 16):
    cluster.advance(0.1)
    use(cluster, size)
    cluster.advance(6)
    return cluster.topology.expelled


def leftovers(cluster, absent):
    families = (Family.RECORDS, Family.TOMBSTONES, Family.HINTS)
    present = [number for number in cluster.running if number != absent]
    return sum(len(cluster[number].stored(each)) for number in present for each in families)


@pytest.mark.parametrize("members", [3, 5])
@pytest.mark.parametrize("is_conditional", [False, True])
def test_tombstones_traces_and_hints_go_while_a_replica_is_away(members, is_conditional):
    cluster = in_memory(members, sloppy=True)
    cluster.put(KEY, b"old")
    first, *_, absent = cluster.replicas()
    cluster.disconnect(absent)
    if is_conditional:
        call(cluster, Action.DELETE, to=first)
    else:
        cluster.run(cluster.write_request(Delete()), to=first)
    cluster.advance(10)
    assert leftovers(cluster, absent)
    assert expelled_after_growth(cluster) == {absent}
    cluster.advance(15)
    assert not leftovers(cluster, absent)


def test_expulsion_waits_for_the_absence_to_last_and_for_the_store_to_grow():
    cluster = in_memory()
    cluster.stop(3)
    assert not expelled_after_growth(cluster, CAPACITY // 16 - 1)
    cluster.restart(3)
    cluster.advance(1)
    use(cluster, CAPACITY)
    cluster.stop(3)
    cluster.advance(2.9)
    assert not cluster.topology.expelled
    cluster.advance(3)
    assert cluster.topology.expelled == {3}


@pytest.mark.parametrize("obstacle", ["no cache", "on disk", "still reached"])
def test_member_is_not_expelled(obstacle):
    cluster = in_memory(evict=Evict.NONE if obstacle == "no cache" else Evict.LRU)
    cluster.disconnect(3, *([1] if obstacle == "still reached" else [1, 2]))
    if obstacle == "on disk":  # Only one node has met the new process.
        cluster[2].background.expeller.in_memory = {1}
    assert not expelled_after_growth(cluster)


def test_one_of_two_nodes_expels_nobody():
    cluster = in_memory(2, n=2, r=1, w=1)
    cluster.disconnect(2)
    assert not expelled_after_growth(cluster)


@pytest.mark.parametrize(("w", "expelled"), [(2, set()), (3, {4, 5})])
def test_two_members_are_expelled_only_if_they_are_no_write_quorum(w, expelled):
    cluster = in_memory(5, w=w)
    cluster.stop(4, 5)
    expelled_after_growth(cluster)
    cluster.advance(6)
    assert cluster.topology.expelled == expelled


def test_a_majority_of_a_region_cannot_be_spared():
    members = [replace(x, region="ab"[x.number > 3]) for x in topology(6).members]
    regional = Topology.initial(
        cluster_id=bytes(16),
        name="test",
        partitions=8,
        members=members,
        keyspaces=[replace(CACHE, n=6, r=3, w=4)],
        regions=[Region("a", 3), Region("b", 3)],
    )
    assert [can_spare(regional, away) for away in ([1], [1, 4], [1, 2])] == [True, True, False]


@pytest.mark.parametrize(("w", "hints"), [(2, 0), (3, 1)])
def test_expelled_replica_gets_a_hint_only_if_the_quorum_needs_it(w, hints):
    cluster = in_memory(5, sloppy=True)
    cluster.stop(cluster.replicas()[2])
    assert expelled_after_growth(cluster)
    assert isinstance(cluster.put(KEY, b"v", w=w), PutResult)
    assert sum(cluster[n].node.hints.pending for n in cluster.running) == hints
    cluster.advance(3)
    assert not any(cluster[n].node.hints.pending for n in cluster.running)


def test_expelled_member_gets_no_data_until_it_is_readmitted():
    cluster = in_memory()
    cluster.stop(3)
    assert expelled_after_growth(cluster)
    cluster[3].save_topology(cluster.topology)
    cluster.restart(3)
    cluster.hold(lambda sender, _receiver, message: sender == 3 and hasattr(message, "round"))
    cluster.put(KEY, b"v", to=1)
    cluster.advance(5)
    assert not cluster[3].stored()
    cluster.release()
    cluster.advance(10)
    assert not cluster.topology.expelled
    assert cluster[3].record().versions == cluster[1].record().versions


def test_restarted_replica_catches_up_without_the_expelled_one():
    cluster = in_memory()
    cluster.stop(3)
    assert expelled_after_growth(cluster)
    cluster.put(KEY, b"v", to=1)
    cluster.restart(2, is_wiped=True)
    cluster.advance(5)
    assert cluster.get(KEY, to=2).value == b"v"
    assert cluster[2].replica.is_proven


def test_expulsion_names_one_store_and_ends_with_another():
    first = topology(3)
    expelled = changed(first, [Expel(3, 0)], b"a")
    back = changed(expelled, [NameVoter(3, 1)], b"b")
    again = changed(back, [Expel(3, 1)], b"c")
    assert not back.expelled
    assert not changed(back, [Expel(3, 0)], b"late").expelled
    pairs = [(first, expelled), (expelled, expelled), (expelled, back), (expelled, again)]
    restarts = [must_restart(old.by_number(3), new.by_number(3)) for old, new in pairs]
    assert restarts == [True, False, False, True]


@pytest.mark.parametrize(
    ("change", "expelled"),
    [
        (RemoveNode("n4"), {4}),
        (RemoveNode("n4", lost=True), set()),
        (RemoveNode("n1", lost=True, accepts_loss=True), {4}),
        (ReplaceNode("n4", "n9", "127.0.0.1:9"), {4}),
        (ReplaceNode("n4", "n9", "127.0.0.1:9", lost=True), set()),
    ],
)
def test_member_stays_expelled_for_as_long_as_it_is_a_member(change, expelled):
    before = changed(topology(5), [Expel(4, 0)], b"a")
    assert changed(before, [change], b"b").expelled == expelled
