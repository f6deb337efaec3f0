"""Conflicts, counters, conditional writes, scans, latches and the feed in several regions."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from kvnode.core.jobs.eviction.leaders import Leaders
from kvnode.core.messages.events import ErrorCode, Failure, PutResult, ReplicaWrite
from kvnode.core.requests.conditional.proposer import ProposerStats
from kvnode.core.requests.key_ranges import keys_of
from kvnode.core.requests.latches.quorums import choose_quorum
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.quorums import Scope, on_behalf_of
from kvnode.core.ring.topology import Consistency
from kvnode.core.tasks.failures import JobName
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Put
from kvproto.formats.conditional import Action, Condition, Verdict
from kvproto.formats.reasons import Reason
from tests.support.core.cluster import Cluster, nothing
from tests.support.core.conditional import attempt, call, result_of, stats
from tests.support.core.feed import Consumer, key, values
from tests.support.core.increments import WRITER
from tests.support.core.scans import request_page, scan_all, scan_page
from tests.support.core.wide_link import WideCluster, two_regions
from tests.unit.core.builders import KEY, regional_topology

pytestmark = pytest.mark.slow

EU, US = Scope("eu"), Scope("us")
THREE = {"eu": 3, "us": 3, "ap": 1}


def cluster_of(replicas=None, *, jobs=(JobName.FEED,), **settings):
    topology = regional_topology(replicas, **settings)
    return Cluster(replace(topology, has_conditional_writes=True), jobs=jobs)


def set_level(cluster, level):
    old, epoch = cluster.topology, cluster.topology.epoch + 1
    keyspace = replace(old.keyspaces[0], consistency=level, since=epoch)
    cluster.install(replace(old, epoch=epoch, keyspaces=(keyspace,)))


def scanned(cluster, scope):
    keyspace = cluster.topology.keyspaces[0]
    return {row.key for row in scan_all(cluster, keys_of(keyspace), keyspace=keyspace, scope=scope)}


def test_writes_on_both_sides_of_a_cut_converge_and_reach_the_feed_and_the_conflict_log():
    cluster, counter = cluster_of(jobs=tuple(JobName), feed_s=600), key(b"count")
    consumer = Consumer(cluster, region="eu")
    cluster.cut("us")
    for amount, scope in enumerate((EU, US), 3):
        write_id = (WRITER + amount).to_bytes(8) + (1).to_bytes(8)
        put = cluster.put(key(b"k"), scope.region.encode(), scope=scope, write_id=write_id)
        assert isinstance(put, PutResult)
        add = Increment(b"%d" % amount)
        cluster.run(cluster.write_request(add, counter, scope=scope, write_id=write_id))
    assert dict(values(consumer.catch_up())) == {b"k": b"eu", b"count": b"3"}
    cluster.heal()
    cluster.advance(40)
    for host in cluster.hosts.values():
        assert [each.value for each in host.record(key(b"k")).versions] == [b"us"]
    assert [cluster.get(counter, scope=each).value for each in (EU, US)] == [b"7", b"7"]
    logged = [entry for host in cluster.hosts.values() for entry in host.conflict_log()]
    assert {each.value for entry in logged for each in entry.loser.versions} == {b"eu"}
    assert dict(values(consumer.catch_up())) == {b"k": b"us", b"count": b"7"}


def test_one_of_two_regions_wins_a_put_if_which_the_home_region_proposes():
    cluster = cluster_of(home="us")
    writes = {n: attempt(cluster, Action.PUT, Condition.ABSENT, value=b"%d" % n) for n in (1, 4)}
    for number, write in writes.items():
        cluster.send(write, to=number)
    cluster.deliver()
    verdicts = {result_of(cluster, write).verdict for write in writes.values()}
    assert verdicts == {Verdict.WON, Verdict.UNRECORDED}
    proposers = [number for number in cluster.hosts if stats(cluster, number) != ProposerStats()]
    assert proposers == [cluster.replicas(KEY, "us")[0]]


def test_only_the_side_with_a_global_majority_wins_a_put_if():
    cluster = cluster_of(THREE)
    cluster.cut("eu")
    assert isinstance(call(cluster, Action.PUT, Condition.ABSENT, value=b"eu", to=1), Failure)
    assert call(cluster, Action.PUT, Condition.ABSENT, value=b"us", to=4).verdict is Verdict.WON
    cluster.heal()
    assert call(cluster, Action.READ, to=1).value == b"us"


def test_the_next_replica_at_home_and_then_another_region_propose_for_one_that_is_down():
    cluster = cluster_of(THREE, home="us")
    for number in (*cluster.replicas(KEY, "us"), cluster.replicas(KEY, "eu")[0]):
        assert call(cluster, Action.PUT, value=b"v", to=7).verdict is Verdict.WON
        assert [each for each in cluster.running if stats(cluster, each).accepts] == [number]
        cluster.stop(number)


def start_call(cluster, scope, *arguments, **fields):
    """Send a conditional call straight to its proposer, as kvclient does."""
    write = attempt(cluster, *arguments, **fields)._replace(scope=scope)
    cluster.run(write, to=cluster.replicas(KEY, "eu")[0])
    return write


@pytest.mark.parametrize(
    ("replicas", "region", "slow"), [(None, "us", (5, 6)), (THREE, "ap", (7,))]
)
class TestRequestsOutsideTheHomeRegion:
    @pytest.mark.parametrize("is_own", [True, False], ids=["own call", "call from the home region"])
    def test_a_put_if_ends_only_when_a_local_get_finds_it(self, replicas, region, slow, is_own):
        cluster = cluster_of(replicas)
        cluster.hold(lambda _, to, message: to in slow and isinstance(message, ReplicaWrite))
        caller = Scope(region) if is_own else EU
        write = start_call(cluster, caller, Action.PUT, Condition.ABSENT, value=b"v")
        assert write.id not in cluster.results
        cluster.release()
        assert result_of(cluster, write).verdict is Verdict.WON
        assert cluster.get(KEY, scope=Scope(region), to=slow[0]).value == b"v"

    @pytest.mark.parametrize("is_own", [True, False], ids=["own call", "call from the home region"])
    def test_a_conditional_call_sees_a_local_put(self, replicas, region, slow, is_own):
        cluster, caller = cluster_of(replicas), Scope(region) if is_own else EU
        for value in (b"with a new ballot", b"with the same ballot"):
            cluster.drops = lambda _, to, __: to not in slow
            cluster.put(KEY, value, scope=Scope(region), to=slow[0])
            cluster.drops = nothing
            assert result_of(cluster, start_call(cluster, caller, Action.READ)).value == value

    @pytest.mark.parametrize("fault", ["down", "wiped", "stalled"])
    def test_a_global_majority_suffices_if_the_region_fails(self, replicas, region, slow, fault):
        cluster = cluster_of(replicas)
        cluster.hold(lambda _, __, message: isinstance(message, Ballot))
        wipe = partial(cluster.restart, is_wiped=True)
        for number in slow:
            {"down": cluster.stop, "wiped": wipe, "stalled": cluster.hold_sync}[fault](number)
        write = start_call(cluster, Scope(region), Action.PUT, Condition.ABSENT, value=b"v")
        cluster.advance(1.7 if fault == "stalled" else 0.1)
        assert result_of(cluster, write).verdict is Verdict.WON

    def test_a_home_reads_and_writes_in_both_regions_and_no_third(self, replicas, region, slow):
        cluster, both = cluster_of(replicas), Scope(on_behalf_of(region, "eu"))
        cluster.drops = lambda _, to, __: to not in slow
        for name in (KEY, key(b"scanned")):
            cluster.put(name, b"v", scope=Scope(region), to=slow[0])
        cluster.drops = nothing
        if region == "ap":
            cluster.cut("us")
        assert cluster.get(KEY, scope=both, to=1).value == b"v"
        assert key(b"scanned") in scanned(cluster, both)
        for late in (slow, (2, 3)):
            cluster.hold(lambda _, to, __, late=late: to in late)
            write = cluster.write_request(Put(b"w"), scope=both)
            assert cluster.run(write, to=1) is None
            cluster.release()
            assert isinstance(cluster.results[write.id], PutResult)


def test_a_local_scan_and_snapshot_send_nothing_over_the_link_even_if_replicas_differ():
    cluster = cluster_of(feed_s=60)
    cluster.drops = lambda sender, receiver, _: receiver not in (2, 3)
    cluster.put(KEY, b"v", scope=EU, to=2)
    cluster.drops = cluster.crosses_regions
    cluster.sent.clear()
    assert scanned(cluster, EU) == {KEY}
    assert {each.key for each in Consumer(cluster, region="eu", snapshot=True).catch_up()} == {KEY}
    assert not [each for each in cluster.sent if cluster.crosses_regions(*each)]


def test_a_scan_at_each_needs_every_region_and_finds_its_local_writes():
    cluster, each = cluster_of(THREE), Scope("eu", Consistency.EACH)
    keyspace = cluster.topology.keyspaces[0]
    cluster.cut("ap")
    cluster.put(KEY, b"v", scope=Scope("ap"))
    assert scanned(cluster, Scope("eu", Consistency.GLOBAL)) == set()
    scan_page(cluster, keys_of(keyspace), keyspace=keyspace, scope=each)
    failure = cluster.pages.pop()
    assert "0 of 1 required replicas are reachable in region ap" in failure.message
    assert failure.reason is Reason.TOO_FEW_IN_REGION
    cluster.heal()
    assert scanned(cluster, each) == {KEY}


def test_a_scan_over_a_slow_link_crosses_an_empty_keyspace_in_one_page():
    cluster = WideCluster(two_regions(1, partitions=64), delay_ms=150)
    keyspace = cluster.topology.keyspaces[0]
    request_page(cluster, keys_of(keyspace), keyspace=keyspace, scope=Scope("eu", Consistency.EACH))
    cluster.advance(1.5)
    assert [page.place for page in cluster.pages] == [b""]


def test_a_local_scan_on_a_busy_node_does_not_wait_for_one_that_crosses_the_link():
    cluster = WideCluster(two_regions(1), delay_ms=400)
    keyspace = cluster.topology.keyspaces[0]
    for number, scope in enumerate((Scope("eu", Consistency.EACH), EU)):
        for _ in range(100):
            cluster.get(KEY, scope=EU)
        request_page(cluster, keys_of(keyspace), keyspace=keyspace, scope=scope, id=number)
    for _ in range(50):
        cluster.get(KEY, scope=EU)
        cluster.advance(0.002)
    assert [page.id for page in cluster.pages] == [1]


def test_a_read_that_fails_before_a_cut_is_noticed_names_the_region():
    cluster = cluster_of()
    cluster.drops = cluster.crosses_regions
    cluster.send(get := cluster.get_request(scope=Scope("eu", Consistency.EACH)))
    cluster.advance(10)
    assert cluster.results[get.id].message.endswith("replicas in region us did not respond")


def test_an_error_during_a_cut_says_which_region_considers_the_nodes_down():
    cluster = cluster_of()
    cluster.cut("us")
    failure = cluster.get(KEY, scope=Scope("eu", Consistency.GLOBAL), to=4)
    assert failure.message.endswith("as seen from region us, n1, n2 and n3 are down")


@pytest.mark.parametrize("unreachable", [(), (1,)])
def test_a_consumer_in_another_region_continues_while_the_cursors_region_has_a_quorum(unreachable):
    cluster = cluster_of(feed_s=60)
    consumer = Consumer(cluster, region="eu", is_region_named=True)
    for number in unreachable:
        cluster.disconnect(number)
    cluster.put(key(b"eu"), b"1", scope=EU, to=2)
    cluster.put(key(b"us"), b"2", scope=US, to=4)
    assert sorted(values(consumer.catch_up(to=4, region="us"))) == [(b"eu", b"1"), (b"us", b"2")]


@pytest.mark.parametrize("unreachable", [(1, 2), (1, 2, 3)])
def test_a_cursor_has_expired_in_another_region_only_while_its_own_has_no_quorum(unreachable):
    cluster = cluster_of(feed_s=60)
    consumer = Consumer(cluster, region="eu", is_region_named=True)
    cluster.put(KEY, b"v", scope=EU)
    for number in unreachable:
        cluster.disconnect(number)
    began = cluster.now
    assert consumer.page(to=4, region="us").code is ErrorCode.CURSOR_EXPIRED
    assert cluster.now - began < 500_000  # No round waits for a member that is down.
    assert consumer.page(to=4, region="eu").code is ErrorCode.UNAVAILABLE
    cluster.heal()
    assert [each.key for each in consumer.catch_up(to=4, region="us")] == [KEY]


@pytest.mark.parametrize("linked", [(), (5, 6)])
def test_a_node_that_has_yet_to_link_with_its_peers_expires_no_cursor(linked):
    cluster = cluster_of(feed_s=60)
    consumer = Consumer(cluster, region="eu", is_region_named=True)
    cluster.disconnect(4)
    if linked:
        cluster.connect(4, *linked)
    assert consumer.page(to=4, region="us").code is ErrorCode.UNAVAILABLE


def test_a_cursor_keeps_its_region_at_a_node_of_another_one():
    cluster = cluster_of(feed_s=60)
    consumer = Consumer(cluster, region="eu")
    cluster.cut("us")
    cluster.put(KEY, b"v", scope=EU)
    assert consumer.page(to=4, region="us").code is ErrorCode.UNAVAILABLE
    cluster.heal()
    assert [each.key for each in consumer.catch_up(to=4, region="us")] == [KEY]


def test_a_cursor_survives_a_change_to_local_but_not_the_change_back():
    cluster = cluster_of(feed_s=60, consistency=Consistency.GLOBAL)
    consumer = Consumer(cluster, region="eu")
    cluster.put(KEY, b"v", scope=US)
    set_level(cluster, Consistency.LOCAL)
    cluster.cut("us")
    assert [each.key for each in consumer.catch_up()] == [KEY]
    set_level(cluster, Consistency.GLOBAL)
    assert consumer.page().code is ErrorCode.CURSOR_EXPIRED


def test_a_global_feed_continues_only_while_a_majority_remains():
    cluster = cluster_of(THREE, feed_s=60, consistency=Consistency.GLOBAL)
    consumer = Consumer(cluster, region="eu")
    cluster.cut("us")
    cluster.put(KEY, b"v", scope=EU)
    assert [each.key for each in consumer.catch_up()] == [KEY]
    cluster.cut("ap")
    assert consumer.page().code is ErrorCode.UNAVAILABLE


@pytest.mark.parametrize(
    ("level", "nodes"), [("local", {4, 5}), ("global", {1, 4, 5, 6}), ("each", {1, 2, 4, 5})]
)
def test_latches_are_taken_at_the_keyspace_level(level, nodes):
    topology = regional_topology(consistency=Consistency(level))
    chosen = choose_quorum(topology, topology.keyspaces[0], 0, 5, reachable=range(1, 7))
    assert (set(chosen.nodes), chosen.lacks_majority) == (nodes, False)


def test_each_region_has_its_own_leader_for_evictions_from_a_local_keyspace():
    cluster = cluster_of()
    for number, region in cluster.topology.region_of.items():
        leaders = Leaders(cluster[number].replica, cluster[number].node.coordinator)
        assert leaders.of(KEY, cluster.topology.keyspaces[0]) == cluster.replicas(KEY, region)[0]
